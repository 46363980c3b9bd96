"""Gives a rank in a real process its clock, control plane, transport and trace.

It implements ``statemachine.ranks.host.Host``, as the simulator does in virtual time. It carries
out the rank's actions and reports what it observes; the rank and its peer table decide what that
means. Five parts do the detailed work: ``codec`` (control messages), ``lookups`` (HTTP),
``first_contact`` (new peers), ``peer_watch`` (heartbeats) and ``writes`` (KV transfers).
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, Any, Final, get_args

from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.bootstrap.rows import RankInfo, Topology
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.codec import Codec, FailureReasons, wire_types
from kvpoll.runtime.hosting.device_waiter import DeviceWaiter
from kvpoll.runtime.hosting.first_contact import FirstContacts
from kvpoll.runtime.hosting.guard import DataPath, Guard
from kvpoll.runtime.hosting.liveness import Liveness
from kvpoll.runtime.hosting.lookups import Lookups, server_name
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.memory import RankMemory, open_memory
from kvpoll.runtime.hosting.outages import Outages
from kvpoll.runtime.hosting.peer_watch import PeerWatch
from kvpoll.runtime.hosting.probes import Probes
from kvpoll.runtime.hosting.release_gate import ReleaseGate
from kvpoll.runtime.hosting.tombstones import UntrackingTimers, records_of
from kvpoll.runtime.hosting.writes import Writes
from kvpoll.runtime.pools.plan import is_finely_sliced
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.own_host import has_ended
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Answered, Delivered, Lost, Marked, Requested, Sent, Stream, engine_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.ranks.host import (
    HttpDetail,
    Lengths,
    Listing,
    Path,
    PeerInstance,
    Plan,
    Reply,
    Writer,
)
from kvpoll.statemachine.ranks.messages import (
    Abort,
    Destination,
    Inquiry,
    Message,
    trace_name,
)
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines

if TYPE_CHECKING:
    from kvpoll.runtime.hosting.live_watch import LiveWatch

TICK_S: Final = 0.05
"""The invariant monitors check for overdue events at this interval."""

PLACED_S: Final = 5.0
"""A writer's bytes may still land this long after its exit.

With NIXL, bytes buffered in sockets landed 80 ms late.
"""

EXIT_GRACE_S: Final = 0.1
"""A transport's report of a closed peer takes effect after this delay, because the peer's last
messages use another socket.
"""

SHARED_FRAME_BYTES: Final = 4096
"""A message with a longer page list ends its frame, so that a burst of long prompts stays below the
frame limit.
"""

ENDED_MAX: Final = 4096

ASKS: Final = wire_types(get_args(Inquiry))
"""These messages make a decode rank a peer.

