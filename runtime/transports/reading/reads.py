"""Decode's side of the read path: it checks prefill's offers (``offers.py``), and queues reads.

A read is a ``Write`` into this process, performed by a ``CheckingPeer`` for each agent of prefill.
Which offers are taken, how they are answered and when a room has settled is decided in
``statemachine/decode/reads.py``.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.interface import Allows, Tag, TransportError
from kvpoll.runtime.transports.plans.plan import planned
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.reading.checking_peer import CheckingPeer, Read, ReadSource
from kvpoll.runtime.transports.reading.offers import Offer
from kvpoll.runtime.transports.tcp import wire
from kvpoll.runtime.transports.tcp.owner import Invalid, Receiver, ReceivingLane
from kvpoll.runtime.transports.writing.descriptors import decode
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import FENCED, REVOKED, Reads

SIGN_OF_LIFE_S: Final = 0.5
"""Interval of the signs of life that prefill gets while a read makes progress."""


@dataclass(eq=False)
class _OpenOffer:
    """An offer, and the connection on which it is answered.

    handle: that of its ``Read``, once it is taken.
    """

    lane: _OfferLane
    room: Incarnation
    number: int
    handle: int = 0

    def answer(self, refusal: str | None) -> None:
        self.lane.reply(self.number, refusal)


class _Route(NamedTuple):
    """A prefill instance, one of its agents' descriptors, and whether reads may map its memory."""

    instance: tuple[str, int]
    agent: bytes
    maps: bool = True


class Reader:
    """The reads of one decode rank. Safe to use from any thread.

    * ports: it listens at the first free one of these.
    * on_leftovers: called with a generation whose agent still has connections or mappings of an
      agent that is gone.
    """

    def __init__(
        self, transport: ReadSource, space: Space, host: str, ports: Sequence[int]
    ) -> None:
        self._transport = transport
        self._space = space
        self.pinned = transport.pinned
        self.on_leftovers: Callable[[int], None] = lambda generation: None
        self._lock = threading.RLock()
        self._posted = PostedWrites(wake=self._report)
        self._table = Reads[_OpenOffer](
            _OpenOffer.answer, lambda read, reason: self.fail(read.handle, reason)
        )
        self._reads: dict[int, _OpenOffer] = {}  # By handle.
        self._peers: dict[int, dict[_Route, CheckingPeer]] = {}  # By generation.
        self._with_lost_tests: set[int] = set()  # Generations, for the peers that have retired.
        self.receiver = self._listen(host, ports)

    def _listen(self, host: str, ports: Sequence[int]) -> Receiver:
        make_lane = partial(_OfferLane, self)
        discards = self._transport.discards
        for port in ports[:-1]:
            with contextlib.suppress(TransportError):
                return Receiver(self._space, make_lane, host, port, discards)
        return Receiver(self._space, make_lane, host, ports[-1], discards)

    # -- rooms

    def invite(self, node: str, incarnation: Incarnation, generation: int) -> None:
        """Take this rank's offers for a room, and read them through this generation."""
        with self._lock:
            self._table.invite(incarnation, generation)
        self.receiver.writers.setdefault(incarnation, set()).add(node)

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Note what a room has published. Only invited ranks may fill it."""
        # Without an entry, the receiver would let any admitted writer fill the room.
        self.receiver.writers.setdefault(incarnation, set())
        self.receiver.accepted[incarnation] = allows

    def stop(self, incarnation: Incarnation, then: Callable[[], None] | None = None) -> None:
        """Start no more reads for a room. Any thread calls ``then`` once all have settled."""
        self.receiver.revoke(incarnation)
        with self._lock:
            self._table.stop(incarnation, then)

    # -- reads

    def read(self, lane: _OfferLane, offer: Offer, allows: Allows) -> None:
        """Check an offer for an accepted room, and queue its read. Raises ``Invalid``."""
        read = _OpenOffer(lane, offer.room, offer.number)
        try:
            with self._lock:
                if (refusal := self._table.refusal(offer.room)) is not None:
                    read.answer(refusal)
                    return
                peer = self._peer(self._table.rooms[offer.room].generation, lane)
            # Planning can take long, so it is done without the lock that all reads need.
            copies = offer.copies()
            if not 0 < copies.total <= self._space.total:
                raise ValueError(f"an offer of {copies.total} bytes")
            plan = planned(copies, peer.space, self._space)
            identity = None
            if offer.samples is not None:
                identity = (offer.room, hash((offer.target, offer.grids)))
            write = Read(Tag(offer.room, offer.number), plan, offer=identity, samples=offer.samples)
            if offer.samples is not None:
                offer.samples.check(peer.space, write.regions)
        except (ValueError, OverflowError, TransportError) as error:
            raise Invalid("bad_range", error) from None
        if not copies.is_allowed(allows):
            raise Invalid("unpublished_pages", "an offer for pages that were not published")
        with self._lock:
            # A fence may have begun during the planning. The table has then answered the offer.
            if not self._table.take(offer.room, read):
                return
            self._posted.add(write)
            read.handle = write.handle
            lane.unanswered[offer.number] = write.handle
            self._reads[write.handle] = read
        peer.on_progress = lane.send_sign_of_life
        peer.submit(write)

    def fail(self, handle: int, reason: str) -> None:
        """Start no further part of a read."""
        with self._lock:
            if handle in self._reads:
                self._posted.fail_handle(handle, reason)

    def _peer(self, generation: int, lane: _OfferLane) -> CheckingPeer:
        """Return the peer for a lane's agent. The caller holds the lock. Raises TransportError."""
        route = _Route(instance=(lane.node, lane.epoch), agent=lane.agent)
        peer = self._peer_on(generation, route)
        if not peer.takes_detour():
            return peer
        detour = self._peer_on(generation, route._replace(maps=False))
        detour.detour_reason = peer.detour_reason
        return detour

    def _peer_on(self, generation: int, route: _Route) -> CheckingPeer:
        transport = self._transport
        known = self._peers.setdefault(generation, {})
        if route not in known:
            body: Any = decode(transport.name, route.agent, transport.form, *route.instance)
            # A new descriptor from the same instance means that prefill has replaced its agent.
            for other, peer in known.items():
                if other.instance == route.instance and other.agent != route.agent:
                    peer.depart()
            known[route] = CheckingPeer(transport, body, self._posted, generation, route.maps)
            known[route].on_retired = partial(self._retired, generation, route)
        return known[route]

    def _report(self) -> None:
        """Report the reads that have ended or settled."""
        with self._lock:
            for handle in self._posted.take_changed():
                read = self._reads[handle]
                progress = self._posted.poll(handle)
                if progress.drained:
                    self._posted.forget(handle)
                    del self._reads[handle]
                self._table.ended(read.room, read, progress.reason, progress.drained)

    # -- agents

    def departed(self, node: str, epoch: int) -> None:
        """Release all that is kept for a prefill instance that is lost or has exited."""
        self.receiver.disconnect(node, epoch)
        with self._lock:
            for known in self._peers.values():
                for route, peer in known.items():
                    if route.instance == (node, epoch):
                        peer.depart()

    def _retired(self, generation: int, route: _Route, has_leftovers: bool) -> None:
        """Forget a peer that has departed."""
        with self._lock:
            peer = self._peers.get(generation, {}).pop(route, None)
            if peer is not None and peer.open_tests:
                self._with_lost_tests.add(generation)
        # This replaces the agent, which makes all other peers connect and map again.
        if has_leftovers:
            self.on_leftovers(generation)

    def has_lost_tests(self, generation: int) -> bool:
        """Return whether a read of samples or of a test may still be queued in the library."""
        with self._lock:
            peers = self._peers.get(generation, {}).values()
            return generation in self._with_lost_tests or any(peer.open_tests for peer in peers)

    def end_peers(self, generation: int) -> list[CheckingPeer]:
        """Fail a generation's reads, and refuse more. Returns its peers, whose threads will end."""
        with self._lock:
            self._table.close(generation)
            peers = list(self._peers.get(generation, {}).values())
        for peer in peers:
            peer.end(FENCED, linger_s=0)
        return peers

    def closed(self, generation: int) -> None:
        """Settle a generation's reads, once its agent is destroyed and its copies have ended."""
        for peer in self.end_peers(generation):
            peer.settle_fenced(FENCED)
        with self._lock:
            self._peers.pop(generation, None)
            self._with_lost_tests.discard(generation)


