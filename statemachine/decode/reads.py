"""Decides which offers decode reads, how it answers them, and when each side's pages are free.

Prefill *offers* the pages of a chunk, decode *reads* them and *answers*. ``fence.py`` says when
this path is used.
A read has two facts, as a write has: it has *ended* (completed or failed), and it has *settled* (it
places no more bytes). A failed read may settle much later, or only when its generation is closed.
Prefill is answered at the first fact. Decode's pages wait for the second.

Offers do not pass through the rank's thread. So the host owns the ``Reads`` of a rank, and
serializes the calls.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final, Generic, TypeVar

from kvpoll.spec.vocabulary import Incarnation

REVOKED: Final = "revoked by its owner"
FENCED: Final = "decode has replaced the agent that was reading"
"""Decode refuses an offer for one of these reasons."""

Read = TypeVar("Read", bound=Hashable)
"""Stands for the host's handle of an offer and its read."""


def frees_source(is_offer: bool, may_move: bool) -> bool:
    """Return whether prefill may reuse the pages of a failed write or offer.

    may_move: bytes may still be in flight.

    An offer need not wait: what a late read fetches is never committed, because prefill does not
    report Success.
    """
    return is_offer or not may_move


class _Room(Generic[Read]):
    """Tracks the reads of one room.

    reads: those that have not settled, and whether each has been answered.
    on_drained: is called when the room is stopped and all of them have settled.
    """

    def __init__(self, generation: int) -> None:
        self.generation = generation
        self.reads: dict[Read, bool] = {}
        self.is_stopped = False
        self.on_drained: Callable[[], None] | None = None


class Reads(Generic[Read]):
    """Tracks the reads of one decode rank, by room.

    answer: sends prefill the reason why an offer has failed, or None if its bytes are in place.
    cancel: asks the transfer library to give a read up. The host reports the result to ``ended``,
        during that call or later.
    """

    def __init__(
        self, answer: Callable[[Read, str | None], None], cancel: Callable[[Read, str], None]
    ) -> None:
        self._answer = answer
        self._cancel = cancel
        self.rooms: dict[Incarnation, _Room[Read]] = {}
        self._closed_below = 0

    def invite(self, own: Incarnation, generation: int) -> None:
        """Take offers for a room, and read the further ones through this generation."""
        if own not in self.rooms:  # repeated metadata must not make the room forget its reads
            self.rooms[own] = _Room(generation)
        self.rooms[own].generation = max(self.rooms[own].generation, generation)

    def refusal(self, own: Incarnation) -> str | None:
        """Return why an offer for this room would be refused now, or None."""
        room = self.rooms.get(own)
        if room is None or room.is_stopped:
            return REVOKED
        return FENCED if room.generation < self._closed_below else None

    def take(self, own: Incarnation, read: Read) -> bool:
        """Accept or refuse an offer. Returns True if the host must start its read."""
        refusal = self.refusal(own)
        if refusal is not None:
            self._answer(read, refusal)
            return False
        self.rooms[own].reads[read] = False
        return True

    def ended(self, own: Incarnation, read: Read, failure: str | None, has_drained: bool) -> None:
        """Record a read's end. One that has not settled is reported again when it has."""
        room = self.rooms[own]
        is_answered = room.reads[read]
        room.reads[read] = True
        if has_drained:
            del room.reads[read]
            self._forget_if_drained(own, room)
        if not is_answered:
            self._answer(read, failure)

    def stop(self, own: Incarnation, then: Callable[[], None] | None = None) -> None:
        """Take no more offers for a room, and cancel its reads.

        then: is called if and when all of them have settled.
        """
        room = self.rooms.setdefault(own, _Room(0))
        running = [] if room.is_stopped else list(room.reads)
        room.is_stopped = True
        room.on_drained = then or room.on_drained
        self._forget_if_drained(own, room)
        for read in running:
            self._cancel(read, REVOKED)

    def close(self, generation: int) -> None:
        """Take no more offers for a generation, so that its fence waits only for running reads."""
        self._closed_below = max(self._closed_below, generation + 1)

    def _forget_if_drained(self, own: Incarnation, room: _Room[Read]) -> None:
        if room.is_stopped and not room.reads:
            del self.rooms[own]
            if room.on_drained is not None:
                room.on_drained()
