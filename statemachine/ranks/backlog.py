"""Bounded storage for what decode sends before prefill can act on it (R2)."""

from __future__ import annotations

from typing import Any, Final

EARLY_MAX: Final = 4096
"""How many messages for later attempts may wait for their room to end."""

UNOPENED_MAX: Final = 4096
UNOPENED_BYTES: Final = 16_384
"""One decode rank may announce this many rooms that prefill has not admitted. A larger message counts as several."""


class Backlog:
    """early: messages for the next attempt, by room number. announced: room number -> peer -> units it has used.
    announced_s: when each of those rooms was first heard of.
    """

    def __init__(self) -> None:
        self.early: dict[int, list[tuple[Any, ...]]] = {}
        self.early_count = 0
        self.announced: dict[int, dict[str, int]] = {}
        self.announced_s: dict[int, float] = {}
        self._used: dict[str, int] = {}

    def settle(self) -> None:
        """Order the tables by peer, so that the explorer sees equal ones as equal."""
        if len(self._used) > 1:
            self._used = dict(sorted(self._used.items()))
            self.announced = {number: dict(sorted(units.items())) for number, units in self.announced.items()}

    def defer(self, number: int, message: tuple[Any, ...]) -> bool:
        """Keep a message until the current attempt at its room is over. Returns False if it had to be dropped."""
        if self.early_count >= EARLY_MAX:
            return False
        self.early_count += 1
        self.early.setdefault(number, []).append(message)
        return True

    def resume(self, number: int) -> list[tuple[Any, ...]]:
        """Remove and return the messages that waited for a room."""
        messages = self.early.pop(number, [])
        self.early_count -= len(messages)
        return messages

    def has_room(self, peer: str, nbytes: int) -> bool:
        """May this peer announce another room, with a message of this size?"""
        return self._used.get(peer, 0) + 1 + nbytes // UNOPENED_BYTES <= UNOPENED_MAX

    def charge(self, number: int, peer: str, nbytes: int, now_s: float) -> None:
        """Count a message about a room that is only announced against its sender."""
        self.announced_s.setdefault(number, now_s)
        units, cost = self.announced.setdefault(number, {}), 1 + nbytes // UNOPENED_BYTES
        units[peer] = units.get(peer, 0) + cost
        self._used[peer] = self._used.get(peer, 0) + cost

    def refund(self, number: int) -> None:
        """A room was admitted or forgotten, so it no longer counts against those who announced it."""
        self.announced_s.pop(number, None)
        for peer, cost in self.announced.pop(number, {}).items():
            self._used[peer] -= cost
            if not self._used[peer]:
                del self._used[peer]
