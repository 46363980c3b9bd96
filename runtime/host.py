"""The host of a rank in a real process: clock, messages, HTTP, writes, heartbeats and trace.

It implements ``statemachine.ranks.host.Host``, as ``sim.world.World`` does in virtual time. It carries out what the
rank orders and reports what it observes; the rank and its peer table decide what that means.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from operator import attrgetter
from random import Random
from time import monotonic
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from kvpoll.runtime.bootstrap.client import Act, BootstrapClient, Caller
from kvpoll.runtime.bootstrap.client import Reply as HttpReply
from kvpoll.runtime.bootstrap.rows import Coordinate, Endpoint, RankInfo, Topology
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.heartbeat import Heartbeats
from kvpoll.runtime.control.messages import Envelope, Message, pack_pages, shortened, unpack_pages
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.guard import Guard
from kvpoll.runtime.loop import Loop
from kvpoll.runtime.memory import Memory as Memory
from kvpoll.runtime.memory import open_memory
from kvpoll.runtime.own_host import has_ended
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.probes import Probes
from kvpoll.runtime.writes import Reach, Writes
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Answered, Delivered, Lost, Marked, Pair, Requested, Sent, Stream
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import MISMATCH, probes_ranks, watches_server
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import (
    Destination,
    Lengths,
    Listing,
    PeerInstance,
    Plan,
    Problem,
    Reply,
    Writer,
    engine_of,
)
from kvpoll.statemachine.ranks.probes import QuickRetries, ServerWatch
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.sender import Sender
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines

if TYPE_CHECKING:
    from kvpoll.runtime.live_watch import PresumedWrites
    from kvpoll.spec.invariants import Watch

TICK_S: Final = 0.05
"""So often monitors look whether something is overdue."""

PLACED_S: Final = 5.0
"""NIXL placed bytes up to 80 ms after the end of the process that had sent them: they lay in sockets of this host."""

EXIT_GRACE_S: Final = 0.1
"""Between a transport's report that a peer has closed and its effect: the peer's last messages take another socket."""

LINGER_S: Final = 2.0
"""How long a channel stays open that was made for a single message to a process that has ended."""

SHARED_FRAME_BYTES: Final = 4096
"""A message with a longer page list ends its frame, so that a burst of long prompts stays below the frame limit."""

REASONS_MAX: Final = 4096

ASKS: Final = (wire.Metadata, wire.Abort, wire.KeepAlive)
"""The messages by which a decode rank becomes a peer. Anyone else is never answered, so need not be remembered."""

OWNED: Final[dict[str, Any]] = {each.__name__: each for each in (wire.KeepAlive, wire.WriteRequest, wire.WriteGrant)}
"""The hints that carry the sender's own incarnation."""

_log = logging.getLogger("kvpoll.runtime")


def rank_info(
    plane: ControlPlane,
    layout: Layout,
    sizes: Sizes,
    place: Coordinate,
    follows_room: bool,
    dp_attention: bool,
    http_port: int | None = None,
) -> RankInfo:
    """What the prefill rank at this place of its engine registers as."""
    ip, _, port = plane.endpoint.removeprefix("tcp://").rpartition(":")
    kind = "attn_dp" if dp_attention else "system_dp"
    dp: dict[str, Any] = {f"{kind}_size": sizes.dp, f"{kind}_rank": place.dp}
    return RankInfo(
        rank_ip=ip,
        rank_port=int(port),
        page_size=layout.page_tokens,
        kv_cache_dtype=layout.dtype,
        attn_tp_size=sizes.tp,
        attn_tp_rank=place.tp,
        attn_cp_size=sizes.cp,
        attn_cp_rank=place.cp,
        pp_size=sizes.pp,
        pp_rank=place.pp,
        **dp,
        load_balance_method="follow_bootstrap_room" if follows_room else "total_requests",
        process_epoch=plane.epoch,
        rank_name=plane.node,
        node=plane.node,
        layers=layout.all_layers,
        wire_version=wire.VERSION,
        features=wire.FEATURES,
        prefill_http_port=http_port,
    )