class _OfferLane(ReceivingLane):
    """One connection of a prefill rank.

    agent: the descriptor of prefill's agent, from the last offer that had one.
    unanswered: the handle of each open offer's read, by the offer's number.
    """

    form = Offer

    def __init__(self, reader: Reader, receiver: Receiver, connection: socket.socket) -> None:
        super().__init__(reader.pinned, receiver, connection)
        self._reader = reader
        self.agent = b""
        self._last_sign_s = 0.0
        self.unanswered: dict[int, int] = {}

    def _run(self) -> None:
        try:
            super()._run()
        finally:
            for handle in self.unanswered.copy().values():
                self._reader.fail(handle, "prefill has withdrawn its offer")

    def _serve(self, frame: wire.Frame, allows: Allows | None) -> None:
        assert isinstance(frame, Offer)
        carries_bytes = not frame.source and not frame.grids
        if carries_bytes:
            super()._serve(frame, allows)
            return
        self.agent = frame.agent or self.agent
        with self._gate:
            if allows is not None and self._may_place(frame.room):
                self._reader.read(self, frame, allows)
                return
        self._discard("revoked", REVOKED)
        self.reply(frame.number, REVOKED)

    def reply(self, number: int, refusal: str | None) -> None:
        """Answer an offer, from any thread and without blocking."""
        self.unanswered.pop(number, None)
        try:
            self._answer(refusal, number)
        except OSError:
            self.end(limit_s=0)

    def send_sign_of_life(self) -> None:
        """Report that a long read goes on, by an answer to the number 0, which no offer has."""
        if clock.now_s() > self._last_sign_s + SIGN_OF_LIFE_S:
            self._last_sign_s = clock.now_s()
            self.reply(number=0, refusal=None)
