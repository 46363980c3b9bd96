"""Decode's side of the read path: it checks prefill's offers (``offers.py``), and reads with NIXL or Mooncake.

A read is a ``Write`` into this process, performed by an ``AgentPeer`` for each agent of prefill, so it has the same two
facts: it may have failed long before it has drained. Prefill is answered at the first. The room's pages wait for the
second, which for a read that the library has broken off comes only when its generation is closed.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvpoll.runtime.transports import tcp_owner as wire
from kvpoll.runtime.transports.agent_peer import AgentPeer
from kvpoll.runtime.transports.compact import CompactPlan
from kvpoll.runtime.transports.generations import AgentTransport
from kvpoll.runtime.transports.interface import Allows, Tag, TransportError
from kvpoll.runtime.transports.offers import Offer
from kvpoll.runtime.transports.posting import PostedWrites, Write, decode
from kvpoll.runtime.transports.ranges import Space
from kvpoll.spec.vocabulary import Incarnation

SIGN_S: Final = 0.5
"""While a read makes progress, prefill gets a sign of life at this interval."""

FENCED: Final = "decode has replaced the agent that was reading"


@dataclass
class _Room:
    """The generation that reads a room, the reads that have not drained, and what waits for their end."""

    generation: int
    reads: set[int] = field(default_factory=set)
    on_quiet: Callable[[], None] | None = None


@dataclass
class _Read:
    """A read that has not drained. answer: reports its outcome to prefill; None once that is done."""

    room: _Room
    answer: Callable[[str | None], None] | None


class Reader:
    """The reads of one decode rank. Safe to use from any thread. It listens at the first free one of ``ports``.

    on_leftovers: is called with a generation whose agent still has connections or mappings of an agent that is gone.
    """

    def __init__(self, transport: AgentTransport, space: Space, host: str, ports: Sequence[int]) -> None:
        self._transport, self._space, self.pinned = transport, space, transport.pinned
        self.on_leftovers: Callable[[int], None] = lambda generation: None
        self._lock = threading.RLock()
        self._posted = PostedWrites(self._report)
        self._rooms: dict[Incarnation, _Room] = {}
        self._reads: dict[int, _Read] = {}
        self._peers: dict[int, dict[tuple[str, int], dict[bytes, AgentPeer]]] = {}  # by generation, instance and agent
        self._closed_below = 0
        for port in ports:
            try:
                self.receiver = wire.Receiver(space, partial(_OfferLane, self), host, port, transport.discards)
                break
            except TransportError:
                if port == ports[-1]:
                    raise

    # -- rooms

    def invite(self, node: str, incarnation: Incarnation, generation: int) -> None:
        """Take this rank's offers for a room, and read them through this generation."""
        self._rooms.setdefault(incarnation, _Room(generation))
        self.receiver.writers.setdefault(incarnation, set()).add(node)

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Note what a room has published. Only invited ranks may fill it."""
        self.receiver.writers.setdefault(incarnation, set())
        self.receiver.accepted[incarnation] = allows

    def stop(self, incarnation: Incarnation, then: Callable[[], None] | None = None) -> None:
        """Start no more reads for a room. ``then`` is called, in any thread, if and when all of them have drained."""
        self.receiver.revoke(incarnation)
        with self._lock:
            room = self._rooms.get(incarnation)
            if room is None or not room.reads:
                self._rooms.pop(incarnation, None)
                if then is not None:
                    then()
                return
            if then is not None or room.on_quiet is None:
                room.on_quiet = partial(self._forget, incarnation, then)
            for handle in list(room.reads):
                self.fail(handle, wire.REVOKED)

    def _forget(self, incarnation: Incarnation, then: Callable[[], None] | None) -> None:
        del self._rooms[incarnation]
        if then is not None:
            then()

    # -- reads

    def read(self, lane: _OfferLane, offer: Offer, allows: Allows) -> None:
        """Check an offer for an accepted room, and queue its read. Raises ``wire.Invalid``."""
        room = self._rooms[offer.room]
        try:
            peer, copies = self._peer(room.generation, lane), offer.copies()
            if peer is None:
                lane.reply(offer.number, FENCED)
                return
            if not 0 < copies.total <= self._space.total:
                raise ValueError(f"an offer of {copies.total} bytes")
            plan = CompactPlan(copies, peer.space, self._space)
        except (ValueError, TransportError) as error:
            raise wire.Invalid("bad_range", error) from None
        if not copies.is_allowed(allows):
            raise wire.Invalid("unpublished_pages", "an offer for pages that were not published")
        with self._lock:
            read = self._posted.add(Write(Tag(offer.room, offer.number), plan))
            self._reads[read.handle] = _Read(room, partial(lane.reply, offer.number))
            room.reads.add(read.handle)
            lane.unanswered[offer.number] = read.handle
        peer.on_progress = lane.sign
        peer.submit(read)

    def fail(self, handle: int, reason: str) -> None:
        """Start no further part of a read."""
        with self._lock:
            if handle in self._reads:
                self._posted.fail_handle(handle, reason)

    def _peer(self, generation: int, lane: _OfferLane) -> AgentPeer | None:
        """What reads from the lane's agent; None if the generation is closing. Raises TransportError."""
        transport = self._transport
        with self._lock:
            if generation < self._closed_below:
                return None
            known = self._peers.setdefault(generation, {}).setdefault((lane.node, lane.epoch), {})
            if lane.agent not in known:
                body = decode(transport.name, lane.agent, transport.form, lane.node, lane.epoch)
                known[lane.agent] = AgentPeer(transport, body, self._posted, transport.agents[generation])
                if len(known) > 1:
                    self.on_leftovers(generation)
            return known[lane.agent]

    def _report(self) -> None:
        """Answer the reads that have ended, and forget those that have drained."""
        with self._lock:
            for handle in self._posted.take_changed():
                read, progress = self._reads[handle], self._posted.poll(handle)
                answer, read.answer = read.answer, None
                if progress.drained:
                    self._posted.forget(handle)
                    del self._reads[handle]
                    read.room.reads.remove(handle)
                    if not read.room.reads and read.room.on_quiet is not None:
                        read.room.on_quiet()
                if answer is not None:
                    answer(progress.reason)

    # -- agents

    def departed(self, node: str, epoch: int) -> None:
        """A prefill instance is lost or has exited."""
        with self._lock:
            for generation, instances in self._peers.items():
                if (node, epoch) in instances:
                    self.on_leftovers(generation)

    def end_peers(self, generation: int) -> list[AgentPeer]:
        """Fail the reads of a generation and refuse further ones. Returns its peers, whose threads will end."""
        with self._lock:
            self._closed_below = max(self._closed_below, generation + 1)
            peers = [peer for known in self._peers.get(generation, {}).values() for peer in known.values()]
        for peer in peers:
            peer.end(FENCED, 0)
        return peers

    def closed(self, generation: int) -> None:
        """The agent of a generation is destroyed and its copies have ended, so its reads have drained."""
        for peer in self.end_peers(generation):
            peer.write_off(FENCED)
        with self._lock:
            self._peers.pop(generation, None)


