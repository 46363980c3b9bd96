"""Executes a scenario's ``order``: a run whose steps happen in a given sequence, with the usual
monitors.

This confirms a counterexample of the explorer with the same ranks but none of the search's code.
Every event is delayed until a line names it. ``sim/inputs/order.py`` has the forms of a line; for
example::

    R dispatches: r0
    P0 hears R: open r0 + P0 begin_turn
    a deadline of P0 passes: bootstrap of room 1001
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.inputs.order import Form
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.schedulers.direct import DirectWorker
from kvpoll.sim.schedulers.prefill import REPLACED_BY_LATER
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.engines import Engine
from kvpoll.sim.simulator.transport import Write
from kvpoll.sim.simulator.world import World
from kvpoll.spec.invariants.monitor import DRAIN, HELD_BACK, STALE_RESUME
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import FaultBegan, FaultEnded, Healed, covers, engine_of
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers

FIRST_ROOM: Final = 1001
"""The first room that is given to requests which name none. Rooms that other requests name are
skipped.
"""

PROBE: Final = (512, 2)
"""The input and output tokens of a probe request."""

STEP_S: Final = 0.001
"""The simulated time that a line takes, unless it waits for a deadline."""

GAP: Final = "a gap"
"""What a line names in place of a lost message, when the receiver detects the loss."""

FAULTS: Final = (
    " (with an error|too late|passes early|fails|stands still|has no memory|is set back|cut "
    "off|astray|reuses|twice|falsely|loses)"
)
"""Matches the lines that inject a fault."""

RENAMED: Final = {
    "_fail_unconfirmed_retry": "_use_overdue",
    "_end_announcement": "_request_overdue",
}
"""The calls that the orders of earlier releases name differently."""

FORMER_DEVICE_CHECK: Final = r"_send_computed( #\d+)?"
"""Before 0.5.0 each request polled the device itself. One check now serves all, so a later line may
find none.
"""


def partition_began(t: float) -> FaultBegan:
    """The start of a partition that holds back all control messages between ranks."""
    return FaultBegan(t, "R", "partition", "partition", ("*",))


def partition_ended(t: float) -> FaultEnded:
    """Its end."""
    return FaultEnded(t, "R", "partition", "partition")


class Ask(NamedTuple):
    """One request and its room. probe: it is sent after the faults have ended."""

    rid: str
    room: int
    input_tokens: int
    output_tokens: int
    probe: bool = False


def asks_of(requests: Sequence[Arrival], probes: int, hostile_s: float = float("inf")) -> list[Ask]:
    """The listed requests, named r0, r1, ... in order, and one probe request if ``probes`` is not
    0.

    A retry that is listed for a time after ``hostile_s`` waits for the end of the faults, as a
    probe does.
    """
    named = {each.room for each in requests}
    free = (room for room in itertools.count(FIRST_ROOM) if room not in named)
    asks = [
        Ask(
            f"r{number}",
            next(free) if each.room is None else each.room,
            each.input_tokens,
            each.output_tokens,
        )
        for number, each in enumerate(requests)
    ]
    for number, each in enumerate(requests):
        if each.t > hostile_s and any(earlier.room == each.room for earlier in asks[:number]):
            asks[number] = asks[number]._replace(probe=True)
    return asks + ([Ask("probe0", next(free), *PROBE, probe=True)] if probes else [])


def name_of(function: Callable[..., Any]) -> str:
    """The name of a scheduled call in an order: its node and its function, such as "P0/tp1
    begin_turn".

    A periodic call has the name of the function that it repeats.
    """
    while isinstance(function, partial):
        function = (
            function.args[1]
            if getattr(function.func, "__name__", "") == "_repeat"
            else function.func
        )
    owner = getattr(function, "__self__", None)
    node = getattr(owner, "node", "") or getattr(getattr(owner, "rank", None), "node", "")
    return f"{node} {function.__name__}".strip()


def _is_over(function: Callable[..., Any]) -> bool:
    """Whether a scheduled call belongs to a process that has died."""
    owner = getattr(getattr(function, "func", function), "__self__", None)
    rank = getattr(owner, "rank", owner)
    timers = rank.timers if isinstance(rank, Rank) else owner
    return isinstance(timers, Timers) and timers.stopped


def call_name(node: str, route: str, detail: Any) -> str:
    """The name of an HTTP request in an order. It includes the caller if its engine has several
    ranks.
    """
    call = f"{route} {detail}" if isinstance(detail, str) else route
    return f"{call} for {node}" if "/" in node else call


def write_name(write: Any) -> str:
    """The name of a write in an order."""
    room, attempt, _ = write.destination.incarnation
    return f"chunk {write.chunk} of room {room}/{attempt} to {write.destination.node}"


@contextmanager
def without_memory(workers: Iterable[Worker]) -> Iterator[None]:
    """Make the allocations of these workers fail inside this context."""
    pools = [worker.kv for worker in workers]
    for pool in pools:
        pool.fail_next = [lambda: None]
    yield
    for pool in pools:
        pool.fail_next = []


def submit(router: Any, ask: Ask, shift: int = 0) -> Any:
    """Submit a client's request. shift: the router misroutes it by this many DP ranks."""
    dp = router.fleet.prefill.sizes.dp
    router.override = (lambda request: (request.prefill_dp + shift) % dp) if shift else None
    request = router.submit(ask.rid, ask.input_tokens, ask.output_tokens, ask.room)
    router.override = None
    return request


