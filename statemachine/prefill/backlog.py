"""Stores, within bounds, what decode sends before prefill can act on it (R2)."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.messages import Abort, Inquiry, Metadata

EARLY_MAX: Final = 4096
"""Most messages for later attempts that wait for their room to end."""

UNOPENED_MAX: Final = 4096
UNOPENED_BYTES: Final = 16_384
"""One decode rank may announce this many rooms that prefill has not admitted. A larger message
counts as several.
"""


def needs_quota(room: Room | None, message: Metadata | Abort) -> bool:
    """Return whether a message counts as the announcement of a room that has no request.

    The abort of a known room does not. If it were refused, it would be acknowledged, and its pages
    written all the same.
    """
    return room is None or (isinstance(message, Metadata) and not room.local.owned)


class Backlog:
    """Keeps deferred messages, and each decode rank's quota of announced rooms.

    early: the messages for the next attempt, by room number.
    announced: for each room number, the units of quota that each peer has used.
    announced_s: when the first message for each of those rooms arrived.

    An announced room is *over* once it is aborted, has expired or has lost its decode. It is kept
    only so that a late request fails at once, and is evicted when the quota is needed.
    """

    def __init__(self) -> None:
        self.early: dict[int, list[Inquiry]] = {}
        self.early_count = 0
        self.announced: dict[int, dict[str, int]] = {}
        self.announced_s: dict[int, float] = {}
        self._used: dict[str, int] = {}
        self._over: dict[str, OrderedDict[int, None]] = {}  # by peer, the oldest first

    def normalize(self) -> None:
        """Order the tables by peer, so that the explorer sees equal ones as equal."""
        # An exploration never reaches the quota, so the order of eviction does not matter.
        self._over = {}
        if len(self._used) > 1:
            self._used = dict(sorted(self._used.items()))
            self.announced = {
                number: dict(sorted(units.items())) for number, units in self.announced.items()
            }

    def defer(self, number: int, message: Inquiry) -> bool:
        """Keep a message until its room's current attempt ends. Returns False if it is dropped."""
        if self.early_count >= EARLY_MAX:
            return False
        self.early_count += 1
        self.early.setdefault(number, []).append(message)
        return True

    def withdraw(self, node: str, theirs: Incarnation, kind: type = object) -> None:
        """Drop a decode rank's deferred messages about one attempt: all, or those of one kind."""
        number = theirs.room
        for message in self.resume(number):
            if message.node != node or message.sender != theirs or not isinstance(message, kind):
                self.defer(number, message)

    def resume(self, number: int) -> list[Inquiry]:
        """Remove and return the messages that waited for a room."""
        messages = self.early.pop(number, [])
        self.early_count -= len(messages)
        return messages

    def fits_quota(self, number: int, peer: str, nbytes: int) -> bool:
        """Return whether a message fits in its peer's quota. A repeat takes nothing more."""
        return self._excess(number, peer, nbytes) <= 0

    def can_fit(self, number: int, peer: str, nbytes: int) -> bool:
        """Return whether a message would fit once the peer's rooms that are over are evicted."""
        excess = self._excess(number, peer, nbytes)
        for other in self._over.get(peer, ()):
            if excess <= 0:
                break
            if other != number:
                excess -= self.announced[other][peer]
        return excess <= 0

    def _excess(self, number: int, peer: str, nbytes: int) -> int:
        paid = self.announced.get(number, {}).get(peer, 0)
        return self._used.get(peer, 0) - paid + _units(nbytes) - UNOPENED_MAX

    def charge(self, number: int, peer: str, nbytes: int, now_s: float) -> None:
        """Count a message about a room that is only announced against its sender."""
        self.announced_s.setdefault(number, now_s)
        units = self.announced.setdefault(number, {})
        paid = units.get(peer, 0)
        units[peer] = max(paid, _units(nbytes))
        self._used[peer] = self._used.get(peer, 0) + units[peer] - paid

    def mark_over(self, number: int) -> None:
        """Allow the eviction of a room that was aborted, has expired, or has lost its decode."""
        for peer in self.announced.get(number, ()):
            self._over.setdefault(peer, OrderedDict())[number] = None

    def pop_oldest_over(self, peer: str) -> int | None:
        """Remove and return the oldest room of a peer that is over, or None."""
        over = self._over.get(peer)
        if not over:
            return None
        oldest, _ = over.popitem(last=False)
        return oldest

    def refund(self, number: int) -> None:
        """Give back the quota of a room that was admitted or deleted."""
        self.announced_s.pop(number, None)
        for peer, cost in self.announced.pop(number, {}).items():
            self._used[peer] -= cost
            if peer in self._over:
                self._over[peer].pop(number, None)
            if not self._used[peer]:
                del self._used[peer]
                self._over.pop(peer, None)


def _units(nbytes: int) -> int:
    """Return how much of a peer's quota a message of this size takes."""
    return 1 + nbytes // UNOPENED_BYTES