class _OfferLane(wire.ReceivingLane):
    """One connection of a prefill rank. agent: the descriptor of its agent. unanswered: the read of each offer."""

    form = Offer

    def __init__(self, reader: Reader, receiver: wire.Receiver, connection: socket.socket) -> None:
        super().__init__(reader.pinned, receiver, connection)
        self._reader, self.agent, self._signed_s = reader, b"", 0.0
        self.unanswered: dict[int, int] = {}

    def _run(self) -> None:
        try:
            super()._run()
        finally:
            for handle in self.unanswered.copy().values():
                self._reader.fail(handle, "prefill has withdrawn its offer")

    def _serve(self, frame: wire.Frame, allows: Allows | None) -> None:
        assert isinstance(frame, Offer)
        if not frame.source and not frame.grids:
            super()._serve(frame, allows)
            return
        self.agent = frame.agent or self.agent
        with self._gate:
            if allows is not None and self._may_place(frame.room):
                self._reader.read(self, frame, allows)
                return
        self._discard("revoked", wire.REVOKED)
        self.reply(frame.number, wire.REVOKED)

    def reply(self, number: int, refusal: str | None) -> None:
        """Answer an offer, from any thread and without blocking."""
        self.unanswered.pop(number, None)
        try:
            self._answer(refusal, number)
        except OSError:
            self.end(0)

    def sign(self) -> None:
        """Tell prefill that a long read goes on. No offer has the number 0."""
        if time.monotonic() > self._signed_s + SIGN_S:
            self._signed_s = time.monotonic()
            self.reply(0, None)
