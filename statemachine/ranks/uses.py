"""Which use of a room number is meant, where engines do not count them: SGLang's do not, and a number comes back.

Both sides count for their engines. They differ when one of them was restarted, or was never asked for a use that the
other one was. So prefill remembers which of its uses each of decode's turned out to be.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.machine import Room

ENDED_MAX: Final = 131_072
"""With the default tombstone of prefill, this is enough for 870 requests per second and rank."""

Use = tuple[str, Incarnation]
"""One of decode's: which replica has it, and as which incarnation. DP ranks of an engine differ by their names only."""


def use_of(node: str, theirs: Incarnation) -> Use:
    """Of which use a decode rank speaks. The ranks of a TP group speak of the same, whatever each calls its engine."""
    replica, is_in_group, _ = node.partition("/tp")
    return replica.partition("/")[2] if is_in_group else replica, theirs


def unless_taken(told: Incarnation, node: str, theirs: Incarnation, known: Iterable[tuple[Any, ...]]) -> Incarnation:
    """An attempt belongs to the use that spoke of it first, and each place in it to one rank. Another is answered as a
    stale one is: else it would hear of a Success whose bytes have gone elsewhere (S5).

    known: (node, incarnation, ...) of those who have spoken.
    """
    for other, its, *_ in known:
        has_place = other != node and other.partition("/")[2] == node.partition("/")[2]
        if has_place or use_of(other, its) != use_of(node, theirs):
            return told._replace(attempt=-1)
    return told


class Uses:
    """The attempt numbers that one rank has given to rooms, where its engine gives none.

    keep_s: how long a number is remembered after its room is gone, so that an attempt number is not used again while a
    peer remembers it. At most ``ENDED_MAX`` such numbers are. Without a clock they never expire, and are not counted.
    on_change: if set, it is called with each number for which ``upcoming`` may have changed.
    """

    on_change: Callable[[int], None] | None = None

    def __init__(self, keep_s: float, has_clock: bool = True) -> None:
        self.keep_s, self._has_clock = keep_s, has_clock
        self._last: dict[int, int] = {}
        self._ended: OrderedDict[int, float] = OrderedDict()  # a dict looks for its first behind all that are gone
        self._heard: dict[int, dict[Use, int]] = {}

    def __contains__(self, number: int) -> bool:
        """Is this number used without being counted by the engine?"""
        return number in self._last

    @property
    def size(self) -> int:
        """How many entries are kept."""
        return len(self._last) * self._has_clock + len(self._heard)

    def upcoming(self, number: int, room: Room | None) -> int:
        """The attempt number of the next request. If decode has announced the room, it is that attempt; unless decode
        has given it up, because then this may be the router's retry.
        """
        if room is not None and room.local.poll == "Announced":
            return room.incarnation.attempt + (room.local.cause is not None)
        return self._last.get(number, -1) + 1

    def begin(self, number: int, room: Room | None) -> int:
        """Give a new request the ``upcoming`` attempt number."""
        attempt = self._last[number] = self.upcoming(number, room)
        if number in self._ended:
            del self._ended[number]
        if self.on_change is not None:
            self.on_change(number)
        return attempt

    def counted(self, number: int) -> None:
        """The engine counts the uses of this number."""
        if number in self._last:
            self._ended.pop(number, None)
            self._drop(number)

    def forget(self, number: int, now_s: float) -> bool:
        """The rank has no room of this number any more. Returns whether ``expire`` has to be called later."""
        self._heard.pop(number, None)
        if not self.keep_s and number in self._last:
            self._drop(number)
        if number not in self._last or not self._has_clock:
            return False
        self._ended.pop(number, None)
        self._ended[number] = now_s + self.keep_s
        if len(self._ended) > ENDED_MAX:
            self._drop(self._ended.popitem(last=False)[0])
        return True

    def expire(self, now_s: float) -> bool:
        """Drop the numbers whose time is over. Returns whether others remain."""
        while self._ended and next(iter(self._ended.values())) <= now_s:
            self._drop(self._ended.popitem(last=False)[0])
        return bool(self._ended)

    def _drop(self, number: int) -> None:
        del self._last[number]
        if self.on_change is not None:
            self.on_change(number)

    def meant(self, room: Room | None, message: str, told: Incarnation, use: Use) -> Incarnation:
        """Map decode's attempt number (``told``) to the local one, and remember the mapping."""
        heard = self._heard.get(told.room, {})
        if use not in heard:
            attempt = told.attempt if room is None else self._attempt(room, message, use, heard)
            heard = {each: ours for each, ours in heard.items() if ours >= attempt - 1} | {use: attempt}
            self._heard[told.room] = heard
        return told if told.attempt == heard[use] else told._replace(attempt=heard[use])

    def was_skipped(self, room: Room, own: Incarnation) -> bool:
        """Has this rank given that attempt to a request that never got the room, and does one use of decode mean it?"""
        is_skipped = room.incarnation.attempt < own.attempt <= self._last.get(own.room, -1)
        return is_skipped and [*self._heard.get(own.room, {}).values()].count(own.attempt) == 1

    def presumed(self, room: Room, told: Incarnation, use: Use) -> Incarnation:
        """Like ``meant``, but remember nothing. An unknown use is taken for the one that still waits for decode."""
        attempt = self._heard.get(told.room, {}).get(use)
        if attempt is None:
            is_waiting = told.room in self and room.local.poll == "Bootstrapping"
            attempt = room.incarnation.attempt if is_waiting else told.attempt
        return told._replace(attempt=attempt)

    def _attempt(self, room: Room, message: str, use: Use, heard: dict[Use, int]) -> int:
        """Which of ours a use of decode is that was not heard of before."""
        (replica, (number, told, epoch)), present = use, room.incarnation.attempt
        if number not in self:  # counted, or not begun here. Two uses with one count show that nobody counts.
            is_given_up = not room.local.owned and room.local.cause is not None
            return present + 1 if is_given_up and any(each.attempt == told for _, each in heard) else told
        later = [
            ours
            for (name, each), ours in heard.items()
            if (name, each.epoch) == (replica, epoch) and each.attempt > told
        ]
        if later:
            return min(later) - 1
        if present in heard.values():
            return present + 1
        if room.local.poll == "Bootstrapping":
            return present if message == "Metadata" or told >= present else told
        return max(present, told) if message == "Metadata" else told
