"""What a run records besides its events, to identify a violation's cause and to report it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvpoll.fuzzing.case import Fault
from kvpoll.fuzzing.checks.sources import Raised


class Sent(NamedTuple):
    """A client's request.

    * answer: how many tokens it asks for.
    * is_local: it goes to decode without the proxy.
    """

    room: int
    prompt: list[int]
    answer: int
    fields: dict[str, Any]
    is_local: bool


class Missed(NamedTuple):
    """Requests for one prompt, of which the last has missed the cache of ``side``.

    * wait_s: the time between them.
    * evicting: the rooms of the requests that have pushed the prompt out of the pool. Without any,
      the prefix cache was flushed instead.
    """

    rooms: tuple[int, ...]
    side: str
    wait_s: float
    evicting: tuple[int, ...] = ()


class Delivery(NamedTuple):
    """The transfers behind wrong data.

    * posted_by: the source lines that have posted them.
    * is_own: they were for the request that read it. If it had none, these are the rank's others,
      whose pages a prefix cache may have kept.
    """

    posted_by: tuple[str, ...]
    is_own: bool

    def __str__(self) -> str:
        lines = " and ".join(self.posted_by)
        if not lines:
            return "no transfer was posted to this rank"
        if self.is_own:
            return f"its transfer was posted by {lines}"
        return f"no transfer wrote its pages directly; those to this rank were posted by {lines}"


@dataclass
class Evidence:
    """The record of one run.

    * commands: by side, the command line that starts such an engine.
    * raised: the exceptions that nothing has handled.
    * left: by rank and table, the rooms of the entries that have leaked.
    * blamed: by rank and broken rule of the engine's contract, the connector's code that broke it.
    * requests: all but the retries.
    * preempted: the rooms of the requests that vLLM has preempted.
    * flushes_before_probes: decode's prefix cache was flushed before the probe requests.
    * missed: the requests with which a cache has broken its promise.
    * hit_calls: the name of the library call that each fault has hit.
    * made_calls: the library calls of the started ranks, as (rank, name).
    * accesses: those of background threads to shared tables, as (rank, name), if they were watched.
    * logged_errors: the exceptions that the tested code has caught and logged, one for each place.
    * delivery: the transfers behind wrong data, if a pass has read any.
    """

    commands: dict[str, list[str]] = field(default_factory=dict)
    raised: list[Raised] = field(default_factory=list)
    left: dict[tuple[str, str], frozenset[int]] = field(default_factory=dict)
    blamed: dict[tuple[str, str], str] = field(default_factory=dict)
    requests: list[Sent] = field(default_factory=list)
    preempted: set[int] = field(default_factory=set)
    flushes_before_probes: bool = False
    missed: Missed | None = None
    hit_calls: dict[Fault, str] = field(default_factory=dict)
    made_calls: set[tuple[str, str]] = field(default_factory=set)
    accesses: list[tuple[str, str]] = field(default_factory=list)
    logged_errors: list[Raised] = field(default_factory=list)
    delivery: Delivery | None = None

    def exception_behind(self, cause: str) -> Raised | None:
        """Return the exception that has stopped a loop, by the ``cause`` that its event has."""
        quoted = [error for error in self.raised if error in cause]
        # One exception's text may be the beginning of another's.
        return max(quoted, key=len, default=None)
