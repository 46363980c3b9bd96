"""Numbers the attempts for engines that do not, such as vLLM and SGLang.

A room number may be used again, so each rank counts its uses. The counts of the two sides can
differ, so prefill does not compare them: ``prefill/attempts.py`` pairs the attempts.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.machine import UNOWNED, Room

ENDED_MAX: Final = 131_072
"""Most deleted rooms that keep their attempt count.

With prefill's default tombstone, this is enough for 870 requests per second on each rank.
"""

FORGOTTEN_MAX: Final = 16_384
"""A rank can recognize this many rooms after their tombstones, if the other side may not know that
they have ended.
"""


class AttemptNumbers:
    """Remembers the attempt numbers that one rank has given to rooms.

    keep_s: how long a number is remembered after its room is gone, so that an attempt number is not
        used again while a peer remembers it. At most ``ENDED_MAX`` such numbers are.
    engine_counts: whether the last request came with an attempt number; None before the first.
    on_change: if set, it is called with each room whose next attempt may have changed.

    A pause or a partition can delay a message, a write or a request for longer than any tombstone
    lasts. So a rank remembers the last attempt of some rooms that it has deleted (``remember``),
    and does not use it again (S4).
    """

    on_change: Callable[[int], None] | None = None

    def __init__(self, keep_s: float) -> None:
        self.keep_s = keep_s
        self.engine_counts: bool | None = None
        self._last: dict[int, int] = {}
        # When each number expires. A plain dict is slow to find its first key after deletions.
        self._ended: OrderedDict[int, float] = OrderedDict()
        # The last attempt of each deleted room, and its failure cause.
        self._forgotten: OrderedDict[int, tuple[int, str | None]] = OrderedDict()

    def __contains__(self, number: int) -> bool:
        """Return whether this rank numbers the room's attempts, because its engine does not."""
        return number in self._last

    @property
    def size(self) -> int:
        """Return how many rooms are counted."""
        return len(self._last)

    def unused(self, number: int, room: Room | None) -> int:
        """Return the first attempt number that neither a request nor the room has had."""
        last = self._last.get(number, self._last_forgotten(number))
        # A room that is live without an owner was opened in advance by a defect.
        if room is None or not (room.local.owned or room.local.poll in UNOWNED):
            return last + 1
        return max(last, room.incarnation.attempt) + 1

    def begin(self, number: int, attempt: int) -> None:
        """Record that this rank has given a request this attempt number."""
        self._last[number] = attempt
        self.engine_counts = False
        self._ended.pop(number, None)
        self.changed(number)

    def counted(self, number: int) -> None:
        """Stop counting a room's uses, because the engine has given an attempt number."""
        self.engine_counts = True
        if number in self._last:
            self._ended.pop(number, None)
            self._drop(number)

    def forget(self, number: int, now_s: float) -> bool:
        """Note that a room is gone. Returns whether ``expire`` has to be called later."""
        if not self.keep_s or number not in self._last:
            self._drop(number)
            return False
        self._ended.pop(number, None)
        self._ended[number] = now_s + self.keep_s
        if len(self._ended) > ENDED_MAX:
            self._drop_oldest()
        return True

    def remember(self, last: Incarnation, cause: str | None) -> None:
        """Keep the last attempt of a deleted room, because messages about it may still come."""
        self._forgotten.pop(last.room, None)
        self._forgotten[last.room] = last.attempt, cause
        if len(self._forgotten) > FORGOTTEN_MAX:
            oldest, _ = self._forgotten.popitem(last=False)
            self.changed(oldest)

    def remembers(self, number: int) -> bool:
        """Return whether an earlier attempt at this room is remembered.

        Then later ones must be too, as their numbers follow it.
        """
        return number in self._forgotten

    def is_forgotten(self, own: Incarnation) -> bool:
        """Return whether this attempt, or a later one, is known to have been deleted."""
        return own.room in self._forgotten and own.attempt <= self._last_forgotten(own.room)

    def _last_forgotten(self, number: int) -> int:
        attempt, _ = self._forgotten.get(number, (-1, None))
        return attempt

    def last_cause(self, number: int) -> str:
        """Return the cause with which a late message about a deleted room is answered."""
        _, cause = self._forgotten.get(number, (-1, None))
        return cause or "room_lost"

    def expire(self, now_s: float) -> bool:
        """Drop the numbers whose time is over. Returns whether others remain."""
        while self._ended and next(iter(self._ended.values())) <= now_s:
            self._drop_oldest()
        return bool(self._ended)

    def changed(self, number: int) -> None:
        """Report that the next attempt of a room may have changed."""
        if self.on_change is not None:
            self.on_change(number)

    def _drop_oldest(self) -> None:
        oldest, _ = self._ended.popitem(last=False)
        self._drop(oldest)

    def _drop(self, number: int) -> None:
        self._last.pop(number, None)
        self.changed(number)