class Host:
    """The outside of one rank. All methods but ``loop.post`` belong to the loop's thread.

    make_rank: given this host, makes the rank that it runs. info: what this rank registers as, for a prefill rank.
    servers: addresses of bootstrap servers, of engines that are not named by them. fits: why a prefill engine cannot
    serve this rank, or None. moment: told of what an operator wants to know. on_command: hears whoever stages faults.
    stream, watch: who hears what happens here, and judges it. Raises BadInput without a transport.
    """

    _own_server: ServerWatch | None = None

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
        self._reasons: dict[tuple[int, int], str] = {}
        self.misfits: dict[str, str] = {}
        self._fits = fits
        self._watch = watch
        self.last_answer: str | None = None
        self.log = moment
        self.dropped = plane.drop
        timely = profile.with_values({"http_timeout_s": profile.number("http_timeout_s") / loop.speed})
        self._servers = servers
        self._server_watches: dict[str, ServerWatch] = {}
        self._plans: dict[str, Plan] = {}
        self._features: dict[tuple[str, int], tuple[str, ...]] = {}  # what each prefill instance has registered
        self._releases: dict[tuple[str, int], str] = {}  # the kvpoll release of each process that has sent Hello
        self._ended: dict[tuple[str, int], float] = {}
        self._unsent: set[PeerInstance] = set()  # to whom something was dropped; without a channel no gap tells of it
        self._heartbeats = Heartbeats(profile.number("heartbeat_interval_s"), loop.now, self._ping, self._missed)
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
            self._layout = self.pool.layout.to_bytes()
            self.writes: Writes = Writes(self, self.pool, self.transport, info is not None and info.pp_size == 1)
            self.problem = self.writes.problem
            self.rank = make_rank(self)
            self._retries = QuickRetries(self.rank, lambda peer: plane.is_refused(peer.address), self._missed)
            if isinstance(self.rank, Sender):
                self.writes.rank = self.rank
            self._caller = Caller(loop.post, lambda address: BootstrapClient(address, timely, token))
            undo.pop_all()

    def start(self) -> None:
        """Begin to speak to others: register, and probe."""
        self.plane.on_hang_up = self._connection_closed
        self._guard.serve(self.rank)
        self._tick()
        if isinstance(self.rank, Sender):
            self.rank.registrar.register("Started")
            if watches_server(self.profile):
                self._own_server = ServerWatch(self.rank, self.rank.config.engine)
                self._check_server(self._own_server)
        else:
            for engine in self._servers:
                self.watch_server(engine)

    @property
    def is_bootstrap_down(self) -> bool:
        """Has this prefill rank's bootstrap server stopped answering? Any thread."""
        return self._own_server is not None and self._own_server.is_down

    def watch_server(self, engine: str) -> None:
        """Decode has to do with this prefill engine: where ranks are not probed, its bootstrap server is."""
        if not probes_ranks(self.profile) and engine not in self._server_watches:
            self._server_watches[engine] = ServerWatch(self.rank, engine)
            self._check_server(self._server_watches[engine])

    def _check_server(self, watch: ServerWatch) -> None:
        def answered(reply: HttpReply) -> None:
            watch.answered(reply.status, reply.body if isinstance(reply.body, int) else None)

        self.after(self.profile.number("heartbeat_interval_s"), self._check_server, watch)
        self.call(watch.engine, lambda client: client.health(self.info), answered)

    def fetch(self, pages: tuple[int, ...]) -> None:
        """The engine has filled these pages, and the transport will read them."""
        if self._behind is not None:
            self.pool.copy(self._behind, pages)

    def bring(self, pages: tuple[int, ...]) -> None:
        """The transport has filled these pages, and the engine will read them."""
        if self._behind is not None:
            self._behind.copy(self.pool, pages)

    # -- telling

    now = property(attrgetter("loop.now"), doc="Seconds since the start of the trace.")

    def emit(self, event: Any) -> None:
        """Tell recorder, monitors and gauges what happened here."""
        if self._watch is not None and event.t > self._watch.due:
            self.loop.contain(self._watch.advance, event.t)
        for listener in tuple(self.stream.observers[type(event)]):
            try:
                listener(event)
            except Exception as error:  # who tells of the protocol may not break it
                self.loop.note(error)

    def mark(self, node: str, mark: str) -> None:
        """Witness something that a scenario waits for."""
        self.marks[mark] = self.marks.get(mark, 0) + 1
        if self.marks[mark] == 1:
            self.emit(Marked(self.now, node, mark))

    # -- time

    def timers(self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]) -> Timers:
        """The deadlines of a rank."""
        return Timers(self, durations_s, lambda own, timer: self._for_room(own[0], fire, own, timer))

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """``delay_s`` times a factor between two."""
        return delay_s * self.rng.uniform(low, high)

    # -- messages to others

    def send(self, node: str, to: str, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        """Send a control message to the instance of a rank whose epoch the incarnation names."""
        peer, is_sent = self.rank.peers.find(to, incarnation[2]), False
        if peer is not None and (not peer.has_ended or peer.answers_again):
            written = self._written(peer, message.partition(" ")[0], incarnation, arguments)
            is_long = isinstance(written, wire.Metadata) and len(written.pages) > SHARED_FRAME_BYTES
            may_wait = not (self.stream.recording or is_long)  # a trace says of each message whether it was sent
            is_sent = self.plane.send(peer.address, peer.own_name, None, written, may_wait)
            if peer.has_ended:
                self.after(LINGER_S, self._hang_up, peer.address)
            elif not is_sent:
                self._unsent.add(peer)
        if self.stream.recording:
            self.trace_sent(to, None if peer is None else peer.address, message, incarnation, is_sent)

    def trace_sent(self, to: str, address: str | None, message: str, incarnation: Incarnation, is_sent: bool) -> None:
        """Trace the message that was last sent to an address, and its loss if the channel refused it."""
        serial = 0 if address is None else self.plane.serial_of(address)
        self.emit(Sent(self.now, self.node, to, message, incarnation, serial))
        if not is_sent:
            self.emit(Lost(self.now, to, self.node, message, incarnation, serial))

    def _written(self, peer: PeerInstance, kind: str, incarnation: Incarnation, arguments: tuple[Any, ...]) -> Message:
        if kind == "Metadata":
            (destination,) = arguments
            pages = pack_pages(destination.pages)
            generation = (destination.generation,) if self.write_guard == "generations" else ()
            descriptor = self.transport.invite(peer.own_name, destination.incarnation, *generation)
            if destination.row is not None and not self.transport.caps.one_sided:
                # The first rank that is told of the pages fills the row; the others write to the same pages.
                allows = Published(self.pool.layout, destination.pages, destination.row)
                self.transport.accept(destination.incarnation, allows)
            row = -1 if destination.row is None else destination.row
            numbers, own = (destination.bit, destination.siblings), destination.incarnation
            form = wire.AskingMetadata if destination.asks_first else wire.Metadata
            return form(incarnation, *numbers, own, pages, row, descriptor, self._layout)
        if kind == "Status":
            index, outcome, cause = arguments
            return wire.Status(incarnation, index, outcome, cause and shortened(cause))
        if kind == "Abort":
            index, _, own, cause = arguments
            return wire.Abort(incarnation, index, own, cause and self.why(own.pair, cause))
        if kind == "AbortAck":
            return wire.AbortAck(incarnation, arguments[0])
        if kind == "KeepAlive" and arguments[2] and wire.SEES_STALLS in self._features.get((peer.name, peer.epoch), ()):
            return wire.as_command(wire.PublishedKeepAlive(incarnation, arguments[1]))
        if kind in OWNED:
            return wire.as_command(OWNED[kind](incarnation, arguments[1]))
        if kind == "KeepAliveAck":
            return wire.as_command(wire.KeepAliveAck(incarnation))
        return wire.Goodbye("closed") if kind == "Goodbye" else wire.as_command(wire.Leaving(incarnation))

    def why(self, pair: Pair, cause: str) -> str:
        """A failure cause, followed by the reason that was given for it."""
        reason = self._reasons.get(pair)
        return shortened(cause if reason is None else f"{cause}: {reason}")

    def explain(self, own: Incarnation, reason: str) -> None:
        """Keep the first reason that is given for a room's failure; "" forgets it, as does a full table."""
        if not reason:
            self._reasons.pop(own[:2], None)
        elif own.pair not in self._reasons:
            put_newest(self._reasons, own.pair, reason, REASONS_MAX)

    def _cause_in(self, own: Incarnation, told: str | None) -> str | None:
        """The cause that a peer names. The reason behind its colon is kept for people."""
        cause, _, reason = (told or "").partition(": ")
        if reason:
            self.explain(own, reason)
        return cause or None

    # -- messages from others

    def receive(self) -> None:
        """Take what the control plane has, and hand it to the rank. What the engine had asked for before a peer sent a
        message is done first: decode publishes for a room number that comes back as soon as prefill was asked for it.
        """
        inbox = self.plane.receive()
        self.loop.call_posted()
        for envelope, message in inbox:
            self.loop.contain(self.take, envelope, message)

    def take(self, envelope: Envelope, message: Any) -> None:
        """Handle one message. Any message is a sign of life, under each name by which its sender is known."""
        if type(message) is wire.Command:
            hint = wire.hint_in(message)
            if hint is None:
                self.on_command(envelope, message)
                return
            if type(hint) is wire.Probe:
                self._probes.answer(envelope, hint)
                return
            if type(hint) is wire.Hello:
                put_newest(self._releases, (envelope.node, envelope.epoch), hint.release, REASONS_MAX)
                return
            message = hint
        kind, peers, epoch = type(message), self.rank.peers, envelope.epoch
        if kind is wire.AskingMetadata:
            kind = wire.Metadata
        elif kind is wire.PublishedKeepAlive:
            kind = wire.KeepAlive
        elif kind is wire.Ping and self._guard.closed_below:  # repeated with every heartbeat, so a loss does no harm
            closed = wire.as_command(wire.Closed(self._guard.closed_below))
            self.plane.send(envelope.endpoint, envelope.node, epoch, closed)
        elif kind is wire.Closed:
            self.writes.fenced(envelope.node, epoch, message.below)
        names = peers.names_of(envelope.node)
        for name in names:
            peer = peers.heard(name, epoch, envelope.endpoint, kind is wire.Pong or kind is wire.Metadata)
            if peer is not None:
                self._heartbeats.heard(peer)
            elif kind in ASKS and kind.__name__ in self.rank.MESSAGES:
                peers.meet(name, Listing(epoch, envelope.endpoint))
            if kind is wire.Missed:
                peers.restored(name)
            elif kind is wire.Goodbye or (kind is wire.Leaving and "Leaving" in self.rank.MESSAGES):
                self.rank.receive(kind.__name__, Incarnation(0, 0, self.epoch), name, epoch)
        if kind is not wire.Goodbye and kind is not wire.Leaving and kind.__name__ in self.rank.MESSAGES:
            self._for_room(message.incarnation[0], self._hand, names[-1], envelope, kind.__name__, message)

    def _for_room(self, room: int, function: Callable[..., None], *arguments: Any) -> None:
        """Handle a message or a deadline. If that raises, fail the room's requests, which would wait for it in vain."""
        try:
            function(*arguments)
        except BaseException:
            for pair in [pair for pair in self.rank.entries if pair[0] == room]:
                self.loop.contain(self.rank.abort, pair, "internal_error")
            raise

    def _hand(self, node: str, envelope: Envelope, kind: str, message: Any) -> None:
        """Pass a message about a room to the rank."""
        incarnation = message.incarnation
        if self.stream.recording:
            name = f"{kind} {message.outcome}" if kind == "Status" else kind
            self.emit(Delivered(self.now, self.node, node, name, incarnation, envelope.serial))
        if kind == "Metadata":
            # More pages than this rank has cannot be sent; one more is enough to see that.
            groups = self.writes.groups_in(message.layout)
            pages = unpack_pages(message.pages[: 4 * (self.writes.most_pages(groups) + 1)])
            memory = Reach(message.descriptor, message.layout, envelope.epoch)
            is_listed = type(pages) is tuple or groups or self.rank.config.groups
            nbytes = (40 if is_listed else 4) * len(pages) + len(message.descriptor) + len(message.layout)
            place = (message.index, pages, None if message.row < 0 else message.row, message.required)
            asks = type(message) is wire.AskingMetadata
            destination = Destination(node, _of(message, envelope), *place, memory, nbytes, 0, asks, groups)
            self.rank.receive(kind, incarnation, destination)
        elif kind == "Status":
            if self.presumed is not None and message.outcome == "Success":
                self.presumed.quiet(incarnation, message.index)
            cause = message.cause and self._cause_in(incarnation, message.cause)
            self.rank.receive(kind, incarnation, message.index, message.outcome, cause)
        elif kind == "Abort":
            cause, _, reason = message.cause.partition(": ") if message.cause else (None, "", "")
            self.rank.receive(kind, incarnation, message.index, node, _of(message, envelope), cause, reason)
        elif kind == "AbortAck":
            if self.presumed is not None:
                self.presumed.quiet(incarnation, message.index, envelope.epoch)
            self.rank.receive(kind, incarnation, message.index, envelope.epoch)
        elif kind == "KeepAlive":
            self.rank.receive(kind, incarnation, node, _of(message, envelope), type(message) is not wire.KeepAlive)
        elif kind in OWNED:
            self.rank.receive(kind, incarnation, node, _of(message, envelope))
        else:
            self.rank.receive(kind, incarnation)

    # -- observing peers

    def _tick(self) -> None:
        due = self.now + TICK_S * self.loop.speed
        try:
            wanted = self._heartbeats.tick(self.now)
            if self._watch is None:
                due = wanted
            else:
                self._watch.advance(self.now)
        finally:
            self.after(max(0.0, due - self.now), self._tick)

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start to send heartbeats to a peer, and report this rank's release to it."""
        self._heartbeats.watch(peer)
        if peer.problem is None:
            self.plane.send(peer.address, peer.own_name, None, wire.HELLO)

    def peer_releases(self) -> dict[str, str | None]:
        """The kvpoll release of each watched peer, or None if it has reported none. Any thread."""
        peers = [peer for instances in list(self.rank.peers.watched.values()) for peer in list(instances.values())]
        return {peer.name: self._releases.get((peer.own_name, peer.epoch)) for peer in peers}

    def unwatch_peer(self, node: str, peer: PeerInstance) -> None:
        """Release what a peer costs."""
        self._heartbeats.unwatch(peer)
        self._unsent.discard(peer)
        self._hang_up(peer.address)
        if peer.has_ended and self.presumed is not None:
            self.presumed.peer_ended()
        self.writes.forget(peer.name, peer.epoch)

    def _hang_up(self, address: str) -> None:
        if all(peer.address != address for peer in self.rank.peers.instances()):
            self.plane.retire(address)

    def probe_peer(self, node: str, peer: PeerInstance) -> None:
        """Send one heartbeat to the address of a peer that has ended."""
        self.plane.send(peer.address, peer.own_name, None, wire.Ping(0))
        self.after(LINGER_S, self._hang_up, peer.address)

    def _ping(self, peer: PeerInstance, serial: int) -> None:
        """The probe names no epoch, so that a successor at the same address answers with its own."""
        if self.plane.send(peer.address, peer.own_name, None, wire.Ping(serial)) and peer in self._unsent:
            self._unsent.remove(peer)
            self.rank.peers.restored(peer.name)

    def _connection_closed(self, address: str) -> None:
        """A peer has closed its connection. If it lives, its answer to a probe reveals what was lost with it."""
        for peer in self.rank.peers.instances():
            if peer.address == address:
                self._ping(peer, 0)
                if self._retries.closed(peer):
                    self.plane.is_refused(address)  # starts to observe the channel
                    self.plane.wake()  # the loop chose how long to sleep before this timer existed

    def _missed(self, peer: PeerInstance) -> None:
        """Report a missed heartbeat."""
        is_refused = self.plane.is_refused(peer.address)
        if self.info is None and not self._heartbeats.has_answered(peer):
            self._explain_silence(peer)
        self.rank.missed(peer, is_refused)

    def _explain_silence(self, peer: PeerInstance) -> None:
        """A prefill rank has never answered, which points to the configuration."""
        if self.plane.is_rejected(peer.address):
            told = f"{peer.name} rejects this rank's secret; give both sides the same one"
            self.rank.refuse_peer(peer, Problem(told, "wrong_secret"))
        elif peer.state.misses + 1 == self.profile.number("heartbeat_max_silent"):
            told = "%s: %s has never answered; run `kvpoll doctor --peer %s` on this host"
            _log.warning(told, self.node, peer.name, engine_of(peer.name))

    def has_exited(self, peer: PeerInstance, fence: bool) -> bool:
        """Has the peer's process ended on this host, long enough ago for its bytes to have landed? Or, where the writer
        itself places the bytes, has the transport locked it out?
        """
        life = peer.own_name, peer.epoch
        if fence and self.info is None and self.transport.caps.one_sided and self.transport.fence(*life):
            return True
        if life not in self._ended and has_ended(*life):
            put_newest(self._ended, life, monotonic(), REASONS_MAX)
        return monotonic() > self._ended.get(life, math.inf) + PLACED_S

    def _saw_close(self, own_name: str, epoch: int) -> None:
        for name in self.rank.peers.names_of(own_name):
            self.rank.peers.closing(name, epoch)
        self.after(EXIT_GRACE_S * self.loop.speed, self.saw_end, own_name, epoch)

    def saw_end(self, name: str, epoch: int) -> None:
        """The transport, or whoever runs the processes, has seen an instance of a rank or of an engine end."""
        for each in self.rank.peers.names_of(name):
            self.rank.peers.ended(each, epoch)

    def true_epoch(self, engine: str) -> int:
        """The best this process knows; whoever merges the traces of all processes knows better."""
        return max((peer.epoch for peer in self.rank.peers.instances(engine)), default=0)

    # -- HTTP

    def request(self, node: str, engine: str, route: str, detail: Any, repeat: int, reply: Reply) -> None:
        """Send an HTTP request to the bootstrap server of a prefill engine; a thread waits for the answer."""
        name = server_name(engine)
        self.emit(Requested(self.now, node, name, route, repeat))

        def answered(status: int | str, body: Any) -> None:
            self.emit(Answered(self.now, node, name, route, status))
            reply(status, body)

        heard = partial(self._answered, engine, route, detail, answered)
        if not self.call(engine, partial(self._act, route, detail), heard):
            self.loop.soon(answered, "timeout", None)

    def call(self, engine: str, act: Act, then: Callable[[HttpReply], None]) -> bool:
        """Have a thread call the bootstrap server of an engine. False when too many calls wait for it."""
        return self._caller.submit(self._servers.get(engine, engine), act, then)

    def _act(self, route: str, detail: Any, client: BootstrapClient) -> Awaitable[HttpReply]:
        """Runs in the thread of the caller."""
        if route == "PUT /route":
            assert self.info is not None
            return client.register(self.info)
        if route == "DELETE /route":
            assert self.info is not None
            return client.unregister(self.info.coordinate, self.info.process_epoch)
        if route == "GET /route":
            return client.topology() if detail is None else client.endpoint(*coordinate(detail))
        if route == "POST /register_dp_rank":
            return client.register_dp_rank(*detail)
        keys, (engine, dp, epoch) = detail
        is_alone = self.rank.config.sizes[1:] == (1, 1, 1)  # the ranks of a group share only their epoch, not a name
        return client.query_dp_ranks(keys, (epoch + dp) ^ (crc32(engine.encode()) if is_alone else 0))

    def _answered(self, engine: str, route: str, detail: Any, answered: Reply, reply: HttpReply) -> None:
        status: int | str = reply.status
        body = reply.body
        self.last_answer = f"{route} {status}" + (f": {body}" if isinstance(body, str) else "")
        if status == 200 and isinstance(body, Topology):
            self._plans[engine] = plan_of(body, all(group.kind == "mla" for _, group in self.pool.layout.groups))
            problem = self._fits(body)
            if problem is not None:
                _log.error("%s: prefill engine %s cannot be used: %s", self.node, engine, problem)
                put_newest(self.misfits, engine, problem, REASONS_MAX)
                status = MISMATCH
        elif status == 200 and route == "GET /route":
            put_newest(self._features, (detail, body.process_epoch or 0), tuple(body.features or ()), REASONS_MAX)
            body = {detail: listing_of(body)}
        elif route == "GET /route":
            told = f"GET {engine}/route: {status}; is this the address of prefill's bootstrap server?"
            put_newest(self.misfits, engine, told, REASONS_MAX)
        answered(status, body)

    def plan(self, engine: str) -> Plan:
        """A prefill engine whose topology has been learned."""
        return self._plans[engine]

    # -- writes

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: tuple[int, ...],
        last: bool,
        aux: Any = None,
    ) -> None:
        """Write pages of a prompt to decode's."""
        self.writes.post(rank, own, destination, chunk, first, pages, last, aux)

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report the failed writes to a peer as settled."""
        self.writes.settle(peer.name, peer.epoch)

    def abandon(self, own: Incarnation) -> None:
        """Ask for the end of a failed room's writes."""
        self.writes.abort(own.pair)

    def refuse(self, node: str, own: Incarnation) -> bool:
        """Place no byte any more that comes for a room, where this process itself places what comes (tcp)."""
        return not self.transport.caps.one_sided and self.transport.revoke(own)

    def can_ask(self, peer: str, epoch: int) -> bool:
        """Has this instance registered the feature?"""
        return wire.ASKS in self._features.get((peer, epoch), ())

    def open_generation(self, node: str, generation: int, then: Callable[[bool], None]) -> None:
        """Start another agent of the transport."""
        self._guard.open(generation, then)

    def close_generation(self, node: str, epoch: int, generation: int, then: Callable[[bool], None]) -> None:
        """Destroy an agent of the transport."""
        self.log("fencing", generation=generation)
        self._guard.close(generation, then)

    def close(self) -> None:
        """End all HTTP calls, and their thread."""
        self._guard.join(1.0)
        self._caller.close()