class Waiting(NamedTuple):
    """A scheduled call that is held until a line names it."""

    due_s: float
    function: Callable[..., object]
    arguments: tuple[Any, ...]

    @property
    def name(self) -> str:
        """Its name in an order."""
        return name_of(partial(self.function, *self.arguments))


class OrderedWorld(World):
    """A world that holds back every delayed call between ``hold`` and ``release``."""

    KEEPS_TIME = False  # an order is checked as the explorer, which finds it, checks it
    is_held = is_cut = False
    waiting: list[Waiting]

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call. While the world is held, a delayed call waits for its line instead."""
        if not self.is_held or not delay_s:
            super().after(delay_s, function, *arguments)
        else:
            self.waiting.append(Waiting(self.now + delay_s, function, arguments))

    later = forget_after = after

    def is_silent(self, node: str, other: str) -> bool:
        """Whether heartbeats go unanswered. An order's partition is between the ranks only."""
        return (self.is_cut and other[0] != "B") or super().is_silent(node, other)

    def set_cut(self, is_cut: bool) -> None:
        """Begin or end a partition."""
        if is_cut != self.is_cut:
            self.is_cut = is_cut
            self.emit((partition_began if is_cut else partition_ended)(self.now))

    def hold(self) -> None:
        """Start holding back delayed calls."""
        self.is_held, self.waiting = True, []

    def release(self) -> None:
        """Schedule the calls that are still held, and stop holding back new ones."""
        self.is_held = False
        self.set_cut(False)
        for due_s, function, arguments in self.waiting:
            self.after(max(0.0, due_s - self.now), function, *arguments)

    def pass_time(self, until_s: float) -> None:
        """Advance the clock to ``until_s``, and run the calls that have no delay."""
        self.env.run(until=max(self.now + STEP_S / 10, until_s))


class ClockedWorld(OrderedWorld):
    """The world for an order of a scenario with ``tick_s``."""

    KEEPS_TIME = True


class Missing(BadInput):
    """A line of an order names a step that is not pending."""


class Named(dict[str, Any]):
    """A dictionary that raises Missing for an unknown name."""

    def __missing__(self, name: str) -> Any:
        raise Missing(f"the order names {name!r}, which is not there by then")


