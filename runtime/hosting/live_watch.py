"""Checks, in monitored mode, the invariants that one rank can check from its own events.

The others compare both sides of a request (L2, L7 of prefill), follow a request from the router's
admission to its answer (L1, L4, S6, S9), or concern a group (S7). They are left to
``kvpoll validate`` on a merged trace.

S1 matters most, but decode does not see the writes to its pages, so it presumes them. A prefill
rank that was sent an address may write there until it reports its last write complete, acknowledges
the abort, has provably exited, or has its bytes refused (tcp). This is derived from the messages
alone, not from the room's state machine, so it catches a defect that frees pages too early.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from kvpoll.spec.invariants import Bounds, Watch
from kvpoll.spec.invariants.catalogue import Observer, observed_by
from kvpoll.spec.trace import (
    Addressed,
    Fenced,
    Released,
    Stream,
    Violated,
    WritePosted,
    WriteSettled,
)
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver


class LiveWatch(Watch):
    """Runs the monitors on one rank's events.

    The host advances their clock, in the loop's thread.
    """

    COUNTS_COVERAGE = False

    def __init__(
        self, stream: Stream, bounds: Bounds, violated: Callable[[Violated], None]
    ) -> None:
        self._presumed: PresumedWrites | None = None
        # This subscriber comes first, so that S1 checks a release against the writes that are left.
        stream.subscribe(Released, self._before_release)
        super().__init__(stream, bounds._replace(is_real=True), observed_by(Observer.SERVING_RANK))
        stream.subscribe(Violated, violated)

    def presumed(self, rank: Receiver) -> PresumedWrites:
        """Start to track the writes that prefill may have in flight to a decode rank."""
        self._presumed = PresumedWrites(rank, self.monitors["S1"])
        return self._presumed

    def _before_release(self, event: Released) -> None:
        if self._presumed is not None:
            self._presumed.released(event)


class _PresumedWrite(NamedTuple):
    """Holds a write's number in the trace, and the prefill instance that may be making it."""

    serial: int
    node: str
    epoch: int


class PresumedWrites:
    """Tells the monitor of S1 which writes prefill may have in flight to one decode rank.

    _open: by room, and then by the bit of the prefill rank, the writes that have not settled.
    _addressed_bits: by room, the prefill ranks that have been sent its pages.
    """

    def __init__(self, rank: Receiver, monitor: Any) -> None:
        self.rank = rank
        self._monitor = monitor
        self._serial = 0
        self._open: dict[Incarnation, dict[int, _PresumedWrite]] = {}
        self._addressed_bits: dict[Incarnation, set[int]] = {}
        rank.host.stream.subscribe(Addressed, self._addressed)
        rank.host.stream.subscribe(Fenced, self._fenced)

    def __len__(self) -> int:
        """Return how many writes are presumed to be under way."""
        return sum(map(len, self._open.values()))

    def _addressed(self, event: Addressed) -> None:
        """Presume a write when a prefill rank is first sent the pages of a room."""
        rank = self.rank
        own = event.incarnation
        entry = rank.entries.get(own.pair)
        routes = rank.routes.get(rank.key(own), ())
        peer = next((route for route in routes if route.node == event.peer), None)
        addressed = self._addressed_bits.setdefault(own, set())
        if entry is None or peer is None or peer.dummy or peer.bit in addressed:
            return
        addressed.add(peer.bit)
        self._serial += 1
        write = _PresumedWrite(serial=self._serial, node=peer.node, epoch=peer.epoch)
        self._open.setdefault(own, {})[peer.bit] = write
        pages = tuple(entry.pages)
        row = entry.row
        posted = WritePosted(
            t=event.t,
            node=peer.node,
            write=self._serial,
            incarnation=own,
            target=rank.node,
            chunk=0,
            last=True,
            source_pages=(),
            target_pages=pages,
            row=row,
        )
        self._monitor.on_write_posted(posted)

    def released(self, event: Released) -> None:
        """Settle the writes to a room's pages whose writers have provably exited."""
        self._addressed_bits.pop(event.incarnation, None)
        self._settle_ended(event.incarnation)

    def _fenced(self, event: Fenced) -> None:
        """Settle a room's writes, since this rank now rejects its bytes."""
        for bit in list(self._open.get(event.incarnation, ())):
            self._settle(event.incarnation, bit)

    def quiet(self, own: Incarnation, bit: int, epoch: int | None = None) -> None:
        """Settle the write of a prefill rank that reports none in flight.

        The report must come from the instance that has written. Without ``epoch``, that is assumed.
        """
        write = self._open.get(own, {}).get(bit)
        if write is not None and epoch in (None, write.epoch):
            self._settle(own, bit)

    def peer_ended(self) -> None:
        """Settle the writes of the prefill processes that have provably exited."""
        for own in list(self._open):
            self._settle_ended(own)

    def _settle_ended(self, own: Incarnation) -> None:
        for bit, write in list(self._open.get(own, {}).items()):
            if self.rank.peers.confirm_quiet(write.node, write.epoch):
                self._settle(own, bit)

    def _settle(self, own: Incarnation, bit: int) -> None:
        serial, node, _ = self._open[own].pop(bit)
        if not self._open[own]:
            del self._open[own]
        self._monitor.on_write_settled(
            WriteSettled(t=self.rank.host.now, node=node, write=serial, ok=True)
        )