Other senders are never answered, so they are not remembered.
"""


class Host:
    """Connects one rank to the outside.

    Only the loop's thread may use it; others call ``loop.post``.

    * lengths: tokens per page and per chunk.
    * servers: engine name -> bootstrap address, for the engines that are known from the start.
    * make_rank: creates the rank, given this host.
    * token, info: the bootstrap server's bearer token, and the registration of a prefill rank.
    * fits: returns why a prefill topology cannot serve this rank, or None.
    * allowed: the addresses that a decode rank may contact; by default all.
    * moment: logs an event for operators.
    * on_command: receives the commands of a test launcher.
    * on_tick: is called each time the heartbeats are checked.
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
        memory: RankMemory,
        make_rank: Callable[[Host], Rank],
        *,
        seed: int | str = 0,
        token: str | None = None,
        info: RankInfo | None = None,
        fits: Callable[[Topology], str | None] = lambda topology: None,
        allowed: AllowedPrefills | None = None,
        moment: Callable[..., None] = lambda event, **fields: None,
        on_command: Callable[[Envelope, wire.Command], None] = lambda envelope, command: None,
        on_tick: Callable[[], None] = lambda: None,
        stream: Stream | None = None,
        watch: LiveWatch | None = None,
    ) -> None:
        self.protocol = protocol
        self.profile = profile
        self.machines = Machines(protocol, profile, None if watch is None else watch.heeds)
        self.topology = lengths
        self.plane = plane
        self.node: str = plane.node
        self.epoch = plane.epoch
        self.info = info
        self.rng = Random(f"{seed}/{self.node}/{self.epoch}")

        self.loop = loop
        self.device_waiter = DeviceWaiter(loop)
        self.after = loop.after
        self.later = loop.after  # The two differ only in the explorer.

        self.stream = stream or Stream()
        self.wants = self.stream.wants
        self.log = moment
        self.marks: dict[str, int] = {}
        self._watch = watch
        self._reasons = FailureReasons()
        self.why = self._reasons.why
        self.explain = self._reasons.explain

        self.on_command = on_command
        self._on_tick = on_tick
        self.fit_listeners: list[Callable[[OwnName, str | None], None]] = []
        self.refusals = Outages(engines_min=1)
        self._sender = ""  # The peer whose message the rank is handling.
        # The start is random, so that no other process has these numbers, even with this epoch.
        self._publications = secrets.randbits(62)
        self._exit_seen_s: dict[tuple[OwnName, int], float] = {}
        with ExitStack() as undo, loop.defects.collecting():
            self._open_transport(memory, undo)
            self.rank: Rank = make_rank(self)
            self._connect_rank(servers, token, fits, allowed or AllowedPrefills())
            undo.pop_all()

    def _open_transport(self, memory: RankMemory, undo: ExitStack) -> None:
        """Start the transport, and the parts that use it. The rank's constructor needs them."""
        opened = open_memory(
            memory,
            self.node,
            self.epoch,
            writes=self.info is not None,
            wake=lambda: self.writes.wake(),
            on_death=lambda node, epoch: self.loop.post(self._saw_close, OwnName(node), epoch),
        )
        undo.callback(opened.transport.close)
        self.transport = opened.transport
        self.pool = opened.pool
        self._engine_pool = opened.mirrored
        self._probes = Probes(
            self.loop,
            self.transport,
            opened.probe_at,
            lambda address: self.peer_watch.hang_up(address),
            wire.hello(self.profile.own_tables),
        )
        self._guard = Guard(self.loop, self.transport)
        self.write_guard = self._guard.kind
        is_only_stage = self.info is not None and self.info.pp_size == 1
        self.writes: Writes = Writes(self, self.pool, self.transport, has_all_layers=is_only_stage)
        self.capabilities = self.writes.can
        self.problem = self.writes.problem

    def _connect_rank(
        self,
        servers: dict[str, str],
        token: str | None,
        fits: Callable[[Topology], str | None],
        allowed: AllowedPrefills,
    ) -> None:
        """Create the parts that report to the rank."""
        self._received = wire_types(self.rank.MESSAGES)
        self.presumed = None
        if self._watch is not None and isinstance(self.rank, Receiver):
            self.presumed = self._watch.presumed(self.rank)
        self._liveness = Liveness(self.loop, self.rank.peers)
        if self.capabilities.agents is not None:
            self.capabilities.agents.liveness = self._liveness
        self._unanswered = FirstContacts(
            lambda peer, message: self._send(peer.name, peer, message),
            withholds_pages=self.transport.caps.one_sided,
        )
        self._gate = ReleaseGate(self.rank, self.loop)
        self.releases = self._gate.releases
        self.peer_watch: PeerWatch = PeerWatch(
            self.rank,
            self.profile,
            self.loop,
            self.releases,
            is_decode=self.info is None,
            # A lost peer's rooms can keep it watched for minutes, so the transport leaves earlier.
            on_lost=self.writes.forget,
        )
        self.plane.on_hang_up = self.peer_watch.connection_closed
        if self.info is not None:
            self.info = self._guard.registration(self.info)
        self.lookups = Lookups(
            rank=self.rank,
            profile=self.profile,
            loop=self.loop,
            layout=self.pool.layout,
            servers=servers,
            token=token,
            info=self.info,
            fits=fits,
            allowed=allowed,
            unanswered=self._unanswered,
        )
        self._codec = Codec(
            rank=self.rank,
            writes=self.writes,
            write_guard=self.write_guard,
            reasons=self._reasons,
            presumed=self.presumed,
        )

    def start(self) -> None:
        """Start registration, heartbeats and health checks."""
        self._guard.serve(self.rank)
        self._tick()
        self.lookups.start()

    def copy_to_mirror(self, pages: Pages) -> None:
        """Copy pages that the engine has filled to the transport's mirror, if there is one."""
        if self._engine_pool is not None:
            with self._engine_pool.beside_model():
                self.pool.copy(self._engine_pool, pages)

    def copy_from_mirror(self, pages: Pages) -> None:
        """Copy pages that the transport has filled to the engine's pool, if it uses a mirror."""
        if self._engine_pool is not None:
            with self._engine_pool.beside_model():
                self._engine_pool.copy(self.pool, pages)

    # -- tracing

    # The rank reads this very often, and ``attrgetter`` saves a call of a Python function.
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
            self.emit(Marked(t=self.now, node=node, mark=mark))

    # -- time

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        """Create the deadlines of a rank."""
        return UntrackingTimers(
            self,
            durations_s,
            fire=lambda own, timer: self._for_room(own.room, fire, own, timer),
            records=lambda own: records_of(self.rank, own),
        )

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """Return ``delay_s`` times a random factor between ``low`` and ``high``."""
        return delay_s * self.rng.uniform(low, high)

    # -- outgoing messages

    def send(self, node: str, to: str, message: Message) -> None:
        """Send a control message to the instance of a rank whose epoch it is addressed to."""
        peer = self.rank.peers.find(to, message.addressed.epoch)
        if peer is not None and peer in self._unanswered:
            self._unanswered.send(peer, message)
        else:
            self._send(to, peer, message)

    def _send(self, to: str, peer: PeerInstance | None, message: Message) -> None:
        is_sent = False
        if peer is not None and not self._gate.may_send(peer, message):
            return
        if peer is not None and (not peer.has_ended or peer.answers_again):
            if type(message) is Abort:
                message = self._gate.readable(peer, message)
            encoded = self._codec.encode(peer, message)
            is_long = isinstance(encoded, wire.Metadata) and len(encoded.pages) > SHARED_FRAME_BYTES
            # A message may wait to share a frame, unless a trace must record whether it was sent.
            may_wait = not (self.stream.recording or is_long)
            # On the wire a Goodbye has no incarnation, so its envelope has to name the epoch.
            epoch = peer.epoch if type(encoded) is wire.Goodbye else None
            is_sent = self.plane.send(peer.address, peer.own_name, epoch, encoded, may_wait)
            if peer.has_ended:
                self.peer_watch.hang_up_later(peer.address)
            elif not is_sent:
                self.peer_watch.unsent.add(peer)
        if self.stream.recording:
            address = None if peer is None else peer.address
            self.trace_sent(to, address, trace_name(message), message.addressed, is_sent)

    def trace_sent(
        self, to: str, address: str | None, message: str, incarnation: Incarnation, is_sent: bool
    ) -> None:
        """Trace the last message to an address, and its loss if the channel has refused it."""
        serial = 0 if address is None else self.plane.serial_of(address)
        self.emit(
            Sent(
                t=self.now,
                node=self.node,
                to=to,
                message=message,
                incarnation=incarnation,
                serial=serial,
            )
        )
        if not is_sent:
            self.emit(
                Lost(
                    t=self.now,
                    node=to,
                    sender=self.node,
                    message=message,
                    incarnation=incarnation,
                    serial=serial,
                )
            )

    # -- incoming messages

    def receive(self) -> None:
        """Handle the messages that have arrived.

        The engine's earlier calls run first. Decode may publish for a reused room as soon as
        prefill's engine has admitted it, so the message must not overtake that ``admit``.
        """
        inbox = self.plane.receive()
        has_caught_up = self.loop.call_posted()
        # If some of the engine's calls are still queued, the messages queue behind them.
        call = self.loop.contain if has_caught_up else self.loop.post
        for envelope, message in inbox:
            call(self.take, envelope, message)

    def take(self, envelope: Envelope, message: Any) -> None:
        """Handle one wire message. Any message but a plain command counts as a heartbeat."""
        if type(message) is wire.Command:
            message = self._take_command(envelope, message)
            if message is None:
                return
        kind = type(message)
        epoch = envelope.epoch
        if kind is wire.NumberedMetadata or kind is wire.AskingMetadata:
            kind = wire.Metadata
        elif kind is wire.StatusWithReceipt:
            kind = wire.Status
        elif kind is wire.NumberedAbort:
            kind = wire.Abort
        elif kind is wire.PublishedKeepAlive:
            kind = wire.KeepAlive
        elif kind is wire.Ping:
            self._take_ping(envelope)
        elif kind is wire.Pong:
            self._liveness.take_pong(envelope, message)
        elif kind is wire.Closed:
            self.writes.fenced(envelope.node, epoch, message.below)
        elif kind is wire.Missed:
            self._codec.send_in_full(envelope.node, epoch)
        elif kind in wire.DECLARED:
            kind = wire.DECLARED[kind]

        is_for_rank = kind in self._received or kind is wire.Goodbye
        is_about_peer = kind is wire.Goodbye or kind is wire.Leaving
        peers = self.rank.peers
        # One prefill engine can be known under several addresses, and each is a peer of its own.
        names = peers.names_of_instance(envelope.node, epoch)
        sender = names[-1] if names else ""
        for name in names:
            peer = peers.heard(
                name, epoch, envelope.endpoint, kind is wire.Pong or kind is wire.Metadata
            )
            if peer is not None:
                sender = name
                self.peer_watch.heard(peer)
                if kind is wire.Pong:
                    self.releases.take_pong(peer)
                if peer in self._unanswered:
                    self._unanswered.answered(peer, has_left=kind is wire.Goodbye)
            elif kind in ASKS and is_for_rank:
                peer = peers.meet(name, Listing(epoch, envelope.endpoint, own_name=envelope.node))
            if kind is wire.Missed:
                peers.restored(name)
            elif is_about_peer and is_for_rank:
                self._codec.deliver(name, envelope, message)

        if is_about_peer or not is_for_rank or not names:
            return
        if kind is wire.Metadata:
            message = self._codec.restore(envelope, message, self._report_loss)
            if message is not None and peer is not None and not self._gate.may_take(peer, message):
                return
        elif kind is wire.Switch:
            message = self._codec.restore(envelope, message, self._report_loss)
        elif len(names) > 1 or kind is wire.AbortAck:
            sender, message = self._codec.as_routed(names, sender, message)
        if message is not None:
            self._deliver(sender, envelope, kind, message)

    def _take_ping(self, envelope: Envelope) -> None:
        self.peer_watch.pinged(envelope.endpoint)
        if self._guard.closed_below:
            # The report of a fence is repeated with every heartbeat, so its loss does no harm.
            closed = wire.as_command(wire.Closed(self._guard.closed_below))
            self.plane.send(envelope.endpoint, envelope.node, envelope.epoch, closed)

    def _take_command(self, envelope: Envelope, command: wire.Command) -> wire.Hint | None:
        """Handle a command, or return the message in it that ``take`` has to handle.

        Newer messages travel inside a command, which a peer ignores if it does not know its kind.
        """
        hint: wire.Hint | None = wire.hint_in(command)
        if hint is None:
            self.on_command(envelope, command)
        elif type(hint) is wire.Probe:
            self._liveness.add_guest(envelope)
            self._probes.answer(envelope, hint)
        elif type(hint) is wire.FitQuery:
            self._answer_fit(envelope, hint)
        elif type(hint) is wire.FitAnswer:
            for listener in self.fit_listeners:
                listener(envelope.node, hint.problem)
        elif type(hint) is wire.Hello:
            self.peer_watch.note_release(envelope, hint.release)
        else:
            return hint
        return None

    def _answer_fit(self, asker: Envelope, query: wire.FitQuery) -> None:
        problem = self.writes.fit_problem(query.layout, query.transport)
        answer = wire.FitAnswer(problem and wire.shortened(problem))
        self.plane.send(asker.endpoint, asker.node, asker.epoch, wire.as_command(answer))
        self.peer_watch.pinged(asker.endpoint)

    def _deliver(self, name: str, envelope: Envelope, kind: type, message: Any) -> None:
        """Pass a message about a room to the rank."""
        if self.stream.recording:
            label = f"Status {message.outcome}" if kind is wire.Status else kind.__name__
            self.emit(
                Delivered(
                    t=self.now,
                    node=self.node,
                    sender=name,
                    message=getattr(message, "name", label),
                    incarnation=message.incarnation,
                    serial=envelope.serial,
                )
            )
        if kind is wire.Status:
            self.writes.note_outcome(name, message)
            if message.cause:
                message = self.releases.named_in(envelope, message)
        self._sender = name
        self._for_room(message.incarnation.room, self._codec.deliver, name, envelope, message)

    def _report_loss(self, envelope: Envelope) -> None:
        self.plane.send(envelope.endpoint, envelope.node, envelope.epoch, wire.Missed(1))

    def dropped(self, reason: str, detail: str) -> None:
        """Count the current message as dropped, because the rank has reached one of its limits."""
        self.plane.drop(reason, detail)
        self.refusals.failed(engine_of(self._sender), has_lasted=True)

    def _for_room(self, room: int, function: Callable[..., None], *arguments: Any) -> None:
        """Handle a message or a deadline of a room.

        If that raises, the room's requests fail, because they would wait for it in vain.
        """
        try:
            function(*arguments)
        except BaseException:
            for number, attempt in list(self.rank.entries):
                if number == room:
                    self.loop.contain(self.rank.abort, (number, attempt), "internal_error")
            raise

    # -- observing peers

    def _tick(self) -> None:
        """Send the heartbeats that are due, advance the monitors, and schedule the next tick."""
        due_s = self.now + TICK_S * self.loop.speed
        try:
            next_heartbeat_s = self.peer_watch.heartbeats.tick(self.now)
            self._on_tick()
            now_s = self.now
            if self._watch is None:
                due_s = next_heartbeat_s
            elif self.loop.has_reached(now_s):
                # After a pause, the monitors would blame the rank for timers that have yet to run.
                self._watch.advance(now_s)
        finally:
            self.after(max(0.0, due_s - self.now), self._tick)

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start to send heartbeats to a peer."""
        self.peer_watch.watch(peer)
        if self.info is None:
            self._unanswered.add(peer)

    def unwatch_peer(self, node: str, peer: PeerInstance) -> None:
        """Release the heartbeats, the channel and the transport's connection of a peer."""
        self.peer_watch.unwatch(peer)
        self._codec.forget(peer)
        if peer in self._unanswered:
            self._unanswered.remove(peer)
            # The peer table may remember it, and a made-up listing can be large.
            peer.layers = ()
            peer.features = ()
        if peer.has_ended and self.presumed is not None:
            self.presumed.peer_ended()

    def probe_peer(self, node: str, peer: PeerInstance) -> None:
        """Send one heartbeat to the address of a peer that has ended."""
        self.peer_watch.probe(peer)

    def confirm_exit(self, peer: PeerInstance, fence: bool) -> bool:
        """Return whether the peer's process has exited on this host, at least ``PLACED_S`` ago.

        With ``fence``, a decode rank first asks its one-sided transport to lock the peer out, which
        counts as an exit.
        """
        instance = (peer.own_name, peer.epoch)
        is_decode = self.info is None
        # Any server can list a successor for a healthy rank, which must not lock that rank out.
        has_fallen_silent = peer.state.misses > 0 and self.peer_watch.heartbeats.has_answered(peer)
        if fence and is_decode and has_fallen_silent and self.transport.caps.one_sided:
            is_locked_out = self.transport.fence(*instance)
            if is_locked_out:
                return True
        if instance not in self._exit_seen_s and has_ended(*instance):
            put_newest(self._exit_seen_s, instance, clock.now_s(), ENDED_MAX)
        return clock.now_s() > self._exit_seen_s.get(instance, math.inf) + PLACED_S

    def _saw_close(self, own_name: OwnName, epoch: int) -> None:
        """Take the transport's report that a peer has closed or exited."""
        for name in self.rank.peers.names_of_instance(own_name, epoch):
            self.rank.peers.closing(name, epoch)
        self.after(EXIT_GRACE_S * self.loop.speed, self._saw_end, own_name, epoch)

    def _saw_end(self, own_name: OwnName, epoch: int) -> None:
        for name in self.rank.peers.names_of_instance(own_name, epoch):
            self.rank.peers.ended(name, epoch)

    def true_epoch(self, engine: str) -> int:
        """Return an engine's newest known epoch. A merged trace may show a newer one."""
        return max((peer.epoch for peer in self.rank.peers.instances(engine)), default=0)

    # -- HTTP

    def request(
        self, node: str, engine: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        """Send an HTTP request to a prefill engine's bootstrap server, without waiting for it."""
        name = server_name(engine)
        self.emit(Requested(t=self.now, node=node, server=name, route=route, repeat=repeat))

        def answered(status: int | str, body: Any) -> None:
            self.emit(Answered(t=self.now, node=node, server=name, route=route, status=status))
            reply(status, body)

        self.lookups.request(engine, route, detail, answered)

    @property
    def last_answer(self) -> str | None:
        """Return the route and status of the latest response of a bootstrap server."""
        response = self.lookups.last_response
        return None if response is None else str(response)

    def plan(self, engine: str) -> Plan:
        """Return the topology of a prefill engine, once it has been looked up."""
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
        self.writes.settle(peer.own_name, peer.epoch)

    def abandon(self, node: str, own: Incarnation) -> None:
        """Ask the transport to stop the writes of a failed room."""
        self.writes.abort(own.pair)

    def refuse(self, node: str, own: Incarnation) -> bool:
        """Reject all further bytes for a room, and return whether that is certain to work.

        It is certain if this process places the bytes itself, as with tcp, or if the ranks that
        have yet to acknowledge were never sent the pages.
        """
        is_refused = self._guard.refuse(own)
        if self._unanswered and isinstance(self.rank, Receiver):
            is_withdrawn = self._unanswered.withdraw_room(self.rank, own)
            return is_refused or is_withdrawn
        return is_refused

    def publication_number(self, node: str, own: Incarnation) -> int:
        """Number a publication of pages."""
        self._publications += 1
        return self._publications

    def path_to(self, peer: str, epoch: int) -> Path:
        """Return the data path from a prefill instance, by what it has registered."""
        return self.data_path(peer, epoch).path

    def data_path(self, peer: str, epoch: int) -> DataPath:
        """Return the path from a prefill instance, with its protection and the reason for that."""
        plan = self.lookups.plans.get(engine_of(peer))
        is_sliced = plan is not None and is_finely_sliced(self.pool.layout, plan.sizes.tp)
        instance = self.rank.peers.find(peer, epoch)
        return self._guard.path(() if instance is None else instance.features, is_sliced)

    def stop_reads(self, node: str, own: Incarnation, then: Callable[[], None]) -> None:
        """Start no more reads for a room, and call ``then`` once those under way have settled."""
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
        self.device_waiter.close(limit_s=0.5)
        self.lookups.caller.close()
