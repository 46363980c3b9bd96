"""Decode's side of the read path: it checks prefill's offers (``offers.py``), and reads with NIXL
or Mooncake.

A read is a ``Write`` into this process, performed by a ``ProvingPeer`` for each agent of prefill.
Which offers are taken, how they are answered and when a room has drained is decided in
``statemachine/decode/reads.py``.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.agents.generations import AgentTransport
from kvpoll.runtime.transports.interface import Allows, Tag, TransportError
from kvpoll.runtime.transports.plans.compact import CompactPlan
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.reading.offers import Offer
from kvpoll.runtime.transports.reading.proving_peer import ProvingPeer, Read
from kvpoll.runtime.transports.tcp import owner as wire
from kvpoll.runtime.transports.writing.posting import PostedWrites, decode
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import FENCED, Reads

SIGN_S: Final = 0.5
"""While a read makes progress, prefill gets a sign of life at this interval."""


@dataclass(eq=False)
class _Read:
    """An offer, and the connection on which it is answered. handle: of its ``Write``, once it is
    taken.
    """

    lane: _OfferLane
    room: Incarnation
    number: int
    handle: int = 0

    def answer(self, refusal: str | None) -> None:
        self.lane.reply(self.number, refusal)


class _Route(NamedTuple):
    """A prefill instance, the descriptor of one of its agents, and whether reads may map its
    memory.
    """

    instance: tuple[str, int]
    agent: bytes
    maps: bool = True


class Reader:
    """The reads of one decode rank. Safe to use from any thread. It listens at the first free one
    of ``ports``.

    on_leftovers: is called with a generation whose agent still has connections or mappings of an
        agent that is gone.
    on_unoffered: is called with a prefill rank and its epoch, for each frame of bytes that precedes
        its first offer.
    """

    def __init__(
        self, transport: AgentTransport, space: Space, host: str, ports: Sequence[int]
    ) -> None:
        self._transport, self._space, self.pinned = transport, space, transport.pinned
        self.on_leftovers: Callable[[int], None] = lambda generation: None
        self.on_unoffered: Callable[[str, int], None] = lambda node, epoch: None
        self._lock = threading.RLock()
        self._posted = PostedWrites(self._report)
        self._table = Reads[_Read](
            _Read.answer, lambda read, reason: self.fail(read.handle, reason)
        )
        self._reads: dict[int, _Read] = {}
        self._peers: dict[int, dict[_Route, ProvingPeer]] = {}  # by generation
        for port in ports:
            try:
                self.receiver = wire.Receiver(
                    space, partial(_OfferLane, self), host, port, transport.discards
                )
                break
            except TransportError:
                if port == ports[-1]:
                    raise

    # -- rooms

    def invite(self, node: str, incarnation: Incarnation, generation: int) -> None:
        """Take this rank's offers for a room, and read them through this generation."""
        with self._lock:
            self._table.invite(incarnation, generation)
        self.receiver.writers.setdefault(incarnation, set()).add(node)

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Note what a room has published. Only invited ranks may fill it."""
        self.receiver.writers.setdefault(incarnation, set())
        self.receiver.accepted[incarnation] = allows

    def stop(self, incarnation: Incarnation, then: Callable[[], None] | None = None) -> None:
        """Start no more reads for a room. ``then`` is called, in any thread, if and when all of
        them have drained.
        """
        self.receiver.revoke(incarnation)
        with self._lock:
            self._table.stop(incarnation, then)

    # -- reads

    def read(self, lane: _OfferLane, offer: Offer, allows: Allows) -> None:
        """Check an offer for an accepted room, and queue its read. Raises ``wire.Invalid``."""
        read = _Read(lane, offer.room, offer.number)
        try:
            with self._lock:
                if (refusal := self._table.refusal(offer.room)) is not None:
                    read.answer(refusal)
                    return
                peer = self._peer(self._table.rooms[offer.room].generation, lane)
            copies = offer.copies()
            if not 0 < copies.total <= self._space.total:
                raise ValueError(f"an offer of {copies.total} bytes")
            plan = CompactPlan(copies, peer.space, self._space)
            identity = offer.samples and (offer.room, hash((offer.target, offer.grids)))
            write = Read(Tag(offer.room, offer.number), plan, offer=identity, samples=offer.samples)
            if offer.samples is not None:
                offer.samples.check(peer.space, write.regions)
        except (ValueError, OverflowError, TransportError) as error:
            raise wire.Invalid("bad_range", error) from None
        if not copies.is_allowed(allows):
            raise wire.Invalid("unpublished_pages", "an offer for pages that were not published")
        with self._lock:
            if not self._table.take(offer.room, read):  # a fence has begun during the planning
                return
            self._posted.add(write)
            read.handle = lane.unanswered[offer.number] = write.handle
            self._reads[write.handle] = read
        peer.on_progress = lane.sign
        peer.submit(write)

    def fail(self, handle: int, reason: str) -> None:
        """Start no further part of a read."""
        with self._lock:
            if handle in self._reads:
                self._posted.fail_handle(handle, reason)

    def _peer(self, generation: int, lane: _OfferLane) -> ProvingPeer:
        """What reads from the lane's agent. The caller holds the lock. Raises TransportError."""
        route = _Route((lane.node, lane.epoch), lane.agent)
        peer = self._peer_on(generation, route)
        if not peer.takes_detour():
            return peer
        detour = self._peer_on(generation, route._replace(maps=False))
        detour.detour_reason = peer.detour_reason
        return detour

    def _peer_on(self, generation: int, route: _Route) -> ProvingPeer:
        transport, known = self._transport, self._peers.setdefault(generation, {})
        if route not in known:
            body = decode(transport.name, route.agent, transport.form, *route.instance)
            for other, peer in known.items():
                if other.instance == route.instance and other.agent != route.agent:
                    peer.depart()
            known[route] = ProvingPeer(transport, body, self._posted, generation, route.maps)
            known[route].on_retired = partial(self._retired, generation, route)
        return known[route]

    def _report(self) -> None:
        """Report the reads that have ended or drained."""
        with self._lock:
            for handle in self._posted.take_changed():
                read, progress = self._reads[handle], self._posted.poll(handle)
                if progress.drained:
                    self._posted.forget(handle)
                    del self._reads[handle]
                self._table.ended(read.room, read, progress.reason, progress.drained)

    # -- agents

    def departed(self, node: str, epoch: int) -> None:
        """A prefill instance is lost or has exited."""
        with self._lock:
            for known in self._peers.values():
                for route, peer in known.items():
                    if route.instance == (node, epoch):
                        peer.depart()

    def _retired(self, generation: int, route: _Route, has_leftovers: bool) -> None:
        """Forget a peer. Replacing the agent makes all others connect and map again, so only
        leftovers cause that.
        """
        with self._lock:
            self._peers.get(generation, {}).pop(route, None)
        if has_leftovers:
            self.on_leftovers(generation)

    def end_peers(self, generation: int) -> list[ProvingPeer]:
        """Fail the reads of a generation and refuse further ones. Returns its peers, whose threads
        will end.
        """
        with self._lock:
            self._table.close(generation)
            peers = list(self._peers.get(generation, {}).values())
        for peer in peers:
            peer.end(FENCED, 0)
        return peers

    def closed(self, generation: int) -> None:
        """The agent of a generation is destroyed and its copies have ended, so its reads have
        drained.
        """
        for peer in self.end_peers(generation):
            peer.write_off(FENCED)
        with self._lock:
            self._peers.pop(generation, None)


class _OfferLane(wire.ReceivingLane):
    """One connection of a prefill rank. agent: the descriptor of its agent. unanswered: the read of
    each offer.
    """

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
            if not self.agent:
                self._reader.on_unoffered(self.node, self.epoch)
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
        if clock.now_s() > self._signed_s + SIGN_S:
            self._signed_s = clock.now_s()
            self.reply(0, None)
