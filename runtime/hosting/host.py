"""The host of a rank in a real process: it connects the rank to the clock, the control plane, the
transport and the trace.

It implements ``statemachine.ranks.host.Host``, as the simulator does in virtual time. It carries
out the rank's actions and reports what it observes; the rank and its peer table decide what that
means. Four parts do the detailed work: ``codec`` (control messages), ``lookups`` (HTTP),
``peer_watch`` (heartbeats) and ``writes`` (KV transfers).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, Any, Final, get_args

from kvpoll.runtime.bootstrap.rows import RankInfo, Topology
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.codec import Codec, FailureReasons, wire_types
from kvpoll.runtime.hosting.guard import DataPath, Guard
from kvpoll.runtime.hosting.lookups import Lookups
from kvpoll.runtime.hosting.lookups import rank_info as rank_info
from kvpoll.runtime.hosting.lookups import server_name as server_name
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.memory import Memory as Memory
from kvpoll.runtime.hosting.memory import open_memory
from kvpoll.runtime.hosting.outages import Outages
from kvpoll.runtime.hosting.peer_watch import PeerWatch
from kvpoll.runtime.hosting.probes import Probes
from kvpoll.runtime.hosting.silences import SILENT
from kvpoll.runtime.hosting.tombstones import UntrackingTimers, records_of
from kvpoll.runtime.hosting.writes import Writes
from kvpoll.runtime.pools.plan import is_finely_sliced
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.own_host import has_ended
from kvpoll.runtime.transports.tcp.owner import REVOKED
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Answered, Delivered, Lost, Marked, Requested, Sent, Stream
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import (
    Destination,
    Lengths,
    Listing,
    Path,
    PeerInstance,
    Plan,
    Reply,
    Writer,
    engine_of,
)
from kvpoll.statemachine.ranks.messages import Inquiry, Message, trace_name
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines

if TYPE_CHECKING:
    from kvpoll.runtime.hosting.live_watch import PresumedWrites
    from kvpoll.spec.invariants import Watch

TICK_S: Final = 0.05
"""How often the invariant monitors check for overdue events."""

PLACED_S: Final = 5.0
"""How long after a writer's exit its bytes may still land. With NIXL, bytes buffered in sockets
landed 80 ms late.
"""

EXIT_GRACE_S: Final = 0.1
"""The delay before a transport's report of a closed peer takes effect: its last messages use
another socket.
"""

SHARED_FRAME_BYTES: Final = 4096
"""A message with a longer page list ends its frame, so that a burst of long prompts stays below the
frame limit.
"""

ENDED_MAX: Final = 4096

ASKS: Final = wire_types(get_args(Inquiry))
"""The messages that make a decode rank a peer. Other senders are never answered, so they are not
remembered.
"""


class Host:
    """The environment of one rank. Only for the loop's thread; other threads use ``loop.post``.

    * lengths: tokens per page and per chunk.
    * servers: engine name -> bootstrap address, for the engines that are known from the start.
    * make_rank: creates the rank, given this host.
    * token, info: the bootstrap server's bearer token, and the registration of a prefill rank.
    * fits: returns why a prefill topology cannot serve this rank, or None.
    * moment: logs an event for operators.
    * on_command: receives the commands of a test launcher.
    * stream, watch: the trace events, and the invariant monitors that check them.

    Raises BadInput if the transport cannot start.
    """

    def __init__(
        self,
        protocol: Protocol,
        profile: Profile,
        plane: ControlPlane,
        loop: Loop,
        lengths: Lengths,
        servers: dict[str, str],
        memory: Memory,
        make_rank: Callable[[Host], Rank],
        *,
        seed: int | str = 0,
        token: str | None = None,
        info: RankInfo | None = None,
        fits: Callable[[Topology], str | None] = lambda topology: None,
        moment: Callable[..., None] = lambda event, **fields: None,
        on_command: Callable[[Envelope, wire.Command], None] = lambda envelope, command: None,
        stream: Stream | None = None,
        watch: Watch | None = None,
    ) -> None:
        self.protocol = protocol
        self.profile = profile
        self.machines = Machines(protocol, profile, None if watch is None else watch.heeds)
        self.stream = stream or Stream()
        self.wants = self.stream.wants
        self.plane = plane
        self.loop = loop
        self.after = self.later = loop.after
        self.topology = lengths
        self.node = plane.node
        self.epoch = plane.epoch
        self.rng = Random(f"{seed}/{self.node}/{self.epoch}")
        self.info = info
        self.marks: dict[str, int] = {}
        self.presumed: PresumedWrites | None = None
        self.on_command = on_command
        self.on_tick: Callable[[], None] = lambda: None
        reasons = FailureReasons()
        self.why, self.explain = reasons.why, reasons.explain
        self._watch = watch
        self.log = moment
        self.refusals = Outages(engines_min=1)
        self._sender = ""
        self._ended: dict[tuple[str, int], float] = {}
        with ExitStack() as undo, loop.defects.collecting():
            self.transport, self.pool, self._behind, probe_at = open_memory(
                memory,
                self.node,
                self.epoch,
                info is not None,
                lambda: self.writes.wake(),
                lambda node, epoch: loop.post(self._saw_close, node, epoch),
            )
            undo.callback(self.transport.close)
            self._probes = Probes(loop, self.transport, probe_at)
            self._guard = Guard(loop, self.transport)
            self.write_guard = self._guard.kind
            self.writes: Writes = Writes(
                self, self.pool, self.transport, info is not None and info.pp_size == 1
            )
            self.capabilities = self.writes.can
            self.problem = self.writes.problem
            self.rank = make_rank(self)
            self._received = wire_types(self.rank.MESSAGES)
            if isinstance(self.rank, Sender):
                self.writes.rank = self.rank
            self.peer_watch = PeerWatch(self.rank, profile, loop, is_decode=info is None)
            # its rooms may keep it watched for minutes
            self.peer_watch.on_lost = self.writes.forget
            info = self.info = info and self._guard.registration(info)
            self.lookups = Lookups(
                self.rank, profile, loop, self.pool.layout, servers, token, info, fits
            )
            self._codec = Codec(
                self.rank,
                self.writes,
                self.write_guard,
                reasons,
                self.lookups.features,
                self.presumed,
            )
            undo.pop_all()

    def start(self) -> None:
        """Start registration, heartbeats and health checks."""
        self.plane.on_hang_up = self.peer_watch.connection_closed
        self._guard.serve(self.rank)
        self._tick()
        self.lookups.start()

    def fetch(self, pages: Pages) -> None:
        """Copy pages that the engine has filled to the transport's mirror of the pool, if there is
        one.
        """
        if self._behind is not None:
            with self._behind.beside_model():
                self.pool.copy(self._behind, pages)

    def bring(self, pages: Pages) -> None:
        """Copy pages that the transport has filled from its mirror to the engine's pool, if there
        is a mirror.
        """
        if self._behind is not None:
            with self._behind.beside_model():
                self._behind.copy(self.pool, pages)

    # -- tracing

    now = property(attrgetter("loop.now"), doc="Seconds since the start of the trace.")

    def emit(self, event: Any) -> None:
        """Pass a trace event to the recorder, the monitors and the gauges."""
        for listener in tuple(self.stream.observers[type(event)]):
            try:
                listener(event)
            except Exception as error:  # a faulty observer must not break the protocol
                self.loop.note(error)

    def mark(self, node: str, mark: str) -> None:
        """Count a coverage mark, and trace its first occurrence."""
        self.marks[mark] = self.marks.get(mark, 0) + 1
        if self.marks[mark] == 1:
            self.emit(Marked(self.now, node, mark))

    # -- time

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        """Create the deadlines of a rank."""
        return UntrackingTimers(
            self,
            durations_s,
            lambda own, timer: self._for_room(own[0], fire, own, timer),
            lambda own: records_of(self.rank, own),
        )

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """Return ``delay_s`` times a random factor between ``low`` and ``high``."""
        return delay_s * self.rng.uniform(low, high)

    # -- outgoing messages

    def send(self, node: str, to: str, message: Message) -> None:
        """Send a control message to the instance of a rank whose epoch it is addressed to."""
        peer, is_sent = self.rank.peers.find(to, message.addressed.epoch), False
        if peer is not None and (not peer.has_ended or peer.answers_again):
            encoded = self._codec.encode(peer, message)
            is_long = isinstance(encoded, wire.Metadata) and len(encoded.pages) > SHARED_FRAME_BYTES
            # a trace records whether each message was sent
            may_wait = not (self.stream.recording or is_long)
            is_sent = self.plane.send(peer.address, peer.own_name, None, encoded, may_wait)
            if peer.has_ended:
                self.peer_watch.hang_up_later(peer.address)
            elif not is_sent:
                self.peer_watch.unsent.add(peer)
        if self.stream.recording:
            self.trace_sent(
                to,
                None if peer is None else peer.address,
                trace_name(message),
                message.addressed,
                is_sent,
            )

    def trace_sent(
        self, to: str, address: str | None, message: str, incarnation: Incarnation, is_sent: bool
    ) -> None:
        """Trace the message that was last sent to an address, and its loss if the channel refused
        it.
        """
        serial = 0 if address is None else self.plane.serial_of(address)
        self.emit(Sent(self.now, self.node, to, message, incarnation, serial))
        if not is_sent:
            self.emit(Lost(self.now, to, self.node, message, incarnation, serial))

    # -- incoming messages

    def receive(self) -> None:
        """Handle the messages that have arrived.

        The engine's earlier calls run first. Decode may publish for a reused room as soon as
        prefill's engine has admitted it, so the message must not overtake that ``admit``.
        """
        inbox = self.plane.receive()
        call = self.loop.contain if self.loop.call_posted() else self.loop.post
        for envelope, message in inbox:
            call(self.take, envelope, message)

    def take(self, envelope: Envelope, message: Any) -> None:
        """Handle one message. Any message counts as a heartbeat, under each name by which its
        sender is known.
        """
        if type(message) is wire.Command:
            hint = wire.hint_in(message)
            if hint is None:
                self.on_command(envelope, message)
                return
            if type(hint) is wire.Probe:
                self._probes.answer(envelope, hint)
                return
            if type(hint) is wire.Hello:
                self.peer_watch.note_release(envelope, hint.release)
                return
            message = hint
        kind, peers, epoch = type(message), self.rank.peers, envelope.epoch
        if kind is wire.AskingMetadata:
            kind = wire.Metadata
        elif kind is wire.PublishedKeepAlive:
            kind = wire.KeepAlive
        elif kind is wire.Ping and self._guard.closed_below:
            # repeated with every heartbeat, so a loss does no harm
            closed = wire.as_command(wire.Closed(self._guard.closed_below))
            self.plane.send(envelope.endpoint, envelope.node, epoch, closed)
        elif kind is wire.Closed:
            self.writes.fenced(envelope.node, epoch, message.below)
        elif kind is wire.Missed:
            self._codec.send_in_full(envelope.node, epoch)
        names = peers.names_of(envelope.node)
        for name in names:
            peer = peers.heard(
                name, epoch, envelope.endpoint, kind is wire.Pong or kind is wire.Metadata
            )
            if peer is not None:
                self.peer_watch.heard(peer)
            elif kind in ASKS and kind in self._received:
                peers.meet(name, Listing(epoch, envelope.endpoint))
            if kind is wire.Missed:
                peers.restored(name)
            elif kind is wire.Goodbye or (kind is wire.Leaving and kind in self._received):
                self._codec.deliver(name, envelope, message)
        if kind is wire.Metadata and kind in self._received:
            message = self._codec.restore(envelope, message, self._report_loss)
        if (
            kind is not wire.Goodbye
            and kind is not wire.Leaving
            and kind in self._received
            and message is not None
        ):
            self._deliver(names[-1], envelope, kind, message)

    def _deliver(self, name: str, envelope: Envelope, kind: type, message: Any) -> None:
        if self.stream.recording:
            label = f"Status {message.outcome}" if kind is wire.Status else kind.__name__
            self.emit(
                Delivered(self.now, self.node, name, label, message.incarnation, envelope.serial)
            )
        if kind is wire.Status:
            self._note_outcome(name, message)
        self._sender = name
        if kind is wire.Status and message.cause:
            message = self.peer_watch.with_releases(envelope, message)
        self._for_room(message.incarnation[0], self._codec.deliver, name, envelope, message)

    def _report_loss(self, envelope: Envelope) -> None:
        self.plane.send(envelope.endpoint, envelope.node, envelope.epoch, wire.Missed(1))

    def dropped(self, reason: str, detail: str) -> None:
        """The rank has refused, at one of its limits, the message that it is handling."""
        self.plane.drop(reason, detail)
        self.refusals.failed(engine_of(self._sender), has_lasted=True)

    def _note_outcome(self, name: str, status: wire.Status) -> None:
        """Decode sees no write that fails to reach it, so it learns of its data path
        from prefill.
        """
        if status.outcome == "Success":
            self.writes.outages.worked(engine_of(name))
        elif (
            (cause := status.cause) and cause.startswith("transfer_error") and REVOKED not in cause
        ):
            self.writes.outages.failed(engine_of(name), SILENT in cause)

    def _for_room(self, room: int, function: Callable[..., None], *arguments: Any) -> None:
        """Handle a message or a deadline. If that raises, fail the room's requests, which would
        wait for it in vain.
        """
        try:
            function(*arguments)
        except BaseException:
            for pair in [pair for pair in self.rank.entries if pair[0] == room]:
                self.loop.contain(self.rank.abort, pair, "internal_error")
            raise

    # -- observing peers

    def _tick(self) -> None:
        due = self.now + TICK_S * self.loop.speed
        try:
            wanted = self.peer_watch.heartbeats.tick(self.now)
            self.on_tick()
            if self._watch is None:
                due = wanted
            elif self.loop.has_reached(now := self.now):
                # after a pause, the overdue timers must run first
                self._watch.advance(now)
        finally:
            self.after(max(0.0, due - self.now), self._tick)

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start to send heartbeats to a peer."""
        self.peer_watch.watch(peer)

    def unwatch_peer(self, node: str, peer: PeerInstance) -> None:
        """Release the heartbeats, the channel and the transport's connection of a peer."""
        self.peer_watch.unwatch(peer)
        self._codec.forget(peer)
        if peer.has_ended and self.presumed is not None:
            self.presumed.peer_ended()
        self.writes.forget(peer.name, peer.epoch)

    def probe_peer(self, node: str, peer: PeerInstance) -> None:
        """Send one heartbeat to the address of a peer that has ended."""
        self.peer_watch.probe(peer)

    def has_exited(self, peer: PeerInstance, fence: bool) -> bool:
        """Whether the peer's process has exited on this host at least ``PLACED_S`` ago. With
        ``fence`` and a one-sided transport, also whether the transport has locked it out.
        """
        instance = peer.own_name, peer.epoch
        if (
            fence
            and self.info is None
            and self.transport.caps.one_sided
            and self.transport.fence(*instance)
        ):
            return True
        if instance not in self._ended and has_ended(*instance):
            put_newest(self._ended, instance, clock.now_s(), ENDED_MAX)
        return clock.now_s() > self._ended.get(instance, math.inf) + PLACED_S

    def _saw_close(self, own_name: str, epoch: int) -> None:
        for name in self.rank.peers.names_of(own_name):
            self.rank.peers.closing(name, epoch)
        self.after(EXIT_GRACE_S * self.loop.speed, self.saw_end, own_name, epoch)

    def saw_end(self, name: str, epoch: int) -> None:
        """Report that the transport or a supervisor has seen an instance of a rank or of an engine
        exit.
        """
        for each in self.rank.peers.names_of(name):
            self.rank.peers.ended(each, epoch)

    def true_epoch(self, engine: str) -> int:
        """The newest epoch of an engine that this process knows. A merged trace may know a newer
        one.
        """
        return max((peer.epoch for peer in self.rank.peers.instances(engine)), default=0)

    # -- HTTP

    def request(
        self, node: str, engine: str, route: str, detail: Any, repeat: int, reply: Reply
    ) -> None:
        """Send an HTTP request to the bootstrap server of a prefill engine; a thread waits for the
        answer.
        """
        name = server_name(engine)
        self.emit(Requested(self.now, node, name, route, repeat))

        def answered(status: int | str, body: Any) -> None:
            self.emit(Answered(self.now, node, name, route, status))
            reply(status, body)

        self.lookups.request(engine, route, detail, answered)

    @property
    def last_answer(self) -> str | None:
        """The route and status of the latest response of a bootstrap server."""
        return self.lookups.last_answer

    def plan(self, engine: str) -> Plan:
        """The topology of a prefill engine, once it has been looked up."""
        return self.lookups.plans[engine]

    # -- writes

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: Pages,
        last: bool,
        aux: Any = None,
    ) -> None:
        """Start to write pages of a prompt to a decode rank."""
        self.writes.post(rank, own, destination, chunk, first, pages, last, aux)

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report the failed writes to a peer as settled."""
        self.writes.settle(peer.name, peer.epoch)

    def abandon(self, node: str, own: Incarnation) -> None:
        """Ask the transport to stop the writes of a failed room."""
        self.writes.abort(own.pair)

    def refuse(self, node: str, own: Incarnation) -> bool:
        """Reject all further bytes for a room. Returns False unless this process places the bytes
        itself (tcp).
        """
        return self._guard.refuse(own)

    def path_to(self, peer: str, epoch: int) -> Path:
        """The data path from a prefill instance, by what it has registered."""
        return self.data_path(peer, epoch).path

    def data_path(self, peer: str, epoch: int) -> DataPath:
        """The path from a prefill instance that has been looked up, with its protection and the
        reason.
        """
        plan = self.lookups.plans.get(engine_of(peer))
        is_sliced = plan is not None and is_finely_sliced(self.pool.layout, plan.sizes.tp)
        return self._guard.path(self.lookups.features.get((peer, epoch), ()), is_sliced)

    def stop_reads(self, node: str, own: Incarnation, then: Callable[[], None]) -> None:
        """Start no more reads for a room, and call ``then`` once those under way have drained."""
        self._guard.stop_reads(own, then)

    def open_generation(self, node: str, generation: int, then: Callable[[bool], None]) -> None:
        """Start another agent of the transport."""
        self._guard.open(generation, then)

    def close_generation(
        self, node: str, epoch: int, generation: int, then: Callable[[bool], None]
    ) -> None:
        """Destroy an agent of the transport."""
        self.log("fencing", generation=generation)
        self._guard.close(generation, then)

    def close(self) -> None:
        """Wait briefly for a fence in progress, and end the HTTP calls and their thread."""
        self._guard.join(1.0)
        self.lookups.caller.close()
