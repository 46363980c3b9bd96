"""Monitored mode of an endpoint: the invariants that can be judged from what one rank sees alone, as it happens.

Most invariants speak of one rank, or of what it hears: those are judged. The rest compare both sides of a request
(L2, L7 of prefill), follow a request from the router's admission to its answer (L1, L4, S6, S9), or a group (S7): one
rank cannot know, so they are left to ``kvpoll validate`` and a merged trace, instead of being guessed.

S1 is the one that matters most, and decode does not see the writes to its pages. So it presumes them: a prefill rank
that was told an address may write there from then on, until it has said that its last write is complete, has
acknowledged the abort, its process is proven to be over, or its bytes are refused (tcp). That is judged from messages
alone, not from what the room machine makes of them, so a defect that lets go of pages too early is seen.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvpoll.spec.invariants import Bounds, Watch
from kvpoll.spec.trace import Addressed, Fenced, Released, Stream, Violated, WritePosted, WriteSettled
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.receiver import Receiver

JUDGED: Final = ("S1", "S2", "S3", "S4", "S5", "S8", "S10", "S11", "S12", "L6", "L7", "R2", "R3")


class LiveWatch(Watch):
    """Monitors at work on one rank's events. Belongs to the loop's thread; its host tells it the time."""

    def __init__(self, stream: Stream, bounds: Bounds, violated: Callable[[Violated], None]) -> None:
        super().__init__(stream, bounds, JUDGED)
        stream.subscribe(Violated, violated)

    def presumed(self, rank: Receiver) -> PresumedWrites:
        """What prefill may be writing to a decode rank."""
        return PresumedWrites(rank, self.monitors["S1"])


class PresumedWrites:
    """What prefill ranks may be writing into one decode rank's pages, for its monitor of S1."""

    def __init__(self, rank: Receiver, monitor: Any) -> None:
        self.rank = rank
        self._monitor = monitor
        self._serial = 0
        self._open: dict[Incarnation, dict[int, tuple[int, str, int]]] = {}
        self._told: dict[Incarnation, set[int]] = {}
        rank.host.stream.subscribe(Addressed, self._addressed)
        rank.host.stream.subscribe(Released, self._released)
        rank.host.stream.subscribe(Fenced, self._fenced)

    def __len__(self) -> int:
        """Writes that are presumed to be under way."""
        return sum(map(len, self._open.values()))

    def _addressed(self, event: Addressed) -> None:
        """A prefill rank is about to learn where to write. What it is told again begins no second write."""
        rank, own = self.rank, event.incarnation
        entry = rank.entries.get(own.pair)
        peer = next((each for each in rank.routes.get(rank.key(own), ()) if each.node == event.peer), None)
        told = self._told.setdefault(own, set())
        if entry is None or peer is None or peer.dummy or peer.bit in told:
            return
        told.add(peer.bit)
        self._serial += 1
        self._open.setdefault(own, {})[peer.bit] = (self._serial, peer.node, peer.epoch)
        pages, row = entry.pages, entry.row
        posted = WritePosted(event.t, peer.node, self._serial, own, rank.node, 0, True, (), pages, row)
        self._monitor.on_write_posted(posted)

    def _released(self, event: Released) -> None:
        self._told.pop(event.incarnation, None)
        self._settle_ended(event.incarnation)

    def _fenced(self, event: Fenced) -> None:
        """This rank itself places nothing any more of what comes for the room."""
        for bit in list(self._open.get(event.incarnation, ())):
            self._settle(event.incarnation, bit)

    def quiet(self, own: Incarnation, bit: int, epoch: int | None = None) -> None:
        """A prefill rank says, in this life, that nothing of its writes is under way; None: in that which wrote."""
        _, _, life = self._open.get(own, {}).get(bit, (0, "", None))
        if life is not None and epoch in (None, life):
            self._settle(own, bit)

    def peer_ended(self) -> None:
        """The end of a prefill process is proven."""
        for own in list(self._open):
            self._settle_ended(own)

    def _settle_ended(self, own: Incarnation) -> None:
        for bit, (_, node, epoch) in list(self._open.get(own, {}).items()):
            if self.rank.peers.is_quiet(node, epoch):
                self._settle(own, bit)

    def _settle(self, own: Incarnation, bit: int) -> None:
        serial, node, _ = self._open[own].pop(bit)
        if not self._open[own]:
            del self._open[own]
        self._monitor.on_write_settled(WriteSettled(self.rank.host.now, node, serial, True))
