"""Records the calls between an engine and its connector, and the rules of their contract that are
broken.

They are kept apart from a cluster's events until the case ends, because the player moves its clock
by those.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.virtual.kernel import current
from kvpoll.spec import trace
from kvpoll.spec.vocabulary import Incarnation

STORE: Final = "request_status[room]"
"""How a write to the table of statuses of an SGLang backend is recorded."""

ITEMS_MAX, TEXT_MAX = 16, 200
CALLS_MAX: Final = 5000
"""A livelock must not fill the trace."""


class Moment(NamedTuple):
    """A place in a trace: after so many of the cluster's events, and so many earlier moments."""

    events: int
    number: int
    t: float
    node: str


class Calls:
    """The record of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._moments = cluster, 0
        self._events: list[tuple[Moment, trace.Event]] = []
        self._latest: dict[tuple[str, trace.Pair | None, str], str] = {}

    def now(self, node: str = "") -> Moment:
        """The present moment, on a node or else in the calling process."""
        self._moments += 1
        return Moment(
            len(self._cluster.events),
            self._moments,
            self._cluster.processes.clock.now,
            node or current().name,
        )

    def add(
        self, at: Moment, job: Job | None, call: str, result: str, code: str, is_poll: bool = False
    ) -> None:
        """Record a call that began ``at``. is_poll: leave it out if it has the same result as last
        time.
        """
        pair = job.pair if job and job.room else None
        if len(self._events) < CALLS_MAX and not (
            is_poll and self._latest.get((at.node, pair, call)) == result
        ):
            self._latest[at.node, pair, call] = result
            self.insert(at, trace.Called(at.t, at.node, pair, call, result, code))

    def breach(self, at: Moment, job: Job | None, rule: str, state: str, code: str) -> None:
        """Record that the connector's ``code`` has done what ``rule`` describes, to a request in
        ``state`` (S10).
        """
        if (at.node, rule) not in self._cluster.evidence.blamed:
            self._cluster.evidence.blamed[at.node, rule] = code
            request = job.incarnation if job else Incarnation(0, 0, 0)
            self.insert(at, trace.IllegalFactRaised(at.t, at.node, "request", request, rule, state))

    def insert(self, at: Moment, event: trace.Event) -> None:
        """Put an event into the trace at an earlier moment."""
        self._events.append((at, event))

    def merge(self) -> None:
        """Move the record into the cluster's events, at the end of a case."""
        self._events.sort(key=lambda each: each[0])
        while self._events:
            at, event = self._events.pop()
            self._cluster.events.insert(at.events, event)


def brief(value: object) -> str:
    """A value as Python prints it, shortened, and without addresses or the order of a set."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, int | float | str):
        return repr(value)[:TEXT_MAX]
    if isinstance(value, Mapping):
        items, ends = [f"{brief(key)}: {brief(each)}" for key, each in value.items()], "{}"
    elif isinstance(value, set | frozenset):
        items, ends = sorted(map(brief, value)), "{}"
    elif isinstance(value, list | tuple):
        items, ends = (
            list(map(brief, value[: ITEMS_MAX + 1])),
            "[]" if isinstance(value, list) else "()",
        )
    else:
        return f"<{type(value).__name__}>"
    items += [""] * (ends == "()" and len(items) == 1)
    return (
        ends[0]
        + ", ".join(items[:ITEMS_MAX] + ["..."] * (len(items) > ITEMS_MAX)).rstrip()
        + ends[1]
    )


def signature(name: str, arguments: Sequence[object], named: Mapping[str, object]) -> str:
    """A call as it would be written."""
    keywords = [f"{key}={brief(value)}" for key, value in named.items()]
    return f"{name}({', '.join([*map(brief, arguments), *keywords])})"
