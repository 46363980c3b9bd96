"""The explorer's host of the ranks. A requested call happens when the search selects it;
``clock_host`` adds a clock.

A *process* is a bootstrap server, the router, or the ranks of an engine that take their turns
together, with all its pending calls. A step applies one event to one process: the process is
thawed, runs the shipped code, and is frozen again. The result depends only on the process and on
which others are up, so it is computed once and cached. This module contains no protocol logic.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, ClassVar, Final, NamedTuple, TypeVar

from kvpoll.sim.explorer.frozen import Freezer, new_freezer, share
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator import cluster
from kvpoll.sim.simulator.engines import places_of, process_name
from kvpoll.sim.simulator.ordered_world import name_of
from kvpoll.spec.invariants import Watch
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Pair, Requested, Stream, WritePosted, WriteSettled
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.agreement import FAILED, REPORTS, SUCCESS
from kvpoll.statemachine.machine import Machine, RoomMachine
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import (
    Destination,
    PeerInstance,
    Request,
    Writer,
    engine_of,
    is_of,
)
from kvpoll.statemachine.ranks.messages import AnyMessage, trace_name
from kvpoll.statemachine.roles import Machines

Lives = tuple[tuple[str, bool, int], ...]
"""(name, up, epoch) of every process that can die. One that was replaced while paused is
``SURVIVOR`` + engine.
"""

SURVIVOR: Final = "former "

REFUSED: Final = "refused"
"""The cell of rooms to which nothing can be written any more: (node, incarnation)."""

POLL_MAX_S: Final = 0.01
"""A call that is repeated at most this far apart is a poll, such as that of a device."""

WRITES_MAX: Final = 100
"""The size of each rank's range of write numbers, which bounds its writes in flight."""


OVER: Final = frozenset(
    poll for poll, report in REPORTS.items() if report.poll in (FAILED, SUCCESS)
)
"""The polls of a room that has ended."""

Shared = TypeVar("Shared")


@functools.lru_cache(maxsize=1 << 10)
def time_of(lives: Lives) -> float:
    """The explorer's time in this state, which advances only when a process dies or starts."""
    return float(sum(epoch + (not up) for name, up, epoch in lives if SURVIVOR not in name))


@functools.lru_cache(maxsize=1 << 10)
def _tables_of(lives: Lives) -> tuple[dict[str, bool], dict[str, int], dict[str, int]]:
    """Index ``lives`` by name: whether each process is up, its epoch, and the epochs of replaced
    ones still alive.
    """
    survivors = {
        name.removeprefix(SURVIVOR): epoch for name, up, epoch in lives if up and SURVIVOR in name
    }
    return {name: up for name, up, _ in lives}, {name: epoch for name, _, epoch in lives}, survivors


class Write(NamedTuple):
    """A posted write. Its ``state`` is one of:

    * "posted": in flight.
    * "late": blocked for longer than any deadline.
    * "failed": the writer knows of the failure, and bytes may still land.
    * "over": failed, and no more bytes will land.
    * "unconfirmed", "cut": like "failed" and "over", but without a confirmation of its end.
    * "orphan": posted by a process that has since been replaced.
    * "dropped": the writer has destroyed the agent and no longer tracks the write, and bytes may
      still land. Also a read of decode whose offer prefill has given up.

    has_arrived: it is an offer, and has reached decode.
    """

    source: str
    own: Incarnation
    destination: Destination
    chunk: int
    first: int
    pages: tuple[int, ...]
    last: bool
    state: str = "posted"
    request: Pair | None = None
    has_arrived: bool = False


class Even:
    """A stand-in for a random generator that returns constants, because the explorer makes all
    choices.
    """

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


