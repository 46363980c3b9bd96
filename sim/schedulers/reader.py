"""Simulates the transfer library of a decode rank, for the simulator and the explorer.

It runs the reads that ``statemachine.decode.reads`` takes, and decides nothing. Which reads can
still place bytes is kept here, apart from that table, so that a mistake in the table lets bytes
land in another request's pages.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final, Literal, NamedTuple

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import FENCED, Reads
from kvpoll.statemachine.ranks.host import Host
from kvpoll.statemachine.ranks.messages import Destination

READ_S: Final = 0.025
"""A cancelled read takes this long to settle, and the rank as long to learn of a settled room."""

Answer = Literal["completed", "failed", ""]
"""Prefill receives one of these for an offer; "" stands for no answer."""


class Read(NamedTuple):
    """Identifies an offer and its read. ``name`` distinguishes it from the others of its room."""

    room: Incarnation
    generation: int
    name: Hashable


def offer_name(source: str, chunk: int, destination: Destination) -> str:
    """Return the name of an offer in an order."""
    room, attempt, _ = destination.incarnation
    return (
        f"the offer of chunk {chunk} of room {room}/{attempt} from {source} to {destination.node}"
    )


class ReadRunner:
    """Runs the reads of one decode rank.

    table: the protocol's record of the reads.
    running: the reads that can place bytes, and why each has failed, if it has.
    ends_reads: a cancelled read settles. Otherwise it runs until its generation is closed.
    """

    def __init__(self, host: Host, node: str, ends_reads: bool) -> None:
        self.host = host
        self.node = node
        self._ends_reads = ends_reads
        self.table: Reads[Read] = Reads(self._answer, self._cancel)
        self.running: dict[Read, str | None] = {}
        self._answered: Answer = ""

    def offered(self, read: Read) -> Answer:
        """Start the read for an offer, unless the table refuses it."""
        is_taken = self.table.take(read.room, read)
        if is_taken:
            self.running[read] = None
        else:
            self.host.mark(self.node, "offer_refused")
        return self._take_answer()

    def landed(self, read: Read) -> Answer:
        """End a read whose bytes are all placed."""
        if self.running.get(read) is not None:
            return ""  # The library no longer watches a read that has failed.
        return self._drain(read)

    def failed(self, read: Read, reason: str = "the read has failed") -> Answer:
        """Give up a read. It may still place bytes."""
        if read in self.running and self.running[read] is None:
            self.running[read] = reason
            self.table.ended(read.room, read, reason, False)
        return self._take_answer()

    def close(self, generation: int) -> tuple[Read, ...]:
        """Begin a fence. Returns the reads that it will end."""
        self.table.close(generation)
        reads = tuple(read for read in self.running if read.generation <= generation)
        for read in reads:
            self.failed(read, FENCED)
        return reads

    def drain_reads(self, *reads: Read) -> None:
        """End these failed reads, so that they place no more bytes."""
        for read in reads:
            self._drain(read)

    def report_drained(self, then: Callable[[], None]) -> None:
        """Pass the end of a room's reads on to the rank, which has its own thread."""
        self.host.after(READ_S, self.end_reads, then)

    def end_reads(self, then: Callable[[], None]) -> None:
        """Report to the rank that the reads of a room have settled."""
        self.host.mark(self.node, "reads_ended")
        then()

    def _drain(self, read: Read) -> Answer:
        if read in self.running:
            failure = self.running.pop(read)
            self.table.ended(read.room, read, failure, True)
        return self._take_answer()

    def _cancel(self, read: Read, reason: str) -> None:
        """Fail a read. Prefill learns that at the time at which the read would have ended."""
        self.failed(read, reason)
        if self._ends_reads:
            self.host.after(READ_S, self.drain_reads, read)

    def _answer(self, read: Read, refusal: str | None) -> None:
        self._answered = "completed" if refusal is None else "failed"

    def _take_answer(self) -> Answer:
        answer = self._answered
        self._answered = ""
        return answer
