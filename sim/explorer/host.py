"""The explorer's host of the ranks. A requested call happens when the search selects it.

A *step* applies one act to one process (``process.py``): the process is thawed, runs the shipped
code, and is frozen again. The result depends only on the process and on which others are up, so it
is computed once and cached. ``clock_host.py`` adds a clock.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple
from zlib import crc32

from kvpoll.sim.explorer.frozen import new_freezer, share
from kvpoll.sim.explorer.process import Process, State, Timers, Write
from kvpoll.sim.explorer.system import channel_name
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator import cluster
from kvpoll.sim.simulator.call_names import name_of
from kvpoll.sim.simulator.engines import places_of, process_name
from kvpoll.spec.invariants import Watch
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Requested, Stepped, Stream, WritePosted, engine_of, is_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.machine import Machine, RoomMachine
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import PeerInstance, Request, Writer
from kvpoll.statemachine.ranks.messages import AnyMessage, Destination, trace_name
from kvpoll.statemachine.roles import Machines

Members = tuple[tuple[str, bool, int], ...]
"""(name, whether it is up, epoch) of every engine and bootstrap server."""

SURVIVOR: Final = "former "
"""The prefix in ``Members`` of an engine that was replaced while it was paused."""

REFUSED: Final = "refused"
"""The cell of rooms to which nothing can be written any more: (node, incarnation)."""

WRITES_MAX: Final = 100
"""The size of each rank's range of write numbers, which bounds its writes in flight."""


@functools.lru_cache(maxsize=1 << 10)
def time_of(members: Members) -> float:
    """Return the explorer's time, which advances by one with each death of a process.

    Under pull, the entry ``CLOCK`` adds its seconds, which it keeps as an epoch.
    """
    # A restart raises the epoch, which makes up for the process no longer being down.
    return float(sum(epoch + (not up) for name, up, epoch in members if SURVIVOR not in name))


@functools.lru_cache(maxsize=1 << 10)
def _tables_of(members: Members) -> tuple[dict[str, bool], dict[str, int], dict[str, int]]:
    """Return three tables by name: who is up, the epochs, and the epochs of live survivors."""
    alive = {name: up for name, up, _ in members}
    epochs = {name: epoch for name, _, epoch in members}
    survivors = {
        name.removeprefix(SURVIVOR): epoch for name, up, epoch in members if up and SURVIVOR in name
    }
    return alive, epochs, survivors


class ConstantRandom:
    """A random generator that returns constants, because the explorer makes all choices."""

    SHARED = True

    def random(self) -> float:
        """Always 0.5."""
        return 0.5

    def uniform(self, low: float, high: float) -> float:
        """Always ``low``."""
        return low

    def getrandbits(self, bits: int, /) -> int:
        """Never called: an explored scenario names its rooms."""
        raise AssertionError("a scenario that is explored names its rooms")


class Step(NamedTuple):
    """The result of one act on one process.

    sent: (cell, message), in order.
    """

    state: State
    members: Members
    sent: tuple[tuple[str, Any], ...]
    events: tuple[Any, ...]
    marks: tuple[str, ...]


class Neighbour(NamedTuple):
    """The names of another engine and its bootstrap server."""

    name: str
    server: str = ""


