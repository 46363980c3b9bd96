"""Attempt numbers for engines that give none, as vLLM and SGLang do not.

A room number may be used again, so each rank counts its uses. The counts of the two sides differ if one has restarted,
or never got a request that the other did. Prefill therefore maps each of decode's attempt numbers to one of its own.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvpoll.spec.vocabulary import REFUSALS, Incarnation
from kvpoll.statemachine.machine import Room

ENDED_MAX: Final = 131_072
"""With the default tombstone of prefill, this is enough for 870 requests per second and rank."""

FORGOTTEN_MAX: Final = 16_384
"""How many rooms a rank can recognize after their tombstones, if the other side may not know that they have ended."""

Use = tuple[str, Incarnation]
"""One use of a room on decode: the replica that has it, and its incarnation there."""


def use_of(node: str, theirs: Incarnation) -> Use:
    """The use that a message of this decode rank is about. All ranks of a TP group have the same use."""
    replica, is_in_group, _ = node.partition("/tp")
    return replica.partition("/")[2] if is_in_group else replica, theirs


def unless_taken(
    addressed: Incarnation, node: str, theirs: Incarnation, known: Iterable[tuple[Any, ...]]
) -> Incarnation:
    """Return ``addressed``, or a stale incarnation if another use of the room already has that attempt.

    An attempt belongs to the first use that sent a message for it, and each position in it to one rank. Any other would
    receive a Success for bytes that went elsewhere (S5). known: (node, incarnation, ...) of the earlier senders.
    """
    for other, its, *_ in known:
        has_place = other != node and other.partition("/")[2] == node.partition("/")[2]
        if has_place or use_of(other, its) != use_of(node, theirs):
            return addressed._replace(attempt=-1)
    return addressed


def _is_refused(room: Room) -> bool:
    """A refused request is over before decode can speak of it, so it waits for decode as one in Bootstrapping does."""
    return room.local.cause in REFUSALS


class Uses:
    """The attempt numbers that one rank has given to rooms, where its engine gives none.

    keep_s: how long a number is remembered after its room is gone, so that an attempt number is not used again while a
    peer remembers it. At most ``ENDED_MAX`` such numbers are. Without a clock they never expire, and are not counted.
    on_change: if set, it is called with each number for which ``upcoming`` may have changed.

    A pause or a partition can delay a message, a write or a request for longer than any tombstone lasts. So a rank
    remembers the last attempt of some rooms that it has deleted (``remember``), and does not use it again (S4).
    """

    on_change: Callable[[int], None] | None = None

    def __init__(self, keep_s: float, has_clock: bool = True) -> None:
        self.keep_s, self._has_clock = keep_s, has_clock
        self._last: dict[int, int] = {}
        self._ended: OrderedDict[int, float] = OrderedDict()  # a dict is slow to find its first key after deletions
        self._mapped: dict[int, dict[Use, int]] = {}
        self._forgotten: OrderedDict[int, tuple[int, str | None]] = OrderedDict()  # with attempt and cause
        self._engine_counts = False

    def __contains__(self, number: int) -> bool:
        """Does this rank count the uses of this room number, because its engine does not?"""
        return number in self._last

    @property
    def size(self) -> int:
        """How many entries are kept."""
        return len(self._last) * self._has_clock + len(self._mapped)

    def upcoming(self, number: int, room: Room | None, may_be_retry: bool = True) -> int:
        """The attempt number of the next request. If decode has announced the room, it is that attempt; unless decode
        has given it up, because then this may be the router's retry.
        """
        if room is not None and room.local.poll == "Announced":
            return room.incarnation.attempt + (may_be_retry and room.local.cause is not None)
        return self._last.get(number, self._last_forgotten(number)) + 1

    def begin(self, number: int, room: Room | None, may_be_retry: bool = True) -> int:
        """Give a new request the ``upcoming`` attempt number."""
        attempt = self._last[number] = self.upcoming(number, room, may_be_retry)
        self._engine_counts = False
        if number in self._ended:
            del self._ended[number]
        if self.on_change is not None:
            self.on_change(number)
        return attempt

    def counted(self, number: int) -> None:
        """Stop counting the uses of a room number, because the engine has given an attempt number."""
        self._engine_counts = self._has_clock
        if number in self._last:
            self._ended.pop(number, None)
            self._drop(number)

    def forget(self, number: int, now_s: float) -> bool:
        """The rank has no room of this number any more. Returns whether ``expire`` has to be called later."""
        self._mapped.pop(number, None)
        if not self.keep_s and number in self._last:
            self._drop(number)
        if number not in self._last or not self._has_clock:
            return False
        self._ended.pop(number, None)
        self._ended[number] = now_s + self.keep_s
        if len(self._ended) > ENDED_MAX:
            self._drop(self._ended.popitem(last=False)[0])
        return True

    def remember(self, last: Incarnation, cause: str | None) -> None:
        """A room is deleted, and messages about it may still come."""
        self._forgotten.pop(last.room, None)
        self._forgotten[last.room] = last.attempt, cause
        evicted = self._forgotten.popitem(last=False)[:1] if len(self._forgotten) > FORGOTTEN_MAX else ()
        if self.on_change is not None:
            for number in (last.room, *evicted):
                self.on_change(number)

    def remembers(self, number: int) -> bool:
        """Is an earlier attempt at this room remembered? Then later ones must be too, as their numbers follow it."""
        return number in self._forgotten

    def is_forgotten(self, own: Incarnation) -> bool:
        """Is this attempt, or a later one, known to have been deleted?"""
        return own.room in self._forgotten and own.attempt <= self._last_forgotten(own.room)

    def _last_forgotten(self, number: int) -> int:
        return self._forgotten.get(number, (-1, None))[0]

    def cause_if_late(self, addressed: Incarnation, may_be_new: bool) -> str | None:
        """How a deleted room has ended, if a message is certainly about that room; else None.

        may_be_new: without attempt numbers, the message could also belong to a request that has not been admitted yet.
        """
        if not self.is_forgotten(addressed) or (may_be_new and not self._engine_counts):
            return None
        return self._forgotten[addressed.room][1] or "room_lost"

    def expire(self, now_s: float) -> bool:
        """Drop the numbers whose time is over. Returns whether others remain."""
        while self._ended and next(iter(self._ended.values())) <= now_s:
            self._drop(self._ended.popitem(last=False)[0])
        return bool(self._ended)

    def _drop(self, number: int) -> None:
        del self._last[number]
        if self.on_change is not None:
            self.on_change(number)

    def resolve(self, room: Room | None, has_pages: bool, addressed: Incarnation, use: Use) -> Incarnation:
        """Map decode's attempt number (``addressed``) to the local one, and remember the mapping.

        has_pages: the message is Metadata, not Abort.
        """
        mapped = self._mapped.get(addressed.room, {})
        if use not in mapped:
            if room is not None:
                attempt = self._attempt(room, has_pages, use, mapped)
            else:
                attempt = max(addressed.attempt, self._last_forgotten(addressed.room) + 1)
            mapped = {each: ours for each, ours in mapped.items() if ours >= attempt - 1} | {use: attempt}
            self._mapped[addressed.room] = mapped
        return addressed if addressed.attempt == mapped[use] else addressed._replace(attempt=mapped[use])

    def was_skipped(self, room: Room, own: Incarnation) -> bool:
        """Did this rank give that attempt to a request that it rejected, and does one use of decode map to it?"""
        is_skipped = room.incarnation.attempt < own.attempt <= self._last.get(own.room, -1)
        return is_skipped and [*self._mapped.get(own.room, {}).values()].count(own.attempt) == 1

    def peek(self, room: Room, addressed: Incarnation, use: Use) -> Incarnation:
        """Like ``resolve``, but store nothing. An unknown use maps to the attempt that is still waiting for decode."""
        attempt = self._mapped.get(addressed.room, {}).get(use)
        if attempt is None:
            is_waiting = addressed.room in self and (room.local.poll == "Bootstrapping" or _is_refused(room))
            attempt = room.incarnation.attempt if is_waiting else addressed.attempt
            if room.local.cause is not None and attempt in self._mapped.get(addressed.room, {}).values():
                attempt = -1  # that failure is another use's
        return addressed._replace(attempt=attempt)

    def _attempt(self, room: Room, has_pages: bool, use: Use, mapped: dict[Use, int]) -> int:
        """Choose the local attempt number for a use of decode that is not mapped yet."""
        (replica, (number, remote_attempt, epoch)), present = use, room.incarnation.attempt
        if number not in self:  # the engine counts, or the request has not arrived yet
            is_given_up = not room.local.owned and room.local.cause is not None
            return (
                present + 1
                if is_given_up and any(each.attempt == remote_attempt for _, each in mapped)
                else remote_attempt
            )
        later = [
            ours
            for (name, each), ours in mapped.items()
            if (name, each.epoch) == (replica, epoch) and each.attempt > remote_attempt
        ]
        if later:
            return min(later) - 1
        if present in mapped.values():
            return present + 1
        if room.local.poll == "Bootstrapping" or _is_refused(room):
            return present if has_pages or remote_attempt >= present else remote_attempt
        return max(present, remote_attempt) if has_pages else remote_attempt