def _of(message: wire.Metadata | wire.Abort | wire.KeepAlive, envelope: Envelope) -> Incarnation:
    """The sender's own incarnation in a message. Its epoch is the envelope's, by which the sender is known."""
    return message.owner if message.owner[2] == envelope.epoch else message.owner._replace(epoch=envelope.epoch)


def listing_of(listed: Endpoint) -> Listing:
    """A bootstrap server's answer about one rank, as the peer table takes it."""
    address = f"tcp://{listed.rank_ip}:{listed.rank_port}"
    problem = wire.version_problem(str(listed.rank_name), listed.wire_version)
    unusable = None if problem is None else Problem(problem, "wrong_version")
    return Listing(listed.process_epoch or 0, address, listed.rank_name, listed.layers or (), unusable)


def server_name(engine: str) -> str:
    """The bootstrap server of an engine, as traces name it: ``B0`` of ``P0``."""
    return "B" + engine[1:] if engine[:1] == "P" and engine[1:].isdigit() else f"B:{engine}"


def coordinate(node: str) -> Coordinate:
    """Which rank of its engine a node is, from its name."""
    given = {part[:2]: int(part[2:]) for part in node.split("/")[1:]}
    return Coordinate(*(given.get(label, 0) for label in ("dp", "cp", "tp", "pp")))


def plan_of(topology: Topology, mla: bool) -> Plan:
    """What decode computes its mapping from. Whether the model uses MLA it knows itself; no server says so."""
    sizes = Sizes(topology.dp_size, topology.pp_size, topology.attn_tp_size, topology.attn_cp_size)
    return Plan(sizes, topology.follow_bootstrap_room, mla)
