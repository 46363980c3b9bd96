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
from typing import Any, Final, NamedTuple

from kvpoll.sim.inputs.order import Form
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.schedulers.direct import DirectWorker
from kvpoll.sim.schedulers.prefill import REPLACED_BY_LATER
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.engines import Engine
from kvpoll.sim.simulator.ordered_world import (
    STEP_S,
    HeldCall,
    OrderedWorld,
    is_of_dead_process,
    name_of,
)
from kvpoll.sim.simulator.transport import Write
from kvpoll.spec.invariants.monitor import DRAIN, HELD_BACK, STALE_RESUME
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import FaultBegan, Healed, covers, engine_of
from kvpoll.statemachine.ranks.host import HttpDetail, Request

FIRST_ROOM: Final = 1001
"""Requests that name no room get one from this number on.

Rooms that other requests name are skipped.
"""

PROBE: Final = (512, 2)
"""A probe request has this many input and output tokens."""

GAP: Final = "a gap"
"""A line names this in place of a lost message, when the receiver detects the loss."""

FAULTS: Final = (
    " (with an error|too late|passes early|fails|stands still|has no memory|is set back|cut "
    "off|astray|reuses|twice|falsely|loses)"
)
"""Matches the lines that inject a fault."""

RENAMED: Final = {
    "_fail_unconfirmed_retry": "_use_overdue",
    "_end_announcement": "_request_overdue",
}
"""Maps the names of calls in the orders of earlier releases to today's."""

FORMER_DEVICE_CHECK: Final = r"_send_computed( #\d+)?"
"""Before 0.5.0 each request polled the device itself. One check now serves all, so a later line may
find none.
"""


class Ask(NamedTuple):
    """Plans one request and its room. A ``probe`` is sent after the faults have ended."""

    rid: str
    room: int
    input_tokens: int
    output_tokens: int
    probe: bool = False


def asks_of(requests: Sequence[Arrival], probes: int, hostile_s: float = float("inf")) -> list[Ask]:
    """Name the requests r0, r1, ..., give them rooms, and add one probe if there are any.

    A retry that is listed for a time after ``hostile_s`` waits for the end of the faults, as a
    probe does.
    """
    named_rooms = {request.room for request in requests}
    free_rooms = (room for room in itertools.count(FIRST_ROOM) if room not in named_rooms)
    asks: list[Ask] = []
    for number, request in enumerate(requests):
        room = next(free_rooms) if request.room is None else request.room
        is_late_retry = request.t > hostile_s and any(ask.room == room for ask in asks)
        asks.append(
            Ask(
                rid=f"r{number}",
                room=room,
                input_tokens=request.input_tokens,
                output_tokens=request.output_tokens,
                probe=is_late_retry,
            )
        )
    if probes:
        asks.append(Ask("probe0", next(free_rooms), *PROBE, probe=True))
    return asks


def call_name(node: str, route: str, detail: HttpDetail) -> str:
    """Return the name of an HTTP request in an order.

    It includes the caller if its engine has several ranks.
    """
    call = f"{route} {detail}" if isinstance(detail, str) else route
    return f"{call} for {node}" if NodeName.parse(node).position else call


def write_name(write: Any) -> str:
    """Return the name of a write in an order."""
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


def submit(router: Router, ask: Ask, shift: int = 0) -> Request:
    """Submit a client's request, which the router misroutes by ``shift`` DP ranks."""
    dp = router.fleet.prefill.sizes.dp
    router.override = (lambda request: (request.prefill_dp + shift) % dp) if shift else None
    request = router.submit(ask.rid, ask.input_tokens, ask.output_tokens, ask.room)
    router.override = None
    return request


class Missing(BadInput):
    """A line of an order names a step that is not pending."""


class Named(dict[str, Any]):
    """Looks up values by name, and raises Missing for an unknown one."""

    def __missing__(self, name: str) -> Any:
        raise Missing(f"the order names {name!r}, which is not there by then")


