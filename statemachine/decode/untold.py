"""Keeps a room on decode past its tombstone while prefill may not know that it is over.

Decode repeats an abort, or the metadata for a rank that writes nothing, when the link is back. It also looks for
prefill ranks that it has not found. Both need the room, and a partition can outlast its tombstone. Prefill would then
hold the request, and with prefill first its KV, until ``bootstrap_timeout_s``. This needs a clock.

A request that has not reached prefill yet has no DP rank, so no rank can keep its abort. Decode keeps it in their
place, for as long as one of them would.
"""

from __future__ import annotations

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import searches_late, tells_failure
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.rank import Rank


class _End:
    """kept_s: how long after ``ended_s`` prefill may care. told: the mask of its ranks that know of the end."""

    __slots__ = ("ended_s", "engine", "kept_s", "told")

    def __init__(self, engine: str, ended_s: float, kept_s: float) -> None:
        self.engine, self.ended_s, self.kept_s, self.told = engine, ended_s, kept_s, 0


class Untold:
    """Such rooms of one decode rank."""

    def __init__(self, rank: Rank, finder: Finder) -> None:
        self.rank = rank
        self.rooms: dict[Incarnation, _End] = {}
        self._finder = finder

    def add(self, entry: Entry) -> None:
        """A request has failed, or has succeeded without an answer from some of its prefill ranks."""
        rank = self.rank
        if rank.timers.has_clock and searches_late(rank.host.profile):
            kept_s = rank.host.profile.number("bootstrap_timeout_s")
            self.rooms[entry.incarnation] = _End(entry.engine, rank.timers.clock_s(), kept_s)

    def told(self, own: Incarnation, index: int) -> None:
        """A prefill rank has acknowledged the abort, or has reported the end of its part."""
        if (end := self.rooms.get(own)) is not None:
            end.told |= 1 << index

    def has_reached_all(self, room: Room) -> bool:
        """Does every prefill rank of a room know that it is over?"""
        end = self.rooms.get(room.incarnation)
        return end is not None and not room.local.contacted & ~end.told

    def keeps(self, own: Incarnation) -> bool:
        """Must the room outlive its tombstone?"""
        rank, end, room = self.rank, self.rooms.get(own), self.rank.rooms.get(own.room)
        if end is None or room is None:
            return False
        if not room.local.contacted and self._finder.is_querying(end.engine):
            end.kept_s = remembered_s(rank.host.profile)
        if rank.timers.clock_s() >= end.ended_s + end.kept_s:
            return False
        if room.local.cause is None:
            return not all(map(rank.answers, rank.others(room)))
        if not tells_failure(rank.host.profile, room.local):
            return False
        contacted = room.local.contacted
        return bool(contacted & ~end.told) if contacted else self._finder.is_asking(end.engine)