class Timers:
    """The deadlines of one rank, without times."""

    def __init__(self, host: Host, fire: Callable[[Incarnation, str], None]) -> None:
        self.host, self.fire = host, fire
        self.running: set[tuple[Incarnation, str]] = set()
        self.stopped = False

    def arm(self, incarnation: Incarnation, name: str) -> None:
        """Start the named timer of a room."""
        self.running.add((incarnation, name))

    def cancel(self, incarnation: Incarnation, name: str) -> None:
        """Stop the named timer of a room."""
        self.running.discard((incarnation, name))

    def renew(self, incarnation: Incarnation, name: str) -> bool:
        """No-op: a timer without a time may already fire as late as any renewal could make it."""
        return False

    def clock_s(self) -> float:
        """Always 0: these timers have no clock."""
        return 0.0

    def repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        """A poll may happen at any moment. Other periodic calls need time to pass, and so
        ``tick_s``.
        """
        if interval_s <= POLL_MAX_S and name_of(function) not in map(
            name_of, self.host.process.soon
        ):
            self.host.after(interval_s, self._repeat, interval_s, function)

    def _repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        if not self.stopped and function():
            self.repeat(interval_s, function)

    def spread(self, function: Callable[[Shared], object], items: Sequence[Shared]) -> None:
        """Call a function with each item now: an explored cluster has fewer rooms than
        one slice.
        """
        for item in items:
            function(item)

    def armed(self) -> int:
        """The number of running timers."""
        return len(self.running)

    def overdue(self) -> int:
        """Always 0: without a clock no timer is overdue."""
        return 0

    def jump(self, offset_s: float) -> None:
        """Cancel all timers: once the wall clock is set back, those that follow it never fire."""
        self.running.clear()


class Process:
    """One process and everything that it waits for.

    soon: pending calls that may run at any time.
    later: pending calls that wait until everything in flight has happened.
    again: ``later`` calls that were tried before without success (``tried``); deadlines need not
        wait for them.
    last: expiries, which wait for everything else.
    calls: HTTP requests, as (server, its epoch, caller, route, detail, reply).
    writes: by number.
    """

    def __init__(self) -> None:
        self.body: Any = None
        self.writes: dict[int, Write] = {}
        self.forget()

    def forget(self) -> None:
        """Drop all pending work of a new or dead process. A replaced predecessor's writes stay, as
        do reads.
        """
        self.soon: list[Any] = []
        self.later: list[Any] = []
        self.again: list[Any] = []
        self.last: list[Any] = []
        self.tried: set[str] = set()
        self.calls: list[tuple[str, int | None, str, str, Any, Callable[..., None]]] = []
        self.writes = {
            number: write if write.state == "orphan" else write._replace(state="dropped")
            for number, write in self.writes.items()
            if write.state == "orphan" or write.destination.is_read
        }
        self.timers: list[Timers] = []

    def writer_of(self, write: Write) -> Writer:
        """The object that is notified when a write ends: the holder of its aux row, or else its
        rank.
        """
        rank, key = self.body.ranks[write.source], (write.own, write.destination.node)
        holders = [
            each
            for each in rank.rows.in_use.values()
            if write.last and (each.own, each.target) == key
        ]
        writer: Writer = holders[0] if holders else rank
        return writer

    def end_write(self, number: int, outcome: WriteOutcome) -> None:
        """Report a write as "completed", "settled" or "dropped"."""
        write = self.writes.pop(number)
        self.body.host.emit(WriteSettled(0.0, write.source, number, outcome == "completed"))
        self.writer_of(write).write_ended(write.own, outcome)

    def end_offer(self, number: int, is_completed: bool = False, may_land: bool = True) -> None:
        """Report an offer as completed, or as failed and settled. may_land: its read is
        not over.
        """
        write = self.writes.pop(number)
        # before the report, since a write that the rank posts in response must get another number
        if may_land:
            self.writes[number] = write._replace(state="dropped")
        if not is_completed:
            self.writer_of(write).write_ended(write.own, "failed")
        self.body.host.emit(WriteSettled(0.0, write.source, number, is_completed))
        self.writer_of(write).write_ended(write.own, "completed" if is_completed else "settled")

    def normalize(self) -> None:
        """Sort the pending calls, so that states which differ only in their order are equal."""
        for waiting in filter(None, (self.soon, self.later, self.again, self.last)):
            if len(waiting) > 1:
                waiting.sort(key=name_of)
        if len(self.calls) > 1:
            self.calls.sort(key=itemgetter(2))
        if not (self.later or self.again or self.calls):
            self.tried.clear()


