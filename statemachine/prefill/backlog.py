"""Bounded storage for what decode sends before prefill can act on it (R2)."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvpoll.statemachine.ranks.messages import Inquiry

EARLY_MAX: Final = 4096
"""How many messages for later attempts may wait for their room to end."""

UNOPENED_MAX: Final = 4096
UNOPENED_BYTES: Final = 16_384
"""One decode rank may announce this many rooms that prefill has not admitted. A larger message
counts as several.
"""


class Backlog:
    """early: messages for the next attempt, by room number. announced: room number -> peer -> units
        it has used.
    announced_s: when each of those rooms was first heard of.

    A room that is over is kept only so that its request fails at once if it still comes. It gives
    way to a new one.
    """

    def __init__(self) -> None:
        self.early: dict[int, list[Inquiry]] = {}
        self.early_count = 0
        self.announced: dict[int, dict[str, int]] = {}
        self.announced_s: dict[int, float] = {}
        self._used: dict[str, int] = {}
        self._over: dict[str, OrderedDict[int, None]] = {}  # by peer, the oldest first

    def settle(self) -> None:
        """Order the tables by peer, so that the explorer sees equal ones as equal. It never reaches
        the limit.
        """
        self._over = {}
        if len(self._used) > 1:
            self._used = dict(sorted(self._used.items()))
            self.announced = {
                number: dict(sorted(units.items())) for number, units in self.announced.items()
            }

    def defer(self, number: int, message: Inquiry) -> bool:
        """Keep a message until the current attempt at its room is over. Returns False if it had to
        be dropped.
        """
        if self.early_count >= EARLY_MAX:
            return False
        self.early_count += 1
        self.early.setdefault(number, []).append(message)
        return True

    def withdraw(self, number: int, last: Inquiry) -> None:
        """Drop the messages that a decode rank has sent for the same attempt before ``last``."""
        for each in self.resume(number):
            if (each.node, each.sender) != (last.node, last.sender):
                self.defer(number, each)

    def resume(self, number: int) -> list[Inquiry]:
        """Remove and return the messages that waited for a room."""
        messages = self.early.pop(number, [])
        self.early_count -= len(messages)
        return messages

    def has_room(self, number: int, peer: str, nbytes: int) -> bool:
        """May this peer announce a room with a message of this size? A repeat of one takes nothing
        more.
        """
        paid = self.announced.get(number, {}).get(peer, 0)
        return self._used.get(peer, 0) - paid + 1 + nbytes // UNOPENED_BYTES <= UNOPENED_MAX

    def charge(self, number: int, peer: str, nbytes: int, now_s: float) -> None:
        """Count a message about a room that is only announced against its sender."""
        self.announced_s.setdefault(number, now_s)
        units = self.announced.setdefault(number, {})
        paid = units.get(peer, 0)
        units[peer] = max(paid, 1 + nbytes // UNOPENED_BYTES)
        self._used[peer] = self._used.get(peer, 0) + units[peer] - paid

    def mark_over(self, number: int) -> None:
        """An announced room was aborted, has expired, or its decode has ended."""
        for peer in self.announced.get(number, ()):
            self._over.setdefault(peer, OrderedDict())[number] = None

    def pop_oldest_over(self, peer: str) -> int | None:
        """Remove and return the oldest room of a peer that is over, or None."""
        over = self._over.get(peer)
        return over.popitem(last=False)[0] if over else None

    def refund(self, number: int) -> None:
        """A room was admitted or forgotten, so it no longer counts against those who
        announced it.
        """
        self.announced_s.pop(number, None)
        for peer, cost in self.announced.pop(number, {}).items():
            self._used[peer] -= cost
            if peer in self._over:
                self._over[peer].pop(number, None)
            if not self._used[peer]:
                del self._used[peer]
                self._over.pop(peer, None)
