"""Chooses rooms where prefill answers first and nobody counts attempts, as in vLLM.

Prefill's answer carries the room to decode, so prefill can replace a room that it has used before.
Two requests with one number would get each other's KV. The vLLM adapter and the engines that are
simulated as vLLM both run this code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvpoll.spec.bounded import put_newest

KNOWN_MAX: Final = 4096
"""An engine remembers this many used rooms."""

ROOM_IN_USE: Final = "room_in_use"
"""A load fails with this cause if another request owns its room.

Nothing is broken, so decode computes that prompt.
"""


class RoomChoice:
    """Offers and claims the rooms of one scheduler.

    used: those that it has offered or loaded.
    claims: the request that loads each.
    """

    def __init__(self) -> None:
        self.used: dict[int, None] = {}
        self.claims: dict[int, str] = {}

    def offer(self, named: int, draw: Callable[[], int]) -> int:
        """On prefill: choose the room of a request.

        named: the room that it asks for, or 0.
        draw: returns a new random room.
        """
        is_usable = named and named not in self.used
        room = named if is_usable else draw()
        put_newest(self.used, room, None, KNOWN_MAX)
        return room

    def claim(self, room: int, rid: str) -> bool:
        """On decode: try to claim a room. Only the first request can, as prefill serves it once."""
        is_first = room not in self.claims and room not in self.used
        if is_first:
            self.claims[room] = rid
        return is_first

    def has_claimed(self, room: int, rid: str) -> bool:
        """On decode: return whether this request holds the room's claim."""
        return self.claims.get(room) == rid

    def finish(self, room: int, rid: str) -> None:
        """On decode: record a request's end. A room that it claimed cannot be claimed again."""
        if self.has_claimed(room, rid):
            del self.claims[room]
            put_newest(self.used, room, None, KNOWN_MAX)

    def abandon(self, rid: str) -> int:
        """Decode: withdraw the claim of a request after an error. Returns its room, or 0."""
        room = next((room for room, claimant in self.claims.items() if claimant == rid), 0)
        self.claims.pop(room, None)
        return room


class Arrival(NamedTuple):
    """Describes a request on its way to a DP rank.

    room: the one to load from; 0 on prefill, which has yet to choose it.
    call: the same for all samples and prompts of one API call.
    prompt: a hash of its tokens.
    """

    room: int
    call: float
    prompt: int

    @property
    def transfer(self) -> tuple[int, float]:
        """Return a key shared by all requests that compete for the same transfer parameters."""
        if self.room:
            return self.room, 0
        return 0, self.call


class RoomOwners:
    """Tracks which DP rank owns a room, for a front end that spreads requests over ranks with a
    ``RoomChoice`` each.

    The rank that gets the first request owns the room. Further samples, duplicates and notices of a
    rejection follow it there, so that one ``RoomChoice`` decides among them. On prefill this keeps
    all rooms of a call on the rank that its response names. Between front ends, prefill decides: it
    answers all but one decode engine with ``ROOM_IN_USE``.
    """

    def __init__(self) -> None:
        self._first: dict[tuple[int, float], tuple[Arrival, int]] = {}

    def place(self, arrival: Arrival, named: int | None, ranks: int) -> tuple[int | None, bool]:
        """Return a request's DP rank (None for any), and whether it may ask for the transfer.

        named: the rank that the router has chosen, if any.
        ranks: how many there are now.
        """
        if arrival.transfer not in self._first:
            return named, True
        first, owner = self._first[arrival.transfer]
        is_later_prompt = arrival.call == first.call and arrival.prompt != first.prompt
        can_follow = owner < ranks and named in (None, owner)
        if can_follow and not is_later_prompt:
            return owner, True
        return named, False

    def placed(self, arrival: Arrival, rank: int) -> None:
        """Record the rank that a request was sent to. The first one stays the owner."""
        first = self._first.get(arrival.transfer, (arrival, rank))
        put_newest(self._first, arrival.transfer, first, KNOWN_MAX)
