"""The choice of rooms where prefill answers first and nobody counts attempts, as in vLLM.

Prefill's answer carries the room to decode, so prefill can replace a room that it has used before. Two requests with
one number would get each other's KV. The vLLM adapter and the engines that are simulated as vLLM both run this code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvpoll.spec.bounded import put_newest

KNOWN_MAX: Final = 4096
"""How many used rooms an engine remembers."""


class RoomChoice:
    """The rooms of one scheduler. used: those that it has offered or loaded. claims: the request that loads each."""

    def __init__(self) -> None:
        self.used: dict[int, None] = {}
        self.claims: dict[int, str] = {}

    def offer(self, named: int, draw: Callable[[], int]) -> int:
        """Prefill: the room of a request. named: the one that it asks for, or 0."""
        room = draw() if not named or named in self.used else named
        put_newest(self.used, room, None, KNOWN_MAX)
        return room

    def claim(self, room: int, rid: str) -> bool:
        """Decode: may this request load from the room? Only the first may; prefill serves a room once."""
        is_first = room not in self.claims and room not in self.used
        if is_first:
            self.claims[room] = rid
        return is_first

    def has_claimed(self, room: int, rid: str) -> bool:
        """Decode: is it this request that loads from the room?"""
        return self.claims.get(room) == rid

    def finish(self, room: int, rid: str) -> None:
        """Decode: a request has ended. If the room was its own, no other can have it."""
        if self.has_claimed(room, rid):
            del self.claims[room]
            put_newest(self.used, room, None, KNOWN_MAX)

    def abandon(self, rid: str) -> int:
        """Decode: withdraw the claim of a request after an error. Returns its room, or 0."""
        room = next((room for room, each in self.claims.items() if each == rid), 0)
        self.claims.pop(room, None)
        return room
