"""Records the calls between an engine and its connector, and each breach of their contract.

They are kept apart from a cluster's events until the case ends, because the player moves its clock
by those.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.virtual.kernel import current
from kvpoll.spec import trace
from kvpoll.spec.vocabulary import Incarnation

AFTER_STOP: Final = "generating after a stop token"
"""A rule of both engines' contracts."""

STORE: Final = "request_status[room]"
"""How a write to the table of statuses of an SGLang backend is recorded."""

NOBODY: Final = Incarnation(0, 0, 0)
"""Stands for the request in an event that concerns none."""

ITEMS_MAX: Final = 16
TEXT_MAX: Final = 200
"""How much of a value is recorded."""

CALLS_MAX: Final = 5000
"""A livelock must not fill the trace."""


class Position(NamedTuple):
    """A place in a trace: after so many of the cluster's events, and so many earlier positions."""

    events: int
    number: int
    t: float
    node: str


class Calls:
    """The record of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._numbers = itertools.count()
        self._events: list[tuple[Position, trace.Event]] = []
        self._last_results: dict[tuple[str, trace.Pair | None, str], str] = {}

    def now(self, node: str = "") -> Position:
        """Return the present position, on a node or else in the calling process."""
        return Position(
            events=len(self._cluster.events),
            number=next(self._numbers),
            t=self._cluster.processes.clock.now,
            node=node or current().name,
        )

    def add(
        self,
        at: Position,
        job: Job | None,
        call: str,
        result: str,
        code: str,
        is_poll: bool = False,
    ) -> None:
        """Record a call that began ``at``. A poll is recorded only when its result changes."""
        pair = job.pair if job and job.room else None
        is_repeated = is_poll and self._last_results.get((at.node, pair, call)) == result
        if is_repeated or len(self._events) >= CALLS_MAX:
            return
        self._last_results[at.node, pair, call] = result
        self.insert(at, trace.Called(at.t, at.node, pair, call, result, code))

    def breach(self, at: Position, job: Job | None, rule: str, state: str, code: str) -> None:
        """Record that the contract is broken (S10), once for each rank and rule.

        * rule: what the connector has done, such as "reporting finished_sending twice".
        * state: that of the request.
        * code: the place in the connector that has done it.
        """
        blamed = self._cluster.evidence.blamed
        if (at.node, rule) not in blamed:
            blamed[at.node, rule] = code
            request = job.incarnation if job else NOBODY
            self.insert(at, trace.IllegalFactRaised(at.t, at.node, "request", request, rule, state))

    def insert(self, at: Position, event: trace.Event) -> None:
        """Put an event into the trace at an earlier position."""
        self._events.append((at, event))

    def merge(self) -> None:
        """Move the record into the cluster's events, at the end of a case."""
        # The latest goes first, so that the positions of the earlier ones stay valid.
        for at, event in reversed(sorted(self._events, key=itemgetter(0))):  # noqa: C413
            self._cluster.events.insert(at.events, event)
        self._events.clear()


def brief(value: object) -> str:
    """Return a short form of a value without what varies, such as an address."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, int | float | str):
        return repr(value)[:TEXT_MAX]
    if isinstance(value, Mapping):
        return "{" + _listed(f"{brief(key)}: {brief(item)}" for key, item in value.items()) + "}"
    if isinstance(value, set | frozenset):
        return "{" + _listed(sorted(map(brief, value))) + "}"
    if isinstance(value, list):
        return f"[{_listed(map(brief, value))}]"
    if isinstance(value, tuple):
        return f"({brief(value[0])},)" if len(value) == 1 else f"({_listed(map(brief, value))})"
    return f"<{type(value).__name__}>"


def _listed(items: Iterable[str]) -> str:
    shown = list(itertools.islice(items, ITEMS_MAX + 1))
    if len(shown) > ITEMS_MAX:
        shown[-1] = "..."
    return ", ".join(shown)


def signature(name: str, arguments: Sequence[object], named: Mapping[str, object]) -> str:
    """A call as it would be written."""
    keywords = [f"{key}={brief(value)}" for key, value in named.items()]
    return f"{name}({', '.join([*map(brief, arguments), *keywords])})"