class State:
    """A frozen process, and what may happen to it next. Equal states are one object, so comparing
    them is fast.

    soon, later, again, last: the names of its pending calls.
    calls: (server, its epoch, caller, route, detail).
    writes: (number, write).
    timers: (index, (incarnation, name)).
    admitted, active: how many requests a router has dispatched, and those without a response.
    ended: (node, room) of every room that has ended.
    closed: see ``_closed``.
    waits: the number of its pending calls, requests and writes.
    """

    __slots__ = (
        "_freezer",
        "_text",
        "active",
        "admitted",
        "again",
        "calls",
        "closed",
        "draining",
        "ended",
        "is_drained",
        "is_met",
        "last",
        "later",
        "name",
        "nodes",
        "soon",
        "timers",
        "up",
        "waits",
        "writes",
    )

    def __init__(self, process: Process, text: Any, freezer: Freezer) -> None:
        body, self._text, self._freezer = process.body, text, freezer
        self.soon = tuple(map(name_of, process.soon)) if process.soon else ()
        self.later = tuple(map(name_of, process.later)) if process.later else ()
        self.again = tuple(map(name_of, process.again)) if process.again else ()
        self.last = tuple(map(name_of, process.last)) if process.last else ()
        self.calls = tuple([call[:5] for call in process.calls]) if process.calls else ()
        self.writes = tuple(process.writes.items())
        self.timers = _one_of(
            tuple(
                [
                    (place, each)
                    for place, timers in enumerate(process.timers)
                    if not timers.stopped
                    for each in sorted(timers.running)
                ]
            )
        )
        self.name = str(getattr(body, "name", "R"))
        self.waits = (
            len(process.soon) + len(process.later) + len(process.calls) + len(process.writes)
        )
        workers, ended, self.is_met = getattr(body, "workers", {}), [], False
        for node, worker in workers.items():
            ended += [
                (node, number) for number, room in worker.rank.rooms.items() if room[1].poll in OVER
            ]
            self.is_met |= isinstance(worker, Scheduler) and worker.collectives.is_open
        self.nodes, self.ended = tuple(workers), _one_of(frozenset(ended))
        self.closed = self.ended and _one_of(
            frozenset([key for each in workers.values() for key in _closed(each)])
        )
        self.is_drained = (
            any(each.rank.is_draining for each in workers.values()) and body.is_drained
        )
        self.up = bool(getattr(body, "up", True))
        self.draining = bool(getattr(body, "draining", ()))
        self.admitted = int(getattr(body, "admitted", 0))
        self.active = (
            tuple([request for request, _ in body.active.values()])
            if hasattr(body, "active")
            else ()
        )

    def thaw(self) -> Any:
        """A new, mutable copy of the process."""
        return self._freezer.thaw(self._text)


def _closed(worker: Worker) -> list[tuple[str, int]]:
    """The ended rooms of a rank whose last messages cannot interleave with messages about another
    room.

    On prefill, no other room has anything left to report. On decode, the room holds all pages, so
    no other is written.
    """
    rank = worker.rank
    if not isinstance(rank, Sender):
        is_alone = len(worker.kv.held) == 1 and not worker.kv.free
        holders = [rank.rooms.get(number) for number, _ in rank.held] if is_alone else []
        return [
            (rank.node, room[0].room) for room in holders if room and room.local.poll == "Failed"
        ]
    unended = {
        number
        for number, (_, local) in rank.rooms.items()
        if local.poll not in OVER or local.outstanding
    }
    engaged = unended.intersection(
        [key[0] for key in (*rank.decodes.destinations, *rank.decodes.askers)]
    )
    over = [
        number for number, (_, local) in rank.rooms.items() if local.owned and local.poll in OVER
    ]
    return [(rank.node, number) for number in over if engaged <= {number}]


