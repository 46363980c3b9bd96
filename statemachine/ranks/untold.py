"""Keeps a failed room on decode past its tombstone while prefill may not have received the abort.

Decode repeats an abort when the link is back, and looks for prefill ranks that it has not found, for as long as it has
the room. A partition can outlast the tombstone. Prefill would then hold the request, and with prefill first its KV,
until ``bootstrap_timeout_s``. This needs a clock.
"""

from __future__ import annotations

from collections.abc import Callable

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import searches_late, tells_failure
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.rank import Rank


class _Failure:
    """until_s: by then prefill has timed out. told: the mask of the prefill ranks that know that the room is over."""

    __slots__ = ("engine", "told", "until_s")

    def __init__(self, engine: str, until_s: float) -> None:
        self.engine, self.until_s, self.told = engine, until_s, 0


class Untold:
    """The failed rooms of one decode rank. is_searching: is the bootstrap server of this engine still being asked?"""

    def __init__(self, rank: Rank, is_searching: Callable[[str], bool]) -> None:
        self.rank = rank
        self.failures: dict[Incarnation, _Failure] = {}
        self._is_searching = is_searching

    def add(self, entry: Entry) -> None:
        """A request has failed."""
        rank = self.rank
        if rank.timers.has_clock and searches_late(rank.host.profile):
            until_s = rank.timers.clock_s() + rank.host.profile.number("bootstrap_timeout_s")
            self.failures[entry.incarnation] = _Failure(entry.engine, until_s)

    def told(self, own: Incarnation, index: int) -> None:
        """A prefill rank has acknowledged the abort, or has reported the end of its part."""
        if (failure := self.failures.get(own)) is not None:
            failure.told |= 1 << index

    def keeps(self, own: Incarnation) -> bool:
        """Must the room outlive its tombstone?"""
        rank, failure, room = self.rank, self.failures.get(own), self.rank.rooms.get(own.room)
        if failure is None or room is None or rank.timers.clock_s() >= failure.until_s:
            return False
        if not tells_failure(rank.host.profile, room.local):
            return False
        contacted = room.local.contacted
        return bool(contacted & ~failure.told) if contacted else self._is_searching(failure.engine)