class Order:
    """Carries out the lines of an order on a cluster."""

    def __init__(self, world: OrderedWorld, cluster: Cluster, asks: Sequence[Ask]) -> None:
        self.world = world
        self.cluster = cluster
        self.asks = Named({ask.rid: ask for ask in asks})
        self.requests = Named()
        self.failed = Named()
        self.amnesia: dict[str, bool] = {}

    def begin_without(self, servers: Sequence[str]) -> None:
        """Start the cluster without these bootstrap servers, which a later line starts."""
        for server in servers:
            self.world.emit(
                FaultBegan(self.world.now, server, "bootstrap_late", "bootstrap_late", ())
            )
            self.amnesia[server] = True
        self.cluster.start(servers)

    def play(self, line: str) -> None:
        """Execute one line. Raises Missing if its step is not pending."""
        for old, new in RENAMED.items():
            line = line.replace(old, new)
        what, *then = line.split(" + ")
        if re.search(FAULTS, what):
            self.world.emit(
                FaultBegan(
                    self.world.now, "R", what, HELD_BACK if " early" in what else "order", ()
                )
            )
        for pattern, act in LINES.items():
            found = re.fullmatch(pattern, what)
            if found is not None:
                act(self, *found.groups())
                self.world.pass_time(0.0)
                for name in then:
                    self._take_named(name)
                return
        raise Missing(f"the order names {what!r}, and nothing of that form can happen")

    def _find(self, what: str, is_wanted: Callable[[Waiting], bool]) -> Waiting:
        found = next(filter(is_wanted, self.world.waiting), None)
        if found is None:
            raise Missing(f"the order names {what!r}, which does not wait to happen")
        return found

    def _take(self, found: Waiting) -> None:
        self.world.waiting.remove(found)
        self.world.pass_time(self.world.now + STEP_S)
        found.function(*found.arguments)
        self.world.pass_time(0.0)

    def _take_when_due(self, found: Waiting) -> None:
        self.world.pass_time(found.due_s)
        self._take(found)

    def _take_named(self, name: str) -> None:
        """Run the pending call of that name."""
        name, is_former = re.subn(FORMER_DEVICE_CHECK, "_check_device", name)
        if not is_former or any(pending.name == name for pending in self.world.waiting):
            self._take(self._find_numbered(name, lambda pending, plain: pending.name == plain))

    def _find_numbered(self, name: str, has_name: Callable[[Waiting, str], bool]) -> Waiting:
        """The pending call of that name. A suffix " #2" selects the second of several."""
        plain, _, number = name.partition(" #")
        named = [pending for pending in self.world.waiting if has_name(pending, plain)]
        wanted = named[int(number) - 1 :][:1] if number.isdecimal() else named[:1]
        return self._find(name, lambda pending: pending in wanted)

    def _workers(self, process: str) -> list[Worker]:
        """The workers of an engine, or of a part of it."""
        engine = self.cluster.engine(engine_of(process))
        return (
            [worker for node, worker in engine.workers.items() if covers(process, node)]
            if engine
            else []
        )

    def _ranks(self, process: str) -> list[Any]:
        return [worker.rank for worker in self._workers(process)]

    # -- normal steps

    def dispatch(self, rid: str, shift: str = "0") -> None:
        """Submit a client's request."""
        self.requests[rid] = submit(self.cluster.router, self.asks[rid], int(shift))

    def dispatch_again(self, rid: str, room: str) -> None:
        """Submit a request with the room of another."""
        self.asks[rid] = self.asks[rid]._replace(room=int(room))
        self.dispatch(rid)

    def go_on(self, node: str, name: str) -> None:
        """Run a pending call, or start a stopped bootstrap server."""
        if node in self.amnesia and name == "start":
            self.start_server(node, self.amnesia.pop(node))
            return
        self._take_named(name)

    def forget(self, node: str, name: str) -> None:
        """Run a pending expiry at its due time."""
        self._take_when_due(self._find(name, lambda pending: name_of(pending.function) == name))

    def wake(self, node: str, name: str) -> None:
        """The earliest timer of that name fires, when it is due."""
        named = [pending for pending in self.world.waiting if pending.name == name]
        earliest = min(named, key=lambda pending: pending.due_s, default=None)
        # with ticks, only lines pass time
        take = self._take if self.world.KEEPS_TIME else self._take_when_due
        take(self._find(name, lambda pending: pending is earliest))

    def pass_time(self, seconds: str) -> None:
        """Advance the clock, while all pending calls stay held."""
        self.world.pass_time(self.world.now + float(seconds))

    def hear(self, to: str, node: str, again: str | None, what: str) -> None:
        """Deliver a message. For the router's commands, also run the scheduler step that reads
        them.
        """
        if what == GAP:  # the order itself names what follows from it
            channel = self.world.network.channels[node, to]
            channel.serial, channel.has_gap = channel.serial - 1, False
        if what in ("link restored", GAP):
            for rank in self._ranks(to):
                rank.restored(engine_of(node))
            return

        self._drop_superseded(node, to)
        names = [pending.arguments[0][2] for pending in self._messages(node, to)]
        # repeats that the explorer has left out arrive first
        skipped = names.index(what) if what in names else 0
        for _ in range(len(what.split(", ")) if node == "R" else 1 + skipped):
            message = self._message(node, to)
            self._take(message)
            if again:
                self.world.after(STEP_S, message.function, *message.arguments)
        if node == "R" or what == "Step":
            for worker in [each for each in self._workers(to) if isinstance(each, Scheduler)]:
                turn = next(
                    (
                        pending
                        for pending in self.world.waiting
                        if pending.function == worker.begin_turn
                    ),
                    None,
                )
                if turn is not None and (worker.commands if node == "R" else worker.node == to):
                    self._take(turn)

    def _drop_superseded(self, node: str, to: str) -> None:
        """Leave out a status that a later one on the same channel replaces, as the
        explorer does.
        """
        latest: dict[Any, Waiting] = {}
        for pending in self._messages(node, to):
            _, _, message, incarnation, *_, arguments = pending.arguments[0]
            if message in REPLACED_BY_LATER:
                subject = incarnation, arguments[-1][:-1]
                if subject in latest:
                    self.world.waiting.remove(latest[subject])
                latest[subject] = pending

    def _message(self, node: str, to: str) -> Waiting:
        """The first message on a channel."""
        first = self._messages(node, to)[:1]
        return self._find(f"{to} hears {node}", lambda pending: pending in first)

    def _messages(self, node: str, to: str) -> list[Waiting]:
        """The messages on a channel."""

        def is_wanted(pending: Waiting) -> bool:
            if pending.function.__name__ != "_arrive" or len(pending.arguments) != 1:
                return False
            sender, target = pending.arguments[0][:2]
            return bool(covers(node, sender) and covers(to, target))

        return list(filter(is_wanted, self.world.waiting))

    def lose(self, node: str, to: str) -> None:
        """The first message on a channel is lost."""
        found = self._message(node, to)
        self.world.waiting.remove(found)
        self.world.network.lose(*found.arguments)

    def answer(self, server: str, engine: str, how: str | None, call: str) -> None:
        """Serve an HTTP request and deliver its response, error or timeout."""
        asked = self._find_numbered(
            call, lambda pending, plain: self._is_call(pending, server, engine, plain)
        )
        reply = asked.arguments[-1]
        if how is None:
            self._take(asked)
            if asked.function.__name__ == "_handle":
                self._take(
                    self._find(
                        call,
                        lambda w: w.function.__name__ == "_answer" and w.arguments[-1] is reply,
                    )
                )
            return
        self.world.waiting.remove(asked)
        _, route, detail, *_ = asked.arguments
        if how == " too late":
            self.cluster.server_of("P" + server[1:]).serve(route, detail)
        reply(500 if how == " with an error" else "timeout", None)

    def _is_call(self, pending: Waiting, server: str, engine: str, call: str) -> bool:
        kind, arguments = pending.function.__name__, pending.arguments
        if kind not in ("_handle", "_answer") or not covers(engine, arguments[0]):
            return False
        if pending.function.__self__.name != server:  # type: ignore[attr-defined]
            return False
        if kind == "_handle":
            return call_name(*arguments[:3]) == call
        return call.startswith(arguments[1]) and call.partition(" for ")[2] in ("", arguments[0])

    def ring(self, engine: str, name: str, room: str, attempt: str) -> None:
        """Fire a timeout at its due time. Others that are also due wait for their own line."""
        pair = (int(room), int(attempt))
        for rank in self._ranks(engine):
            due_s = rank.timers.due_s(pair, name)
            if due_s is not None:
                self.world.pass_time(max(self.world.now + STEP_S, due_s))
                rank.timers.ring(pair, name)
                return
        raise Missing(
            f"the order names the deadline {name!r} of room {room}/{attempt}, which does not run"
        )

    # -- writes

    def _write(self, engine: str, name: str) -> Waiting:
        def is_wanted(pending: Waiting) -> bool:
            write = pending.arguments[0] if pending.function.__name__ == "finish" else None
            return (
                isinstance(write, Write)
                and covers(engine, write.source.node)
                and write_name(write) == name
            )

        return self._find(name, is_wanted)

    def end_write(self, engine: str, name: str) -> None:
        """Finish a write: it lands, or fails if its target has died."""
        self._take(self._write(engine, name))

    def fail_write(self, engine: str, unconfirmed: str | None, name: str) -> None:
        """Fail a write. It settles later, unless its end is unconfirmed."""
        found = self._write(engine, name)
        self.world.waiting.remove(found)
        self.failed[name] = found.arguments[0]
        self.cluster.transport.fail(found.arguments[0], 1.0, not unconfirmed)

    def land_write(self, engine: str, name: str) -> None:
        """Place the bytes of a failed write."""
        # a read whose offer was withdrawn
        if name not in self.failed and self.world.topology.mapped:
            self.end_write(engine, name)
            return
        self.cluster.transport.land(self.failed[name], len(self.failed[name].pages))

    def settle_write(self, engine: str, name: str) -> None:
        """Settle a failed write, so that none of its bytes moves any more."""

        def is_wanted(pending: Waiting) -> bool:
            is_settling = pending.function.__name__ in ("_settle_failed", "await_fence")
            return is_settling and write_name(pending.arguments[0]) == name

        self._take(self._find(name, is_wanted))

    def drop_write(self, engine: str, name: str) -> None:
        """The writer destroys the agent of a failed write."""

        def is_wanted(pending: Waiting) -> bool:
            return pending.function.__name__ == "drop" and write_name(pending.arguments[0]) == name

        self._take(self._find(name, is_wanted))

    # -- faults

    def cancel(self, side: str, rid: str) -> None:
        """Cancel a request on one side or on both."""
        leg = None if side == "everybody" else side
        self.cluster.router.cancel(
            self.requests[rid], leg, f"{side}_abort" if leg else "abort_storm"
        )

    def give_up(self, engine: str, node: str, rid: str) -> None:
        """Abort a request on one pipeline stage only."""
        for worker in self._workers(node):
            worker.give_up(self.requests[rid], "stage_abort")

    def call(self, process: str, name: str) -> None:
        """A direct engine makes a call that is legal but not due."""
        workers = [each for each in self._workers(process) if isinstance(each, DirectWorker)]
        if not workers or name not in workers[0].legal_calls():
            raise Missing(f"the order names the call {name!r}, which is not legal at this point")
        workers[0].call(name)

    def suspect_falsely(self, process: str, target: str) -> None:
        """The ranks of a process lose the heartbeats of a live engine."""
        for detector in self._engine(process).detectors:
            if detector.target == target and covers(process, detector.rank.node):
                detector.suspect_falsely()

    def replace(self, engine: str) -> None:
        """A prefill engine is paused, and its successor starts."""
        self.world.emit(FaultBegan(self.world.now, engine, STALE_RESUME, STALE_RESUME, ()))
        self.cluster.replace(self.cluster.prefill[int(engine[1:])])
        self._drop_pending(engine)

    def resume_write(self, process: str, name: str) -> None:
        """A write of the replaced process ends."""
        orphans = self.cluster.transport.orphans.values()
        named = Named(
            {write_name(each): each for each in orphans if covers(process, each.source.node)}
        )
        self.cluster.transport.resume(named[name])

    def bury(self, engine: str) -> None:
        """The replaced process exits."""
        if engine not in self.world.survivors:
            raise Missing(f"the order names the former {engine}, which has not been replaced")
        self.cluster.bury(engine)

    def drain(self, engine: str) -> None:
        """The router drains an engine."""
        self.world.emit(FaultBegan(self.world.now, engine, DRAIN, DRAIN, ()))
        self.cluster.router.drain(engine)

    def leave(self, engine: str) -> None:
        """A drained engine exits."""
        self.cluster.leave(self._engine(engine))
        self._drop_pending(engine)

    def _engine(self, process: str) -> Engine:
        engine = self.cluster.engine(engine_of(process))
        assert engine is not None, "a scenario checks the nodes of its order"
        return engine

    def starve(self, engine: str, name: str) -> None:
        """Run a pending call while every page allocation of the engine fails."""
        with without_memory(self._workers(engine)):
            self.go_on(engine, name)

    def set_back(self, engine: str) -> None:
        """The wall clock of an engine jumps back."""
        for rank in self._ranks(engine):
            rank.timers.jump(-1e9)

    def cut(self, left: str, right: str) -> None:
        """Drop every message that is in flight between two nodes."""

        def is_on_it(pending: Waiting) -> bool:
            return pending.function.__name__ == "_arrive" and {*pending.arguments[0][:2]} == {
                left,
                right,
            }

        self.world.waiting = [pending for pending in self.world.waiting if not is_on_it(pending)]

    def begin_partition(self) -> None:
        """Begin a partition between prefill and decode, which their heartbeats notice."""
        self.world.set_cut(True)
        for engine in (*self.cluster.prefill, *self.cluster.decode):
            self.cluster.disturb(engine.name)

    def end_partition(self, how: str) -> None:
        """End a partition. Its messages were held back like any others."""
        self.world.set_cut(False)
        for left, right in (
            itertools.combinations(self.world.topology.ranks, 2) if how == "are lost" else ()
        ):
            if left[0] != right[0]:
                self.cut(left, right)

    def die(self, engine: str) -> None:
        """An engine dies, and its bootstrap server with it."""
        if engine[0] == "P":
            self.cluster.server_of(engine).stop()
            self.cluster.disturb("B" + engine[1:])
        self._engine(engine).crash()
        self._drop_pending(engine)

    def _drop_pending(self, engine: str) -> None:
        def is_lost(pending: Waiting) -> bool:
            is_message = pending.function.__name__ == "_arrive" and len(pending.arguments) == 1
            return _is_over(pending.function) or (
                is_message and engine_of(pending.arguments[0][1]) == engine
            )

        self.world.waiting = [pending for pending in self.world.waiting if not is_lost(pending)]
        channels = self.world.network.channels
        # so that its successor sees no gap
        for key in [key for key in channels if engine_of(key[1]) == engine]:
            del channels[key]

    def start(self, engine: str) -> None:
        """Start a new instance of an engine that is down."""
        self.cluster.restart(self._engine(engine))

    def restart(self, engine: str) -> None:
        """Kill an engine and start it again, before any peer has noticed."""
        self.die(engine)
        self.start(engine)

    def stop_server(self, server: str, how: str) -> None:
        """A bootstrap server stops listening."""
        self.cluster.server_of("P" + server[1:]).stop()
        self.amnesia[server] = how == "and forgets"
        self.cluster.disturb(server)

    def start_server(self, server: str, amnesia: bool) -> None:
        """Start a bootstrap server again."""
        self.cluster.server_of("P" + server[1:]).start(amnesia)
        self.cluster.disturb(server)