class Order:
    """Carries out the lines of an order on a cluster.

    asks, requests: the planned and the dispatched requests, by request id.
    failed: the writes that a line has failed, by name.
    amnesia: for each stopped bootstrap server, whether it restarts with empty tables.
    """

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
                FaultBegan(
                    t=self.world.now,
                    node=server,
                    fault="bootstrap_late",
                    kind="bootstrap_late",
                    severs=(),
                )
            )
            self.amnesia[server] = True
        self.cluster.start(servers)

    def play(self, line: str) -> None:
        """Execute one line. Raises Missing if its step is not pending."""
        for old, new in RENAMED.items():
            line = line.replace(old, new)
        what, *following_calls = line.split(" + ")
        if re.search(FAULTS, what):
            kind = HELD_BACK if " early" in what else "order"
            self.world.emit(
                FaultBegan(t=self.world.now, node="R", fault=what, kind=kind, severs=())
            )
        for pattern, act in LINES.items():
            found = re.fullmatch(pattern, what)
            if found is not None:
                act(self, *found.groups())
                self.world.pass_time(0.0)
                for name in following_calls:
                    self._take_named(name)
                return
        raise Missing(f"the order names {what!r}, and nothing of that form can happen")

    def _find(self, what: str, is_wanted: Callable[[HeldCall], bool]) -> HeldCall:
        found = next(filter(is_wanted, self.world.waiting), None)
        if found is None:
            raise Missing(f"the order names {what!r}, which does not wait to happen")
        return found

    def _take(self, found: HeldCall) -> None:
        """Run a held call one step from now, and then all that follows from it without delay."""
        self.world.waiting.remove(found)
        self.world.pass_time(self.world.now + STEP_S)
        found.function(*found.arguments)
        self.world.pass_time(0.0)

    def _take_when_due(self, found: HeldCall) -> None:
        self.world.pass_time(found.due_s)
        self._take(found)

    def _take_named(self, name: str) -> None:
        """Run the pending call of that name."""
        name, is_former = re.subn(FORMER_DEVICE_CHECK, "_check_device", name)
        if not is_former or any(pending.name == name for pending in self.world.waiting):
            self._take(self._find_numbered(name, lambda pending, plain: pending.name == plain))

    def _find_numbered(self, name: str, has_name: Callable[[HeldCall, str], bool]) -> HeldCall:
        """Return the pending call of that name. A suffix " #2" selects the second of several."""
        plain, _, number = name.partition(" #")
        named = [pending for pending in self.world.waiting if has_name(pending, plain)]
        index = int(number) - 1 if number.isdecimal() else 0
        wanted = named[index:][:1]
        return self._find(name, lambda pending: pending in wanted)

    def _workers(self, process: str) -> list[Worker]:
        """Return the workers of an engine, or of a part of it."""
        engine = self.cluster.engine(engine_of(process))
        if engine is None:
            return []
        return [worker for node, worker in engine.workers.items() if covers(process, node)]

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

    def run_call(self, node: str, name: str) -> None:
        """Run a pending call, or start a stopped bootstrap server."""
        if node in self.amnesia and name == "start":
            self.start_server(node, self.amnesia.pop(node))
            return
        self._take_named(name)

    def forget(self, node: str, name: str) -> None:
        """Run a pending expiry at its due time."""
        self._take_when_due(self._find(name, lambda pending: name_of(pending.function) == name))

    def wake(self, node: str, name: str) -> None:
        """Fire the earliest timer of that name, when it is due."""
        named = [pending for pending in self.world.waiting if pending.name == name]
        earliest = min(named, key=lambda pending: pending.due_s, default=None)
        # With ticks, only lines pass time.
        take = self._take if self.world.KEEPS_TIME else self._take_when_due
        take(self._find(name, lambda pending: pending is earliest))

    def pass_time(self, seconds: str) -> None:
        """Advance the clock, while all pending calls stay held."""
        self.world.pass_time(self.world.now + float(seconds))

    def receive(self, to: str, node: str, again: str | None, what: str) -> None:
        """Deliver a message, and run the scheduler turn that reads it, if it needs one."""
        if what == GAP:  # The order itself names what follows from it.
            channel = self.world.network.channels[node, to]
            channel.serial = channel.serial - 1
            channel.has_gap = False
        if what in ("link restored", GAP):
            for rank in self._ranks(to):
                rank.restored(engine_of(node))
            return

        self._drop_superseded(node, to)
        names = [pending.parcel.message for pending in self._messages(node, to)]
        # Repeats that the explorer has left out arrive first.
        skipped = names.index(what) if what in names else 0
        count = len(what.split(", ")) if node == "R" else 1 + skipped
        for _ in range(count):
            message = self._message(node, to)
            self._take(message)
            if again:
                self.world.after(STEP_S, message.function, *message.arguments)
        if node == "R" or what == "Step":
            self._take_reading_turns(to, is_command=node == "R")

    def _take_reading_turns(self, process: str, is_command: bool) -> None:
        """Run the held turn of each scheduler that has received a command or a pipeline step."""
        for worker in self._workers(process):
            if not isinstance(worker, Scheduler):
                continue
            has_input = bool(worker.commands) if is_command else worker.node == process
            turns = [held for held in self.world.waiting if held.function == worker.begin_turn]
            if has_input and turns:
                self._take(turns[0])

    def _drop_superseded(self, node: str, to: str) -> None:
        """Drop each status that a later one on the channel replaces, as the explorer does."""
        latest: dict[Any, HeldCall] = {}
        for pending in self._messages(node, to):
            parcel = pending.parcel
            if parcel.message in REPLACED_BY_LATER:
                status = parcel.arguments[-1]
                subject = (parcel.incarnation, status.stage, status.rid)
                if subject in latest:
                    self.world.waiting.remove(latest[subject])
                latest[subject] = pending

    def _message(self, node: str, to: str) -> HeldCall:
        """Return the first message on a channel."""
        first = self._messages(node, to)[:1]
        return self._find(f"{to} hears {node}", lambda pending: pending in first)

    def _messages(self, node: str, to: str) -> list[HeldCall]:
        """Return the messages on a channel."""
        return [
            pending
            for pending in self.world.waiting
            if pending.is_message
            and covers(node, pending.parcel.sender)
            and covers(to, pending.parcel.receiver)
        ]

    def lose(self, node: str, to: str) -> None:
        """Drop the first message on a channel."""
        found = self._message(node, to)
        self.world.waiting.remove(found)
        self.world.network.lose(found.parcel)

    def answer(self, server: str, engine: str, how: str | None, call: str) -> None:
        """Serve an HTTP request and deliver its response, error or timeout."""
        asked = self._find_numbered(
            call, lambda pending, plain: self._is_call(pending, server, engine, plain)
        )
        reply = asked.arguments[-1]

        def is_response(pending: HeldCall) -> bool:
            return pending.function.__name__ == "_answer" and pending.arguments[-1] is reply

        if how is None:
            self._take(asked)
            if asked.function.__name__ == "_handle":
                self._take(self._find(call, is_response))
            return
        self.world.waiting.remove(asked)
        _, route, detail, *_ = asked.arguments
        if how == " too late":
            self.cluster.server_of(NodeName.parse(server).served_engine).serve(route, detail)
        reply(500 if how == " with an error" else "timeout", None)

    def _is_call(self, pending: HeldCall, server: str, engine: str, call: str) -> bool:
        """Return whether a held call is this HTTP request of an engine, or the response to it."""
        step = pending.function.__name__
        if step not in ("_handle", "_answer"):
            return False
        client, route, detail, *_ = pending.arguments
        owner = getattr(pending.function, "__self__", None)
        if owner is None or owner.name != server or not covers(engine, client):
            return False
        if step == "_handle":
            return call_name(client, route, detail) == call
        _, _, named_client = call.partition(" for ")
        return call.startswith(route) and named_client in ("", client)

    def fire_timeout(self, engine: str, name: str, room: str, attempt: str) -> None:
        """Fire a timeout at its due time. Others that are also due wait for their own line."""
        pair = (int(room), int(attempt))
        for rank in self._ranks(engine):
            due_s = rank.timers.due_s(pair, name)
            if due_s is not None:
                self.world.pass_time(max(self.world.now + STEP_S, due_s))
                rank.timers.fire_now(pair, name)
                return
        raise Missing(
            f"the order names the deadline {name!r} of room {room}/{attempt}, which does not run"
        )

    # -- writes

    def _write(self, engine: str, name: str) -> HeldCall:
        def is_wanted(pending: HeldCall) -> bool:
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
        write = found.arguments[0]
        self.failed[name] = write
        self.cluster.transport.fail(write, settle_s=1.0, is_confirmed=not unconfirmed)

    def land_write(self, engine: str, name: str) -> None:
        """Place the bytes of a failed write."""
        # A read also fails without a line of its own, when its offer is withdrawn.
        if name not in self.failed and self.world.topology.mapped:
            self.end_write(engine, name)
            return
        self.cluster.transport.land(self.failed[name], len(self.failed[name].pages))

    def settle_write(self, engine: str, name: str) -> None:
        """Settle a failed write, so that none of its bytes moves any more."""

        def is_wanted(pending: HeldCall) -> bool:
            is_settling = pending.function.__name__ in ("_settle_failed", "await_fence")
            return is_settling and write_name(pending.arguments[0]) == name

        self._take(self._find(name, is_wanted))

    def drop_write(self, engine: str, name: str) -> None:
        """Have the writer destroy the agent of a failed write."""

        def is_wanted(pending: HeldCall) -> bool:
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
        """Have a direct engine make a call that is legal but not due."""
        workers = [worker for worker in self._workers(process) if isinstance(worker, DirectWorker)]
        if not workers or name not in workers[0].legal_calls():
            raise Missing(f"the order names the call {name!r}, which is not legal at this point")
        workers[0].call(name)

    def suspect_falsely(self, process: str, target: str) -> None:
        """Make the ranks of a process miss the heartbeats of a live engine."""
        for detector in self._engine(process).detectors:
            if detector.target == target and covers(process, detector.rank.node):
                detector.suspect_falsely()

    def replace(self, engine: str) -> None:
        """Pause a prefill engine, and start its successor."""
        self.world.emit(
            FaultBegan(
                t=self.world.now, node=engine, fault=STALE_RESUME, kind=STALE_RESUME, severs=()
            )
        )
        self.cluster.replace(self.cluster.prefill[NodeName.parse(engine).engine_number])
        self._drop_pending(engine)

    def resume_write(self, process: str, name: str) -> None:
        """Finish a write of the replaced process."""
        orphans = self.cluster.transport.orphans.values()
        named = Named(
            {write_name(write): write for write in orphans if covers(process, write.source.node)}
        )
        self.cluster.transport.resume(named[name])

    def end_predecessor(self, engine: str) -> None:
        """Let the replaced process exit."""
        if engine not in self.world.survivors:
            raise Missing(f"the order names the former {engine}, which has not been replaced")
        self.cluster.end_predecessor(engine)

    def drain(self, engine: str) -> None:
        """Have the router drain an engine."""
        self.world.emit(
            FaultBegan(t=self.world.now, node=engine, fault=DRAIN, kind=DRAIN, severs=())
        )
        self.cluster.router.drain(engine)

    def leave(self, engine: str) -> None:
        """Let a drained engine exit."""
        self.cluster.leave(self._engine(engine))
        self._drop_pending(engine)

    def _engine(self, process: str) -> Engine:
        engine = self.cluster.engine(engine_of(process))
        assert engine is not None, "a scenario checks the nodes of its order"
        return engine

    def run_without_memory(self, engine: str, name: str) -> None:
        """Run a pending call while every page allocation of the engine fails."""
        with without_memory(self._workers(engine)):
            self.run_call(engine, name)

    def set_back(self, engine: str) -> None:
        """Set the wall clock of an engine back."""
        for rank in self._ranks(engine):
            rank.timers.jump(-1e9)

    def cut(self, left: str, right: str) -> None:
        """Drop every message that is in flight between two nodes."""

        def is_on_link(pending: HeldCall) -> bool:
            if not pending.is_message:
                return False
            return {pending.parcel.sender, pending.parcel.receiver} == {left, right}

        self.world.waiting = [pending for pending in self.world.waiting if not is_on_link(pending)]

    def begin_partition(self) -> None:
        """Begin a partition between prefill and decode, which their heartbeats notice."""
        self.world.set_cut(True)
        for engine in (*self.cluster.prefill, *self.cluster.decode):
            self.cluster.disturb(engine.name)

    def end_partition(self, how: str) -> None:
        """End a partition. Its messages were held back like any others."""
        self.world.set_cut(False)
        if how != "are lost":
            return
        for left, right in itertools.combinations(self.world.topology.ranks, 2):
            if NodeName.parse(left).role != NodeName.parse(right).role:
                self.cut(left, right)

    def die(self, engine: str) -> None:
        """Kill an engine, and its bootstrap server with it."""
        if NodeName.parse(engine).is_prefill:
            self.cluster.server_of(engine).stop()
            self.cluster.disturb(NodeName.parse(engine).bootstrap_server)
        self._engine(engine).crash()
        self._drop_pending(engine)

    def _drop_pending(self, engine: str) -> None:
        """Drop the held calls of an engine that has stopped, and the messages to it."""

        def is_lost(pending: HeldCall) -> bool:
            is_incoming = pending.is_message and engine_of(pending.parcel.receiver) == engine
            return is_incoming or is_of_dead_process(pending.function)

        self.world.waiting = [pending for pending in self.world.waiting if not is_lost(pending)]
        # Its channels start afresh, so that its successor sees no gap.
        channels = self.world.network.channels
        for sender, receiver in list(channels):
            if engine_of(receiver) == engine:
                del channels[sender, receiver]

    def start(self, engine: str) -> None:
        """Start a new instance of an engine that is down."""
        self.cluster.restart(self._engine(engine))

    def restart(self, engine: str) -> None:
        """Kill an engine and start it again, before any peer has noticed."""
        self.die(engine)
        self.start(engine)

    def stop_server(self, server: str, how: str) -> None:
        """Stop a bootstrap server."""
        self.cluster.server_of(NodeName.parse(server).served_engine).stop()
        self.amnesia[server] = how == "and forgets"
        self.cluster.disturb(server)

    def start_server(self, server: str, amnesia: bool) -> None:
        """Start a bootstrap server again."""
        self.cluster.server_of(NodeName.parse(server).served_engine).start(amnesia)
        self.cluster.disturb(server)


LINES: Final[dict[Form, Callable[..., None]]] = {
    Form.DISPATCH: Order.dispatch,
    Form.DISPATCH_ASTRAY: Order.dispatch,
    Form.REUSE_ROOM: Order.dispatch_again,
    Form.RECEIVE: Order.receive,
    Form.CONTINUE: Order.run_call,
    Form.FORGET: Order.forget,
    Form.ANSWER: Order.answer,
    Form.DEADLINE: Order.fire_timeout,
    Form.EXPIRY: Order.fire_timeout,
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
    Form.NO_MEMORY: Order.run_without_memory,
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
    Form.PREDECESSOR_EXITS: Order.end_predecessor,
    Form.DRAIN: Order.drain,
    Form.DRAINED: Order.leave,
    Form.ENGINE_CALL: Order.call,
    Form.STOP_SERVER: Order.stop_server,
    Form.HEAL: lambda order: order.world.emit(Healed(order.world.now, "R")),
    Form.SURVEY: lambda order: order.cluster.survey(),
}
"""Maps each form of line to the method that executes it."""