@functools.lru_cache(maxsize=1 << 14)
def _one_of(value: Shared) -> Shared:
    """Intern a value, so that states with equal values share one object and save memory."""
    return value


class Step(NamedTuple):
    """The result of one event on one process. sent: (cell, message), in order."""

    state: State
    lives: Lives
    sent: tuple[tuple[str, Any], ...]
    events: tuple[Any, ...]
    marks: tuple[str, ...]


class Neighbour(NamedTuple):
    """The names of another engine and its bootstrap server."""

    name: str
    server: str = ""


class Host(Simulated):
    """The host of ranks, router, engines and bootstrap servers. It acts for one process at
    a time.
    """

    SHARED = True
    PROCESS: ClassVar[type[Process]] = Process

    def __init__(self, protocol: Protocol, profile: Profile, topology: Topology) -> None:
        self.protocol, self.profile, self.topology = protocol, profile, topology
        self.machines = Machines(
            protocol, profile, Watch(Stream(), protocol.bounds, known=protocol.invariants).heeds
        )
        self.stream, self.even = Stream(), Even()
        self.world = self
        self.prefill = [
            Neighbour(f"P{number}", f"B{number}") for number in range(topology.prefill.count)
        ]
        self.decode = [Neighbour(f"D{number}") for number in range(topology.decode.count)]
        self.parts = {
            process_name(each.name, shape.sizes, *place): (each.name, place)
            for engines, shape in ((self.prefill, topology.prefill), (self.decode, topology.decode))
            for each in engines
            for place in places_of(shape.sizes, each.name)
        }
        self.ranks = topology.ranks
        self.process_of = {
            rank: next(part for part in self.parts if is_of(rank, part)) for rank in self.ranks
        }
        self.fleet = Fleet(self)
        self.process, self.now = self.PROCESS(), 0.0
        self.tidying: list[Callable[[Process], None]] = []
        self.alive: dict[str, bool] = {}
        self.epochs: dict[str, int] = {}
        self.known: dict[Any, State] = {}
        self.learned: dict[Any, Step] = {}
        self.survivors: dict[str, int] = {}
        self._clear()
        share([Machine, RoomMachine])
        self.freezer = new_freezer()

    def _clear(self) -> None:
        self.sent: list[tuple[str, Any]] = []
        self.events: list[Any] = []
        self.marks: list[str] = []
        self.at_once: list[Any] = []

    # -- one step of one process

    def begin(self, make: Callable[[], Any], lives: Lives, is_late: bool = False) -> Step:
        """Create and start a process. is_late: its start is a pending call instead."""

        def start(process: Process) -> None:
            process.body = make()
            begin = getattr(process.body, "start", int)
            if is_late:
                process.soon.append(partial(begin))
            else:
                begin()

        return self._run(self.PROCESS(), lives, start)

    def step(self, state: State, lives: Lives, act: Callable[..., None], *arguments: Any) -> Step:
        """Apply ``act(process, *arguments)`` to a process. The result is cached for each
        combination.
        """
        key = (state, lives, act, arguments)
        found = self.learned.get(key)
        if found is None:
            found = self.learned[key] = self._run(state.thaw(), lives, act, *arguments)
            self.freezer.scrap()
        return found

    def _run(
        self, process: Process, lives: Lives, act: Callable[..., None], *arguments: Any
    ) -> Step:
        self._clear()
        self.process = process
        alive, epochs, survivors = _tables_of(lives)
        self.alive, self.epochs, self.survivors = alive.copy(), epochs.copy(), survivors.copy()
        self.now = self.time_in(lives)
        act(process, *arguments)
        self.finish()
        if self.alive != alive or self.epochs != epochs:
            lives = tuple([(name, self.alive[name], self.epochs[name]) for name, _, _ in lives])
        return tuple.__new__(
            Step,
            (self.keep(process), lives, tuple(self.sent), tuple(self.events), tuple(self.marks)),
        )

    def finish(self) -> None:
        """Run the pending calls that have no delay."""
        while self.at_once:
            self.at_once.pop(0)()

    def keep(self, process: Process) -> State:
        """Freeze a process, and return the one ``State`` object for its value."""
        for tidy in self.tidying:
            tidy(process)
        text = self.freezer.freeze(process, int)
        known = self.known.get(text)
        if known is None:
            known = self.known[text] = State(process, text, self.freezer)
        return known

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

    def time_in(self, lives: Lives) -> float:
        """The time of the current step."""
        return time_of(lives)

    def random(self, purpose: str) -> Any:
        """A generator of constants."""
        return self.even

    def random_of(self, node: str, epoch: int) -> Any:
        """A generator of constants."""
        return self.even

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
        (self.process.soon if delay_s else self.at_once).append(partial(function, *arguments))

    def later(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Queue a call that waits until everything in flight has happened."""
        call, process = partial(function, *arguments), self.process
        (process.again if name_of(call) in process.tried else process.later).append(call)
        process.tried.add(name_of(call))

    def forget_after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Queue an expiry, which waits until every running deadline has passed."""
        self.process.last.append(partial(function, *arguments))

    # -- other processes

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        """Send a control message to another rank. A channel holds (name, message)."""
        if self.topology.mapped:
            self.invite_offers(message)
        if self.alive[engine_of(to)]:
            self.sent.append((f"{node} > {to}", (trace_name(message), message)))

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
        pages, placed = tuple(pages), tuple(destination.pages[first : first + len(pages)])
        worker = self.process.body.workers[rank.node]
        request, first = (
            worker.request_of(own),
            worker.kv.part_of(own, pages, first) if destination.spans else first,
        )
        write = Write(rank.node, own, destination, chunk, first, placed, last, request=request)
        self.start_transfer(rank.node, write, pages)

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report the failed writes of a rank to a peer as settled."""
        for number, write in list(self.process.writes.items()):
            is_to_peer = (write.source, write.destination.node, write.destination.epoch) == (
                node,
                peer.name,
                peer.epoch,
            )
            if is_to_peer and write.state in ("failed", "over", "unconfirmed", "cut"):
                self.process.end_write(number, "settled")

    def abandon(self, node: str, own: Incarnation) -> None:
        """A write cannot be cancelled, but an offer can be withdrawn."""
        if self.topology.mapped:
            self.after(0.0, self._withdraw_offers, node, own)

    def _withdraw_offers(self, node: str, own: Incarnation) -> None:
        for number, write in list(self.process.writes.items()):
            if (
                (write.source, write.own) == (node, own)
                and write.destination.is_read
                and write.state != "dropped"
            ):
                self.process.end_offer(number)

    def start_transfer(self, poster: str, write: Write, source_pages: tuple[int, ...]) -> int:
        """Record a write or a read of a rank. Returns its number: the lowest that is free, so
        numbers do not grow.
        """
        start = WRITES_MAX * self.ranks.index(poster)
        number = next(
            n for n in range(start + 1, start + WRITES_MAX) if n not in self.process.writes
        )
        self.process.writes[number] = write
        source, _, target, chunk, _, placed, last, *_ = write
        posted = (
            target.incarnation,
            target.node,
            chunk,
            last,
            source_pages,
            placed,
            target.row if last else None,
        )
        self.emit(WritePosted(self.now, source, number, *posted))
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
        self.sent.append((f"{self.process_of[node]} > R", (request, side, cause)))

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
            host.sent.append((f"R > {host.process_of[leader]}", (request, command)))
        return bool(host.alive[engine])
