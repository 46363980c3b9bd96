"""Remembers the keep-alives of requests that prefill's engine has not read yet.

A decode rank that waits for memory sends no metadata, so the room of such a request is not
announced. ``conflict_relay.py`` and ``waiters.py`` need to know of it all the same.
"""

from __future__ import annotations

from typing import Final

from kvpoll.spec.bounded import put_newest
from kvpoll.statemachine.prefill.backlog import UNOPENED_MAX
from kvpoll.statemachine.ranks.messages import KeepAlive
from kvpoll.statemachine.ranks.rank import EXPIRY_CHECK_S, Rank

RANKS_MAX: Final = 64
"""Most decode ranks to remember for one room."""


class Unread:
    """Keeps each such keep-alive for ``bootstrap_timeout_s``.

    rooms: by room number, the time of its last keep-alive, and that of each decode rank. The
        oldest room comes first.
    """

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.rooms: dict[int, tuple[float, dict[str, KeepAlive]]] = {}

    def add(self, message: KeepAlive) -> None:
        """Remember a keep-alive."""
        rank = self.rank
        number = message.addressed.room
        _, messages = self.rooms.get(number, (0.0, {}))
        put_newest(messages, message.node, message, RANKS_MAX)
        put_newest(self.rooms, number, (rank.timers.clock_s(), messages), UNOPENED_MAX)
        rank.timers.repeat(EXPIRY_CHECK_S, self._forget_old)

    def since(self, since_s: float) -> list[KeepAlive]:
        """Return the keep-alives of the rooms that have had one after this time."""
        recent = [messages for at_s, messages in self.rooms.values() if at_s > since_s]
        return [message for messages in recent for message in messages.values()]

    def take(self, number: int) -> tuple[KeepAlive, ...]:
        """Remove and return the keep-alives of a room."""
        _, messages = self.rooms.pop(number, (0.0, {}))
        return tuple(messages.values())

    def _forget_old(self) -> bool:
        rank = self.rank
        before_s = rank.timers.clock_s() - rank.host.profile.number("bootstrap_timeout_s")
        self.rooms = {number: kept for number, kept in self.rooms.items() if kept[0] > before_s}
        return bool(self.rooms)
