"""The outside of a rank in a real process: clock, messages, HTTP, writes, failure detection, trace.

The real sibling of ``sim.world.World``; both are what ``statemachine.ranks.host.Host`` describes. It carries out what
a rank orders and hands it what happened. It decides nothing of the protocol.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from functools import partial
from random import Random
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from kvpoll.runtime.bootstrap.client import Act, BootstrapClient, Caller
from kvpoll.runtime.bootstrap.client import Reply as HttpReply
from kvpoll.runtime.bootstrap.rows import Coordinate, Endpoint, RankInfo, Topology
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.heartbeat import Heartbeats
from kvpoll.runtime.control.messages import Envelope, Message, pack_pages, shortened, unpack_pages
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.loop import Loop
from kvpoll.runtime.own_host import has_ended
from kvpoll.runtime.pools.aux_row import RowOwners
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.plan import Published
from kvpoll.runtime.pools.pool import KVPool, zeros
from kvpoll.runtime.server_watch import ServerWatch
from kvpoll.runtime.transports import allocate, make
from kvpoll.runtime.transports.interface import Transport, TransportError
from kvpoll.runtime.writes import Reach, Writes
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Answered, Delivered, Lost, Marked, Requested, Sent, Stream
from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine.decisions import MISMATCH, probes_ranks, watches_server
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import Destination, Lengths, Plan, Reply, Request, engine_of
from kvpoll.statemachine.ranks.rank import Timers
from kvpoll.statemachine.roles import Machines

if TYPE_CHECKING:
    from kvpoll.spec.invariants import Watch

TICK_S: Final = 0.05
"""So often monitors look whether something is overdue."""

PLACED_S: Final = 5.0
"""NIXL placed bytes up to 80 ms after the end of the process that had sent them: they lay in sockets of this host."""

REASONS_MAX: Final = 4096

OF_NO_ROOM: Final = (wire.Ping, wire.Pong, wire.Missed, wire.Goodbye)
"""What concerns a peer under each of its names."""

ASKS: Final = (wire.Metadata, wire.Abort)
"""Who has not said one of these, and was not looked for, is never answered and need not be remembered."""

K = TypeVar("K")
V = TypeVar("V")
_log = logging.getLogger("kvpoll.runtime")


class Address(NamedTuple):
    """Where a node listens, and in which life."""

    endpoint: str
    epoch: int


class Memory(NamedTuple):
    """A rank's pages: how they lie, which transport moves them and its options, and the engine's own pool if it has
    one.
    """

    layout: Layout
    transport: str | type
    options: Mapping[str, Any]
    pool: KVPool | None = None


def rank_info(
    plane: ControlPlane, layout: Layout, sizes: Sizes, place: Coordinate, follows_room: bool, dp_attention: bool
) -> RankInfo:
    """What the prefill rank at this place of its engine registers as."""
    ip, _, port = plane.endpoint.removeprefix("tcp://").rpartition(":")
    kind = "attn_dp" if dp_attention else "system_dp"
    dp: dict[str, Any] = {f"{kind}_size": sizes.dp, f"{kind}_rank": place.dp}
    return RankInfo(
        rank_ip=ip, rank_port=int(port), page_size=layout.page_tokens, kv_cache_dtype=layout.dtype,
        attn_tp_size=sizes.tp, attn_tp_rank=place.tp, attn_cp_size=sizes.cp, attn_cp_rank=place.cp,
        pp_size=sizes.pp, pp_rank=place.pp, **dp,
        load_balance_method="follow_bootstrap_room" if follows_room else "total_requests",
        process_epoch=plane.epoch, rank_name=plane.node, node=plane.node,
    )  # fmt: skip


class Host:
    """The outside of one rank. All methods but ``loop.post`` belong to the loop's thread.

    make_rank: given this host, makes the rank that it runs. info: what this rank registers as, for a prefill rank.
    servers: addresses of bootstrap servers, of engines that are not named by them. fits: why a prefill engine cannot
    serve this rank, or None. moment: told of what an operator wants to know. on_command: hears whoever stages faults.
    stream, watch: who hears what happens here, and judges it. Raises BadInput without a transport.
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
        make_rank: Callable[[Host], Any],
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
        self.directory: dict[str, Address] = {}
        self.on_command = on_command
        self._reasons: dict[tuple[int, int], str] = {}
        self.misfits: dict[str, str] = {}
        self._fits = fits
        self._watch = watch
        self.last_answer: str | None = None
        self.moment = moment
        timely = profile.with_values({"http_timeout_s": profile.number("http_timeout_s") / loop.speed})
        self._servers = servers
        self._server_watches: dict[str, ServerWatch] = {}
        self._plans: dict[str, Plan] = {}
        self._alive_since: dict[str, int] = {}
        self._known_as: dict[str, tuple[str, ...]] = {}
        self._calls_itself: dict[str, str] = {}
        self._ended: dict[tuple[str, int], float] = {}
        self._unsent: set[str] = set()  # to whom something was dropped; without a channel no gap tells of it
        self._behind: KVPool | None = None
        self._heartbeats = Heartbeats(
            self.machines, profile, loop.now, self._ping, self._suspected, self.declare_dead, self._restored
        )
        self.watch = self._heartbeats.watch
        with ExitStack() as undo:
            self.transport, self.pool = self._open(memory, undo)
            self._layout = self.pool.layout.to_bytes()
            self.writes = Writes(self, self.pool, self.transport)
            self.problem = self.writes.problem
            self.rank = make_rank(self)
            if info is None:
                self.rank.row_owners = RowOwners(self.pool, self.rank)  # looks into the memory itself
            self._caller = Caller(loop.post, lambda address: BootstrapClient(address, timely, token))
            undo.pop_all()

    def _open(self, memory: Memory, undo: ExitStack) -> tuple[Transport, KVPool]:
        """The transport, and the pool in memory that it can share."""
        name, layout = memory.transport, memory.layout
        try:
            transport = make(
                name, self.node, self.epoch, lambda: self.writes.wake(),
                lambda node, epoch: self.loop.post(self.saw_end, node, epoch), **memory.options,
            )  # fmt: skip
            undo.callback(transport.close)
            pool = memory.pool or KVPool.on_host(layout, allocate(name, layout.total_bytes))
            is_written_to = self.info is None and hasattr(transport, "allocate")  # by others, who map it
            is_hidden = is_written_to and any(region.file is None for region in pool.regions())
            if pool.kind not in transport.caps.memory or is_hidden:
                self._behind, nbytes = pool, sum(region.nbytes for region in pool.regions())
                pool = KVPool(pool.layout, [allocate(name, nbytes) or zeros(nbytes)])
                told = "%s: %s does not reach this %s memory: KV goes through a copy of it on the host, %d MiB"
                _log.warning(told, self.node, name, self._behind.kind, nbytes >> 20)
            transport.register(pool.regions())
        except (TransportError, OSError) as error:
            raise BadInput(f"{name}: {error}") from None
        return transport, pool

    def start(self) -> None:
        """Begin to speak to others: register, and probe."""
        self._tick()
        if self.info is None:
            for engine in self._servers:
                self.watch_server(engine)
        else:
            self.rank.register("Started")
            if watches_server(self.profile):
                ServerWatch(self, self.rank.engine.name, self.rank.forgotten)

    def watch_server(self, engine: str) -> None:
        """Decode has to do with this prefill engine: where ranks are not probed, its bootstrap server is."""
        if not probes_ranks(self.profile) and engine not in self._server_watches:
            self._server_watches[engine] = ServerWatch(self, engine, suspect=partial(self.rank.suspect, engine))

    def fetch(self, pages: tuple[int, ...]) -> None:
        """The engine has filled these pages, and the transport will read them."""
        if self._behind is not None:
            self.pool.copy(self._behind, pages)

    def bring(self, pages: tuple[int, ...]) -> None:
        """The transport has filled these pages, and the engine will read them."""
        if self._behind is not None:
            self._behind.copy(self.pool, pages)

    # -- telling

    @property
    def now(self) -> float:
        """Seconds since the start of the trace."""
        return self.loop.now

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
        return Timers(self, durations_s, fire)

    def jitter(self, rank: Any, delay_s: float, low: float, high: float) -> float:
        """``delay_s`` times a factor between two."""
        return delay_s * self.rng.uniform(low, high)

    # -- messages to others

    def send(self, node: str, to: str, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        """Send a control message to another rank."""
        self.tell(to, self._written(to, message.partition(" ")[0], incarnation, arguments), message, incarnation)

    def _written(self, to: str, kind: str, incarnation: Incarnation, arguments: tuple[Any, ...]) -> Message:
        if kind == "Metadata":
            (destination,) = arguments
            pages = pack_pages(destination.pages)
            descriptor = self.transport.invite(self._calls_itself.get(to, to), destination.incarnation)
            if destination.row is not None and not self.transport.caps.one_sided:
                # The first rank that is told of the pages fills the row; the others write to the same pages.
                allows = Published(self.pool.layout, destination.pages, destination.row)
                self.transport.accept(destination.incarnation, allows)
            row = -1 if destination.row is None else destination.row
            numbers, own = (destination.bit, destination.siblings), destination.incarnation
            return wire.Metadata(incarnation, *numbers, own, pages, row, descriptor, self._layout)
        if kind == "Abort":
            index, _, own, cause = arguments
            return wire.Abort(incarnation, index, own, self._explained(own.pair, cause))
        if kind == "Status":
            index, outcome, cause = arguments
            return wire.Status(incarnation, index, outcome, self._explained(incarnation.pair, cause))
        return wire.AbortAck(incarnation, arguments[0])

    def why(self, room: Room) -> str | None:
        """Why a room failed: its first cause, and what was said of it; None where it has none."""
        return self._explained(room.incarnation.pair, room.local.cause)

    def _explained(self, pair: tuple[int, int], cause: str | None) -> str | None:
        reason = self._reasons.get(pair)
        return None if cause is None else shortened(cause if reason is None else f"{cause}: {reason}")

    def _heard(self, pair: tuple[int, int], told: str | None) -> str | None:
        """The cause that a peer names, without what it says of it, which is kept for people."""
        cause, _, reason = (told or "").partition(": ")
        if reason:
            self.note(pair, reason)
        return cause or None

    def note(self, pair: tuple[int, int], reason: str) -> None:
        """Keep the first thing that was said of a room; the oldest are forgotten when there are many."""
        if pair not in self._reasons:
            _keep(self._reasons, pair, reason)

    def tell(self, to: str, message: Message, name: str, incarnation: Incarnation) -> bool:
        """Hand a message to a node's channel. False when its address is unknown or the channel refuses it."""
        address = self.directory.get(to)
        own_name = self._calls_itself.get(to, to)
        may_wait = not self.stream.recording  # a trace says of each message whether it was sent
        heard = address is not None and self.plane.send(address.endpoint, own_name, None, message, may_wait)
        if address is not None and not heard:
            self._unsent.add(to)
        if self.stream.recording:
            serial = self.plane.serial_of(address.endpoint) if address is not None else 0
            self.emit(Sent(self.now, self.node, to, name, incarnation, serial))
            if not heard:
                self.emit(Lost(self.now, to, self.node, name, incarnation, serial))
        return heard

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
        """One message has arrived."""
        names = self._known_as.get(envelope.node, (envelope.node,))
        for node in names:
            known = self.directory.get(node)
            is_news = isinstance(message, ASKS) if known is None else envelope.epoch >= known.epoch
            if is_news and known != (envelope.endpoint, envelope.epoch):
                self._moved(node, Address(envelope.endpoint, envelope.epoch))
            self._heartbeats.heard(node, envelope.epoch)
            if node == names[-1] or isinstance(message, OF_NO_ROOM):  # what is said of a room is heard once
                self._dispatch(envelope if node == envelope.node else replace(envelope, node=node), message)

    def _moved(self, node: str, address: Address) -> None:
        """A node listens here now. Nobody listens any more where its former life did: that channel is closed at once,
        and does not wait for the day on which idle ones are.
        """
        known = self.directory.get(node)
        if known is not None and known.endpoint != address.endpoint and known.epoch < address.epoch:
            self.plane.retire(known.endpoint)
        self.directory[node] = address

    def _dispatch(self, envelope: Envelope, message: Any) -> None:
        if isinstance(message, wire.Command):
            self.on_command(envelope, message)
        elif isinstance(message, wire.Missed):
            self._restored(envelope.node)
        elif isinstance(message, wire.Goodbye):  # it had drained, and nothing more will come of it
            self.moment("peer_left", peer=envelope.node)
            self._over(envelope.node, envelope.epoch)
        else:
            self._hand(envelope, message)

    def _hand(self, envelope: Envelope, message: Any) -> None:
        """A message about a room. Any other, and one of a side that this rank is not, is dropped."""
        kind = type(message).__name__
        if kind not in self.rank.MESSAGES:
            return
        incarnation = message.incarnation
        if self.stream.recording:
            name = f"{kind} {message.outcome}" if kind == "Status" else kind
            self.emit(Delivered(self.now, self.node, envelope.node, name, incarnation, envelope.serial))
        if kind == "Metadata":
            self.watch(envelope.node, envelope.epoch)
            # More than all pages that there are here nobody can send: one more is enough to see that.
            pages = unpack_pages(message.pages[: 4 * (self.pool.layout.page_count + 1)])
            memory = Reach(message.descriptor, message.layout, envelope.epoch)
            row = None if message.row < 0 else message.row
            destination = Destination(envelope.node, message.owner, message.index, pages, row, message.required, memory)
            self.rank.receive(kind, incarnation, destination)
        elif kind == "Abort":
            self.watch(envelope.node, envelope.epoch)
            cause = self._heard(incarnation.pair, message.cause)
            self.rank.receive(kind, incarnation, message.index, envelope.node, message.owner, cause)
        elif kind == "Status":
            cause = self._heard(incarnation.pair, message.cause)
            self.rank.receive(kind, incarnation, message.index, message.outcome, cause)
        else:
            self.rank.receive(kind, incarnation, message.index, envelope.epoch)

    # -- who is alive

    def _tick(self) -> None:
        due = self.now + TICK_S * self.loop.speed
        try:
            wanted = self._heartbeats.tick(self.now)
            for life in self.writes.owners():  # nobody probes one that has a successor
                if self._is_gone(*life):
                    self.writes.end(*life)
            if self._watch is None:
                due = wanted
            else:
                self._watch.advance(self.now)
        finally:
            self.after(max(0.0, due - self.now), self._tick)

    def _ping(self, node: str, serial: int) -> None:
        state = self._heartbeats.state_of(node)
        if state is not None and state.state != "Alive":
            if state.epoch is not None and self._is_gone(node, state.epoch):
                self._over(node, state.epoch)
            elif state.state == "Lost" and not self.rank.concerns(node):
                self.forget(node)
            elif state.state == "Lost" and engine_of(node) in self._plans:
                self.call(engine_of(node), partial(self._act, "GET /route", node), partial(self._listed, node))
        address, own_name = self.directory.get(node), self._calls_itself.get(node, node)
        is_sent = address is not None and self.plane.send(address.endpoint, own_name, None, wire.Ping(serial))
        if is_sent and node in self._unsent:
            self._unsent.remove(node)
            self._restored(node)

    def _listed(self, node: str, reply: HttpReply) -> None:
        """What its server says of a lost prefill rank. Probes go to its successor, who may listen elsewhere."""
        known = self.directory.get(node)
        if reply.status == 200 and known is not None and (reply.body.process_epoch or 0) > known.epoch:
            self._found(node, reply.body)

    def forget(self, node: str) -> None:
        """A peer has left, or is silent and no room waits for it: what it costs comes back. If it speaks again, it is
        met anew.
        """
        self._heartbeats.unwatch(node)
        self._unsent.discard(node)
        address = self.directory.pop(node, None)
        if address is not None and all(other.endpoint != address.endpoint for other in self.directory.values()):
            self.plane.retire(address.endpoint)
        self.writes.forget(node)

    def _suspected(self, node: str) -> None:
        self.mark(self.node, "peer_suspected")
        self.moment("peer_suspected", peer=node)
        state, newest = self._heartbeats.state_of(node), self.true_epoch(engine_of(node))
        if state is not None and state.epoch is not None and state.epoch < newest:
            self.declare_dead(node, newest)  # the engine has restarted: requests at its new instance must not fail
        else:
            self.rank.suspect(engine_of(node))

    def has_ended(self, node: str, epoch: int) -> bool:
        """Is it proven that this life of a peer writes here no more? Else ``saw_end`` will tell, where it can."""
        return self.transport.fence(self._calls_itself.get(node, node), epoch) or self._is_gone(node, epoch)

    def _is_gone(self, node: str, epoch: int) -> bool:
        """Has its process ended on this host, and was there time to place what it had sent?"""
        life = self._calls_itself.get(node, node), epoch
        if life not in self._ended and has_ended(*life):
            _keep(self._ended, life, monotonic())
        return monotonic() > self._ended.get(life, math.inf) + PLACED_S

    def declare_dead(self, node: str, alive_since: int, ended: int | None = None) -> None:
        """Lives of this node before ``alive_since`` serve nobody any more; ``ended`` is proven to be over."""
        self.mark(self.node, "peer_died")
        if alive_since > self._alive_since.get(engine_of(node), 0):
            self.moment("peer_died", peer=node, before_epoch=alive_since)
        _keep(self._alive_since, engine_of(node), max(alive_since, self._alive_since.get(engine_of(node), 0)))
        self.rank.declare_dead(node, alive_since, ended)

    def saw_end(self, node: str, epoch: int) -> None:
        """The operating system says that this life of a peer process is over (the transport's ``on_death``)."""
        for name in self._known_as.get(node, (node,)):
            self._over(name, epoch)

    def part(self, node: str) -> None:
        """Tell a peer that nothing more will come of this life, and that nothing of it is under way."""
        self.tell(node, wire.Goodbye("closed"), "Goodbye", NOBODY)

    def _over(self, node: str, epoch: int) -> None:
        """This life of a peer is proven to be over, and what it cost comes back."""
        self.declare_dead(node, epoch + 1, epoch)
        self.writes.end(node, epoch)
        known = self.directory.get(node)
        if known is None or known.epoch <= epoch:  # else its successor is known, and stays
            self.forget(node)

    def _restored(self, node: str) -> None:
        self.mark(self.node, "link_restored")
        self.moment("link_restored", peer=node)
        self.rank.restored(engine_of(node))

    def believed_epoch(self, rank: Any, engine: str) -> int | None:
        """Process epoch of an engine as this rank's failure detector last saw it, or the next one after a proven end:
        the bootstrap server may list the dead one for as long as its successor takes to register.
        """
        epochs = [
            state.usable_from
            for node in self.directory
            if engine_of(node) == engine and (state := self._heartbeats.state_of(node)) is not None
        ]
        return max((epoch for epoch in (*epochs, self._alive_since.get(engine)) if epoch is not None), default=None)

    def true_epoch(self, engine: str) -> int:
        """The best this process knows; whoever merges the traces of all processes knows better."""
        return max((a.epoch for node, a in self.directory.items() if engine_of(node) == engine), default=0)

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
        return client.query_dp_ranks(detail, self.epoch)

    def _answered(self, engine: str, route: str, detail: Any, answered: Reply, reply: HttpReply) -> None:
        status: int | str = reply.status
        body = reply.body
        self.last_answer = f"{route} {status}" + (f": {body}" if isinstance(body, str) else "")
        if status == 200 and isinstance(body, Topology):
            self._plans[engine] = plan_of(body, all(group.kind == "mla" for _, group in self.pool.layout.groups))
            problem = self._fits(body)
            if problem is not None:
                _log.error("%s: prefill engine %s cannot be used: %s", self.node, engine, problem)
                _keep(self.misfits, engine, problem)
                status = MISMATCH
        elif status == 200 and route == "GET /route":
            body = {detail: self._found(detail, body)}
        elif route == "GET /route":
            told = f"GET {engine}/route: {status}; is this the address of prefill's bootstrap server?"
            _keep(self.misfits, engine, told)
        answered(status, body)

    def _found(self, node: str, listed: Endpoint) -> int:
        """A prefill rank listens there. Returns in which life."""
        known = self.directory.get(node)
        if known is not None and listed.process_epoch is not None and listed.process_epoch < known.epoch:
            return listed.process_epoch  # a late answer must not redirect probes and messages to the old instance
        self._introduce(node, listed.rank_name)
        self._moved(node, Address(f"tcp://{listed.rank_ip}:{listed.rank_port}", listed.process_epoch or 0))
        self.watch(node, listed.process_epoch)
        return listed.process_epoch or 0

    def _introduce(self, node: str, own_name: str | None) -> None:
        """A rank may have another name for itself than we have, and we several for it: its engine is named by the
        address of its bootstrap server, which is 127.0.0.1 for one client and a host name for another. Messages bear
        the name that each rank gives itself; everything here speaks of it as we do. Also of one that has left: the end
        of a former life of it may come later.
        """
        former = self._calls_itself.pop(node, node)
        others = tuple([name for name in self._known_as.pop(former, ()) if name != node])
        if others:
            self._known_as[former] = others
        if own_name is not None:
            self._calls_itself[node] = own_name
            self._known_as[own_name] = (*self._known_as.get(own_name, ()), node)

    def plan(self, engine: str) -> Plan:
        """A prefill engine whose topology has been learned."""
        return self._plans[engine]

    # -- writes

    def post(self, rank: Any, *what: Any) -> None:
        """Write pages of a prompt to decode's."""
        self.writes.post(*what)

    def abandon(self, own: Incarnation) -> None:
        """Ask for the end of a failed room's writes."""
        self.writes.abort(own.pair)

    def refuse(self, node: str, own: Incarnation) -> bool:
        """Place no byte any more that comes for a room, where this process itself places what comes (tcp)."""
        return not self.transport.caps.one_sided and self.transport.revoke(own)

    def explain(self, own: Incarnation, reason: str) -> None:
        """What ``why`` says of a room, besides its cause."""
        self.note(own.pair, reason)

    # -- the router

    def leg_answered(self, rank: Any, request: Request, side: str, cause: str | None) -> None:
        """Answer the router's leg."""
        which: Any = side
        message = "FirstToken" if cause is None else "Error"
        self.tell("R", wire.Reply(request.rid, which, cause), message, Incarnation(*request.pair, 0))

    def close(self) -> None:
        """End all HTTP calls, and their thread."""
        self._caller.close()


def _keep(table: dict[K, V], key: K, value: V) -> None:
    """Note the newest; the oldest is forgotten where there are many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > REASONS_MAX:
        del table[next(iter(table))]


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