LINES: Final[dict[Form, Callable[..., None]]] = {
    Form.DISPATCH: Order.dispatch,
    Form.DISPATCH_ASTRAY: Order.dispatch,
    Form.REUSE_ROOM: Order.dispatch_again,
    Form.RECEIVE: Order.hear,
    Form.CONTINUE: Order.go_on,
    Form.FORGET: Order.forget,
    Form.ANSWER: Order.answer,
    Form.DEADLINE: Order.ring,
    Form.EXPIRY: Order.ring,
    Form.WAKE: Order.wake,
    Form.PASS_TIME: Order.pass_time,
    Form.END_WRITE: Order.end_write,
    Form.FAIL_WRITE: Order.fail_write,
    Form.LAND_WRITE: Order.land_write,
    Form.SETTLE_WRITE: Order.settle_write,
    Form.DROP_WRITE: Order.drop_write,
    Form.LOSE_WRITE: lambda order, *write: None,
    Form.STALL_WRITE: lambda order, *write: None,
    Form.CLIENT_LEAVES: lambda order, rid: order.cluster.router.client_leaves(rid),
    Form.CANCEL: Order.cancel,
    Form.STAGE_ABORT: Order.give_up,
    Form.NO_MEMORY: Order.starve,
    Form.SET_CLOCK_BACK: Order.set_back,
    Form.PARTITION: Order.cut,
    Form.BEGIN_PARTITION: Order.begin_partition,
    Form.END_PARTITION: Order.end_partition,
    Form.LOSE_MESSAGE: Order.lose,
    Form.CRASH: Order.die,
    Form.START: Order.start,
    Form.RESTART: Order.restart,
    Form.SUSPECT_FALSELY: Order.suspect_falsely,
    Form.REPLACE: Order.replace,
    Form.RESUME_WRITE: Order.resume_write,
    Form.PREDECESSOR_EXITS: Order.bury,
    Form.DRAIN: Order.drain,
    Form.DRAINED: Order.leave,
    Form.ENGINE_CALL: Order.call,
    Form.STOP_SERVER: Order.stop_server,
    Form.HEAL: lambda order: order.world.emit(Healed(order.world.now, "R")),
    Form.SURVEY: lambda order: order.cluster.survey(),
}
"""The method that executes each form of line."""