class Host(Simulated):
    """The host of ranks, router, engines and bootstrap servers. It acts for one process at a time.

    * processes: the engine and the (DP rank, PP stage) of each process that has ranks.
    * process_of: the process of each rank.
    * simplifiers: the reductions that are applied to a process before it is frozen.
    """

    SHARED = True
    PROCESS: ClassVar[type[Process]] = Process

    def __init__(self, protocol: Protocol, profile: Profile, topology: Topology) -> None:
        self.protocol = protocol
        self.profile = profile
        self.topology = topology
        watch = Watch(Stream(), protocol.bounds, known=protocol.invariants)
        self.machines = Machines(protocol, profile, watch.heeds)
        self.stream = Stream()
        self._constant_random = ConstantRandom()
        self.world = self
        self.prefill = [
            Neighbour(f"P{number}", f"B{number}") for number in range(topology.prefill.count)
        ]
        self.decode = [Neighbour(f"D{number}") for number in range(topology.decode.count)]
        self.processes = {
            process_name(each.name, shape.sizes, *place): (each.name, place)
            for engines, shape in ((self.prefill, topology.prefill), (self.decode, topology.decode))
            for each in engines
            for place in places_of(shape.sizes, each.name)
        }
        self.ranks = topology.ranks
        self.process_of = {
            rank: next(name for name in self.processes if is_of(rank, name)) for rank in self.ranks
        }
        self.fleet = Fleet(self)
        self.simplifiers: list[Callable[[Process], None]] = []
        share([Machine, RoomMachine])
        self.freezer = new_freezer()
        self._states: dict[Hashable, State] = {}
        self._steps: dict[Hashable, Step] = {}

        # The rest belongs to the step that is running.
        self.process = self.PROCESS()
        self.now = 0.0
        self.alive: dict[str, bool] = {}
        self.epochs: dict[str, int] = {}
        self.survivors: dict[str, int] = {}
        self._clear()

    def _clear(self) -> None:
        self.sent: list[tuple[str, Any]] = []
        self.events: list[Any] = []
        self.marks: list[str] = []
        self.at_once: list[Callable[[], None]] = []

    # -- one step of one process

    def begin(self, make: Callable[[], Any], members: Members, is_late: bool = False) -> Step:
        """Create and start a process. is_late: its start is a pending call instead."""

        def start(process: Process) -> None:
            process.body = make()
            if is_late:
                process.soon.append(partial(process.body.start))
            elif hasattr(process.body, "start"):
                process.body.start()

        return self._run(self.PROCESS(), members, start)

    def step(
        self, state: State, members: Members, act: Callable[..., None], *arguments: Any
    ) -> Step:
        """Apply ``act(process, *arguments)`` to a process, or return the cached result."""
        key = (state, members, act, arguments)
        step = self._steps.get(key)
        if step is None:
            step = self._run(state.thaw(), members, act, *arguments)
            self._steps[key] = step
            self.freezer.scrap()
        return step

    def _run(
        self, process: Process, members: Members, act: Callable[..., None], *arguments: Any
    ) -> Step:
        self._clear()
        self.process = process
        alive, epochs, survivors = _tables_of(members)
        self.alive = alive.copy()
        self.epochs = epochs.copy()
        self.survivors = survivors.copy()
        self.now = self.time_in(members)
        act(process, *arguments)
        self.finish()
        self._keep_closed_publications()
        if self.alive != alive or self.epochs != epochs:
            members = tuple([(name, self.alive[name], self.epochs[name]) for name, _, _ in members])
        state = self.intern(process)
        fields = (state, members, tuple(self.sent), tuple(self.events), tuple(self.marks))
        # This is ``Step(*fields)``, without the Python call in a named tuple's constructor.
        return tuple.__new__(Step, fields)

    def finish(self) -> None:
        """Run the pending calls that have no delay."""
        while self.at_once:
            call = self.at_once.pop(0)
            call()

    def _keep_closed_publications(self) -> None:
        """Keep in the state the publications of a room that this step has left without a tombstone.

        A state has no ``Receipts.recent``, but here nothing else shows that a message is late.
        """
        for event in self.events:
            is_deletion = type(event) is Stepped and event.poll_after == "Absent"
            if is_deletion and event.poll_before != "Retired":
                rank = self.process.body.workers[event.node].rank
                if isinstance(rank, Sender):
                    receipts = rank.decodes.receipts
                    receipts.doubtful |= dict.fromkeys(receipts.recent)

    def intern(self, process: Process) -> State:
        """Freeze a process, and return the one ``State`` object for its value."""
        for simplify in self.simplifiers:
            simplify(process)
        frozen = self.freezer.freeze(process, int)
        state = self._states.get(frozen)
        if state is None:
            state = State(process, frozen, self.freezer)
            self._states[frozen] = state
        return state

    # -- events

    def wants(self, event_type: type[Any]) -> bool:
        """Always True: the invariants receive every event."""
        return True

    def emit(self, event: Any) -> None:
        """Record an event for the invariants."""
        self.events.append(event)

    def mark(self, node: str, mark: str) -> None:
        """Record a mark."""
        self.marks.append(mark)

    # -- time

    def time_in(self, members: Members) -> float:
        """The time of the current step."""
        return time_of(members)

    def random(self, purpose: str) -> Any:
        """A generator of constants."""
        return self._constant_random

    def random_of(self, node: str, epoch: int) -> Any:
        """A generator of constants."""
        return self._constant_random

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """The delay unchanged: only whether it is 0 matters here."""
        return delay_s

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        """The deadlines of a rank."""
        timers = Timers(self, fire)
        self.process.timers.append(timers)
        return timers

    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Queue a call. One without a delay runs within the current step."""
        call = partial(function, *arguments)
        if delay_s:
            self.process.soon.append(call)
        else:
            self.at_once.append(call)

    def later(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Queue a call that waits until everything in flight has happened."""
        call = partial(function, *arguments)
        process = self.process
        name = name_of(call)
        if name in process.tried:
            process.again.append(call)
        else:
            process.later.append(call)
            process.tried.add(name)

    def forget_after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Queue an expiry, which waits until every running deadline has passed."""
        self.process.last.append(partial(function, *arguments))

    # -- other processes

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        """Send a control message to another rank. A channel holds (name, message)."""
        if self.topology.mapped:
            self.invite_offers(message)
        if self.alive[engine_of(to)]:
            self.sent.append((channel_name(node, to), (trace_name(message), message)))

    def request(
        self, node: str, engine: str, route: str, detail: Any, repeat: int, reply: Any
    ) -> None:
        """Send an HTTP request."""
        server = NodeName.parse(engine).bootstrap_server
        self.emit(Requested(self.now, node, server, route, repeat))
        epoch = self.epochs[server] if self.alive[server] else None
        self.process.calls.append((server, epoch, node, route, detail, reply))

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: Sequence[int],
        last: bool,
        aux: Any = None,
    ) -> None:
        """Post a write."""
        pages = tuple(pages)
        target_pages = tuple(destination.pages[first : first + len(pages)])
        worker = self.process.body.workers[rank.node]
        request = worker.request_of(own)
        if destination.spans:
            first = worker.kv.part_of(own, pages, first)
        write = Write(
            source=rank.node,
            own=own,
            destination=destination,
            chunk=chunk,
            first=first,
            pages=target_pages,
            last=last,
            request=request,
        )
        self.start_transfer(rank.node, write, pages)

    def publication_number(self, node: str, own: Incarnation) -> int:
        """Derive the number from the request. A counter would tell equal states apart."""
        request = self.process.body.workers[node].by_pair[own.pair].request
        return 1 + crc32(f"{node} {tuple(own)} {request.rid}".encode())

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report the failed writes of a rank to a peer as settled."""
        for number, write in list(self.process.writes.items()):
            is_to_peer = (
                write.destination.node == peer.name and write.destination.epoch == peer.epoch
            )
            has_failed = write.state in ("failed", "over", "unconfirmed", "cut")
            if write.source == node and is_to_peer and has_failed:
                self.process.end_write(number, "settled")

    def abandon(self, node: str, own: Incarnation) -> None:
        """A write cannot be cancelled, but an offer can be withdrawn."""
        if self.topology.mapped:
            self.after(0.0, self._withdraw_offers, node, own)

    def _withdraw_offers(self, node: str, own: Incarnation) -> None:
        for number, write in list(self.process.writes.items()):
            is_open_offer = write.destination.is_read and write.state != "dropped"
            if is_open_offer and write.source == node and write.own == own:
                self.process.end_offer(number)

    def start_transfer(self, poster: str, write: Write, source_pages: tuple[int, ...]) -> int:
        """Record a write or a read of a rank, and return its number."""
        # The lowest free number is used. A counter would make otherwise equal states differ.
        start = WRITES_MAX * self.ranks.index(poster)
        number = next(
            n for n in range(start + 1, start + WRITES_MAX) if n not in self.process.writes
        )
        self.process.writes[number] = write
        target = write.destination
        self.emit(
            WritePosted(
                t=self.now,
                node=write.source,
                write=number,
                incarnation=target.incarnation,
                target=target.node,
                chunk=write.chunk,
                last=write.last,
                source_pages=source_pages,
                target_pages=write.pages,
                row=target.row if write.last else None,
            )
        )
        return number

    def refuse_writes(self, key: tuple[str, Incarnation]) -> None:
        self.sent.append((REFUSED, key))

    def worker_of(self, node: str) -> Worker | None:
        worker: Worker = self.process.body.workers[node]
        return worker

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start heartbeats to a peer if it would fail to answer them."""
        self.process.body.watch_peer(node, peer)

    def is_silent(self, node: str, other: str) -> bool:
        """Always False: a broken link recovers at once."""
        return False

    def leg_answered(self, node: str, request: Request, side: str, cause: str | None) -> None:
        """Answer the router's leg."""
        self.sent.append((channel_name(self.process_of[node], "R"), (request, side, cause)))

    def crashed(self, engine: str) -> None:
        """No-op: the fault's own move notifies the other processes."""


class Fleet(cluster.FleetShape):
    """The engines as the router sees them."""

    SHARED = True
    host: Host

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: tuple[Any, ...]
    ) -> bool:
        """Send a command to an engine. Returns False if the engine is down."""
        host = self.host
        if host.alive[engine]:
            host.sent.append((channel_name("R", host.process_of[leader]), (request, command)))
        return bool(host.alive[engine])
