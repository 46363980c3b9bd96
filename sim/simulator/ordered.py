"""Executes a scenario's ``order``: a run whose steps happen in a given sequence.

This confirms a counterexample of the explorer with the same ranks and the usual monitors, but with
none of the search's code. Every event is delayed until a step names it. ``sim/inputs/order.py`` has
the kinds of steps.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.order import GAP, LINK_RESTORED, HttpRequest, OrderStep, PendingCall, WriteId
from kvpoll.sim.inputs.order_text import text_of
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.schedulers.direct import DirectWorker, LegalCall
from kvpoll.sim.schedulers.prefill import TAKEN_BY_TURNS
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.call_names import SERVER_START
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.engines import Engine
from kvpoll.sim.simulator.ordered_faults import fault_of
from kvpoll.sim.simulator.ordered_world import (
    STEP_S,
    HeldCall,
    OrderedWorld,
    is_of_dead_process,
)
from kvpoll.sim.simulator.transport import Write
from kvpoll.spec.invariants.monitor import DRAIN, STALE_RESUME
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import FaultBegan, Healed, covers, engine_of
from kvpoll.statemachine.ranks.host import HttpDetail, Request
from kvpoll.statemachine.ranks.messages import Destination
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers

FIRST_ROOM: Final = 1001
"""Requests that name no room get one from this number on.

Rooms that other requests name are skipped.
"""

PROBE: Final = (512, 2)
"""A probe request has this many input and output tokens."""

KeyT = TypeVar("KeyT", str, WriteId)
ValueT = TypeVar("ValueT")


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


def http_request(node: str, route: str, detail: HttpDetail, index: int = 0) -> HttpRequest:
    """Return how an order refers to an HTTP request of the rank ``node``."""
    has_other_ranks = bool(NodeName.parse(node).position)
    return HttpRequest(
        route=route,
        detail=detail if isinstance(detail, str) else None,
        caller=node if has_other_ranks else None,
        index=index,
    )


class PostedChunk(Protocol):
    """What a write of the simulator and one of the explorer have in common."""

    @property
    def chunk(self) -> int: ...
    @property
    def destination(self) -> Destination: ...


def write_id(write: PostedChunk) -> WriteId:
    """Return how an order refers to a write."""
    room, attempt, _ = write.destination.incarnation
    return WriteId(write.chunk, room, attempt, write.destination.node)


def _is_named(write: Write, process: str, name: WriteId) -> bool:
    return covers(process, write.source.node) and write_id(write) == name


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
    """A step of an order names something that is not pending."""


class Named(dict[KeyT, ValueT]):
    """Looks up what a step refers to, and raises Missing if it is unknown."""

    def __missing__(self, key: KeyT) -> ValueT:
        name = key if isinstance(key, str) else text_of(key)
        raise Missing(f"the order names {name!r}, which is not there by then")


class Order:
    """Executes the steps of an order on a cluster.

    asks, requests: the planned and the dispatched requests, by request id.
    failed: the writes that a step has failed.
    amnesia: for each stopped bootstrap server, whether it restarts with empty tables.
    """

    def __init__(self, world: OrderedWorld, cluster: Cluster, asks: Sequence[Ask]) -> None:
        self.world = world
        self.cluster = cluster
        self.asks = Named({ask.rid: ask for ask in asks})
        self.requests: Named[str, Request] = Named()
        self.failed: list[Write] = []
        self.amnesia: dict[str, bool] = {}
        self._fired: set[tuple[str, order.TimerId]] = set()

    def begin_without(self, servers: Sequence[str]) -> None:
        """Start the cluster without these bootstrap servers, which a later step starts."""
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

    def start_up(self, step: order.StartUp) -> None:
        """Start the cluster, which must not have started yet."""
        if any(engine.epoch >= 0 for engine in self.cluster.engines()):
            raise Missing("the cluster has started already; only the first step can start it")
        self.begin_without(step.late_servers)

    def play(self, step: OrderStep) -> None:
        """Execute one step. Raises Missing if what it names is not pending."""
        world = self.world
        if fault := fault_of(step, is_exact=world.as_explored and world.KEEPS_TIME):
            node, kind = fault
            world.emit(FaultBegan(world.now, node, fault=text_of(step), kind=kind, severs=()))
        execute = EXECUTORS[type(step)]
        execute(self, step)
        self.world.pass_time(0.0)
        for call in step.then:
            self._take_call(call)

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

    def _take_call(self, call: PendingCall) -> None:
        """Run a pending call."""
        if call.may_be_absent and not self._named(call.name):
            return
        self._take(self._find_call(call))

    def _named(self, name: str) -> list[HeldCall]:
        return [pending for pending in self.world.waiting if pending.name == name]

    def _find_call(self, call: PendingCall) -> HeldCall:
        return self._nth(text_of(call), self._named(call.name), call.index)

    def _nth(self, what: str, candidates: list[HeldCall], index: int) -> HeldCall:
        wanted = candidates[index : index + 1]
        return self._find(what, lambda pending: pending in wanted)

    def _workers(self, process: str) -> list[Worker]:
        """Return the workers of an engine, or of a part of it."""
        engine = self.cluster.engine(engine_of(process))
        if engine is None:
            return []
        return [worker for node, worker in engine.workers.items() if covers(process, node)]

    def _ranks(self, process: str) -> list[Rank]:
        return [worker.rank for worker in self._workers(process)]

    # -- normal steps

    def dispatch(self, rid: str, shift: int = 0) -> None:
        """Submit a client's request."""
        self.requests[rid] = submit(self.cluster.router, self.asks[rid], shift)

    def reuse_room(self, step: order.ReuseRoom) -> None:
        """Submit a request with the room of another."""
        self.asks[step.rid] = self.asks[step.rid]._replace(room=step.room)
        self.dispatch(step.rid)

    def run_call(self, node: str, call: PendingCall) -> None:
        """Run a pending call, or start a stopped bootstrap server."""
        if node in self.amnesia and call.name == SERVER_START:
            self._server(node).start(self.amnesia.pop(node))
            self.cluster.disturb(node)
        else:
            self._take_call(call)

    def run_expiry(self, step: order.RunExpiry) -> None:
        """Run a pending expiry at its due time."""
        self._take_when_due(self._find_call(step.call))

    def wake(self, step: order.Wake) -> None:
        """Run the earliest delayed call of that name, when it is due."""
        by_due_time = sorted(self._named(step.name), key=lambda pending: pending.due_s)
        earliest = self._nth(step.name, by_due_time, 0)
        if self.world.KEEPS_TIME:  # With ticks, only ``PassTime`` advances the clock.
            self._take(earliest)
        else:
            self._take_when_due(earliest)

    def pass_time(self, step: order.PassTime) -> None:
        """Advance the clock, while all pending calls stay held."""
        self.world.tick(step.seconds)

    def receive_commands(self, step: order.ReceiveCommands) -> None:
        """Deliver the router's commands, and run the scheduler turns that read them."""
        self._deliver("R", step.node, len(step.commands), step.is_duplicated)
        self._take_reading_turns(step.node, is_command=True)

    def receive_response(self, step: order.ReceiveResponse) -> None:
        """Deliver an engine's response to the router."""
        self._deliver(step.process, "R", count=1, is_duplicated=False)

    def receive_message(self, step: order.ReceiveMessage) -> None:
        """Deliver a message, and run the scheduler turn that reads it, if it needs one."""
        if step.message == GAP:  # The order itself names what follows from it.
            channel = self.world.network.channels[step.sender, step.node]
            channel.serial = channel.serial - 1
            channel.has_gap = False
        if step.message in (LINK_RESTORED, GAP):
            peer = step.sender if self.world.as_explored else engine_of(step.sender)
            for rank in self._ranks(step.node):
                rank.restored(peer)
            return

        self.world.drop_superseded(step.sender, step.node)
        names = [pending.parcel.message for pending in self.world.messages(step.sender, step.node)]
        # Repeats that the explorer has left out arrive first.
        skipped = names.index(step.message) if step.message in names else 0
        self._deliver(step.sender, step.node, skipped + 1, step.is_duplicated)
        if step.message in TAKEN_BY_TURNS:
            self._take_reading_turns(step.node, is_command=False)

    def _deliver(self, sender: str, receiver: str, count: int, is_duplicated: bool) -> None:
        """Deliver the first ``count`` messages on a channel."""
        for _ in range(count):
            message = self._message(sender, receiver)
            self._take(message)
            if is_duplicated:
                self.world.duplicate(message)

    def _take_reading_turns(self, process: str, is_command: bool) -> None:
        """Run the held turn of each scheduler that has received a command or a pipeline step."""
        for worker in self._workers(process):
            if not isinstance(worker, Scheduler):
                continue
            has_input = bool(worker.commands) if is_command else worker.node == process
            turns = [held for held in self.world.waiting if held.function == worker.begin_turn]
            if has_input and turns and self.world.is_prompt(turns[0]):
                self._take(turns[0])

    def _message(self, node: str, to: str) -> HeldCall:
        """Return the first message on a channel."""
        return self._nth(f"{to} hears {node}", self.world.messages(node, to), 0)

    def lose_message(self, step: order.LoseMessage) -> None:
        """Drop the first message on a channel."""
        found = self._message(step.process, step.peer)
        self.world.waiting.remove(found)
        self.world.network.lose(found.parcel)

    def _server(self, name: str) -> BootstrapServer:
        return self.cluster.server_of(NodeName.parse(name).served_engine)

    def answer_http(self, step: order.AnswerHttp) -> None:
        """Serve an HTTP request and deliver its response, error or timeout."""
        server = self._server(step.server)
        what = text_of(step.request)
        candidates = [held for held in self.world.waiting if _is_request(held, server, step)]
        asked = self._nth(what, candidates, step.request.index)
        reply = asked.arguments[-1]

        def is_response(pending: HeldCall) -> bool:
            return pending.function == server.deliver_response and pending.arguments[-1] is reply

        if step.http_fault is None:
            self._take(asked)
            if asked.function == server.handle_request:
                self._take(self._find(what, is_response))
            return
        self.world.waiting.remove(asked)
        if step.http_fault is order.HttpFault.ERROR:
            reply(500, None)
        else:
            _, route, detail, *_ = asked.arguments
            server.serve(route, detail)
            reply("timeout", None)

    def fire_timer(self, step: order.FireDeadline | order.FireExpiry) -> None:
        """Fire a timer at its due time. Others that are also due wait for their own step."""
        name = step.timer.timer_name
        room = step.timer.room
        attempt = step.timer.attempt
        for rank in self._ranks(step.process):
            timers = rank.timers
            assert isinstance(timers, Timers), "the simulator's timers have a clock"
            due_s = timers.due_s((room, attempt), name)
            if due_s is not None:
                is_alone = isinstance(step, order.FireDeadline) and step.is_alone
                self.world.pass_time(max(self.world.now + STEP_S, 0.0 if is_alone else due_s))
                timers.fire_now((room, attempt), name)
                self._fired.add((step.process, step.timer))
                return
        # A tombstone is extended until it has some age, which takes the explorer more steps.
        if isinstance(step, order.FireExpiry) and (step.process, step.timer) in self._fired:
            return
        raise Missing(
            f"the order names the deadline {name!r} of room {room}/{attempt}, which does not run"
        )

    # -- writes

    def _find_end(self, process: str, write: WriteId) -> HeldCall:
        """Return the held call that finishes a write."""

        def is_wanted(pending: HeldCall) -> bool:
            is_end = pending.function == self.cluster.transport.finish
            return is_end and _is_named(pending.arguments[0], process, write)

        return self._find(text_of(write), is_wanted)

    def _take_for_write(self, step: order.SettleWrite | order.DropWrite, *methods: object) -> None:
        """Run the first held call of one of these methods of the transport for a write."""

        def is_wanted(pending: HeldCall) -> bool:
            is_method = pending.function in methods
            return is_method and _is_named(pending.arguments[0], step.process, step.write)

        self._take(self._find(text_of(step.write), is_wanted))

    def end_write(self, step: order.EndWrite | order.LandFailedWrite) -> None:
        """Finish a write: it lands, or fails if its target has died."""
        self._take(self._find_end(step.process, step.write))

    def fail_write(self, step: order.FailWrite) -> None:
        """Fail a write. It settles later, unless its end is unconfirmed."""
        found = self._find_end(step.process, step.write)
        self.world.waiting.remove(found)
        write = found.arguments[0]
        self.failed.append(write)
        self.cluster.transport.fail(write, settle_s=1.0, is_confirmed=not step.is_unconfirmed)

    def land_failed_write(self, step: order.LandFailedWrite) -> None:
        """Place the bytes of a failed write."""
        failed: Named[WriteId, Write] = Named(
            {write_id(each): each for each in self.failed if covers(step.process, each.source.node)}
        )
        # A read also fails without a step of its own, when its offer is withdrawn.
        if step.write not in failed and self.world.topology.mapped:
            self.end_write(step)
            return
        write = failed[step.write]
        self.cluster.transport.land(write, len(write.pages))

    def settle_write(self, step: order.SettleWrite) -> None:
        """Settle a failed write, so that none of its bytes moves any more."""
        transport = self.cluster.transport
        self._take_for_write(step, transport.settle_failed, transport.await_fence)

    def drop_write(self, step: order.DropWrite) -> None:
        """Have the writer destroy the agent of a failed write."""
        self._take_for_write(step, self.cluster.transport.drop)

    # -- faults

    def abort(self, step: order.Abort) -> None:
        """Abort a request on one side or on both."""
        request = self.requests[step.rid]
        if step.side is order.AbortingSide.BOTH:
            self.cluster.router.cancel(request, None, "abort_storm")
        else:
            self.cluster.router.cancel(request, step.side.value, f"{step.side}_abort")

    def abort_stage(self, step: order.AbortStage) -> None:
        """Abort a request on one pipeline stage only."""
        for worker in self._workers(step.target):
            worker.give_up(self.requests[step.rid], "stage_abort")

    def call_engine(self, step: order.EngineCall) -> None:
        """Have a direct engine make a call that is legal but not due."""
        call = LegalCall(step.method, step.rid)
        workers = [each for each in self._workers(step.process) if isinstance(each, DirectWorker)]
        if not workers or call not in workers[0].legal_calls():
            name = f"{step.method} {step.rid}"
            raise Missing(f"the order names the call {name!r}, which is not legal at this point")
        workers[0].call(call)

    def suspect_falsely(self, step: order.SuspectFalsely) -> None:
        """Make the ranks of a process miss the heartbeats of a live engine."""
        for detector in self._engine(step.process).detectors:
            if detector.target == step.peer and covers(step.process, detector.rank.node):
                detector.suspect_falsely()

    def replace(self, step: order.Replace) -> None:
        """Pause a prefill engine, and start its successor."""
        engine = step.prefill
        self.world.emit(
            FaultBegan(
                t=self.world.now, node=engine, fault=STALE_RESUME, kind=STALE_RESUME, severs=()
            )
        )
        self.cluster.replace(self.cluster.prefill[NodeName.parse(engine).engine_number])
        self._drop_pending(engine)

    def end_orphan_write(self, step: order.EndOrphanWrite) -> None:
        """Finish a write of the replaced process."""
        orphans: Named[WriteId, Write] = Named()
        for write in self.cluster.transport.orphans.values():
            if covers(step.process, write.source.node):
                orphans[write_id(write)] = write
        self.cluster.transport.resume(orphans[step.write])

    def exit_replaced(self, step: order.ExitReplaced) -> None:
        """Let the replaced process exit."""
        engine = step.prefill
        if engine not in self.world.survivors:
            raise Missing(f"the order names the former {engine}, which has not been replaced")
        self.cluster.end_predecessor(engine)

    def begin_drain(self, step: order.BeginDrain) -> None:
        """Have the router drain an engine."""
        self.world.emit(
            FaultBegan(t=self.world.now, node=step.engine, fault=DRAIN, kind=DRAIN, severs=())
        )
        self.cluster.router.drain(step.engine)

    def exit_drained(self, step: order.ExitDrained) -> None:
        """Let a drained engine exit."""
        self.cluster.leave(self._engine(step.engine))
        self._drop_pending(step.engine)

    def _engine(self, process: str) -> Engine:
        engine = self.cluster.engine(engine_of(process))
        assert engine is not None, "a scenario checks the nodes of its order"
        return engine

    def run_without_memory(self, step: order.RunWithoutMemory) -> None:
        """Run a pending call while every page allocation of the engine fails."""
        with without_memory(self._workers(step.process)):
            self.run_call(step.process, step.call)

    def set_clock_back(self, step: order.SetClockBack) -> None:
        """Set the wall clock of an engine back."""
        for rank in self._ranks(step.process):
            rank.timers.jump(-1e9)

    def cut(self, left: str, right: str) -> None:
        """Drop every message that is in flight between two nodes."""

        def is_on_link(pending: HeldCall) -> bool:
            if not pending.is_message:
                return False
            return {pending.parcel.sender, pending.parcel.receiver} == {left, right}

        self.world.waiting = [pending for pending in self.world.waiting if not is_on_link(pending)]

    def begin_partition(self, step: order.BeginPartition) -> None:
        """Begin a partition between prefill and decode, which their heartbeats notice."""
        self.world.set_cut(True)
        for engine in (*self.cluster.prefill, *self.cluster.decode):
            self.cluster.disturb(engine.name)

    def end_partition(self, step: order.EndPartition) -> None:
        """End a partition. Its messages were held back like any others."""
        self.world.set_cut(False)
        if not step.loses_messages:
            return
        for left, right in itertools.combinations(self.world.topology.ranks, 2):
            if NodeName.parse(left).role != NodeName.parse(right).role:
                self.cut(left, right)

    def crash(self, step: order.Crash | order.Restart) -> None:
        """Kill an engine, and its bootstrap server with it."""
        engine = step.process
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

    def start(self, step: order.Start | order.Restart) -> None:
        """Start a new instance of an engine that is down."""
        self.cluster.restart(self._engine(step.process))

    def restart(self, step: order.Restart) -> None:
        """Kill an engine and start it again, before any peer has noticed."""
        self.crash(step)
        self.start(step)

    def stop_server(self, step: order.StopServer) -> None:
        """Stop a bootstrap server."""
        self._server(step.server).stop()
        self.amnesia[step.server] = step.has_amnesia
        self.cluster.disturb(step.server)

    def ignore(self, step: order.StallWrite | order.LoseDroppedWrite) -> None:
        """No-op: a write moves no bytes anyway until a step names it."""


def _is_request(pending: HeldCall, server: BootstrapServer, step: order.AnswerHttp) -> bool:
    """Return whether a held call is the HTTP request that a step names, or the response to it."""
    if pending.function not in (server.handle_request, server.deliver_response):
        return False
    client, route, detail, *_ = pending.arguments
    wanted = step.request
    if not covers(step.process, client):
        return False
    if pending.function == server.handle_request:
        return http_request(client, route, detail, wanted.index) == wanted
    # A server that is down refuses at once, and its response does not repeat the detail.
    return route == wanted.route and wanted.caller in (None, client)


EXECUTORS: Final[dict[type[OrderStep], Callable[[Order, Any], object]]] = {
    order.Dispatch: lambda self, step: self.dispatch(step.rid),
    order.Misroute: lambda self, step: self.dispatch(step.rid, step.shift),
    order.ReuseRoom: Order.reuse_room,
    order.ClientLeaves: lambda self, step: self.cluster.router.client_leaves(step.rid),
    order.Abort: Order.abort,
    order.AbortStage: Order.abort_stage,
    order.EngineCall: Order.call_engine,
    order.ReceiveCommands: Order.receive_commands,
    order.ReceiveResponse: Order.receive_response,
    order.ReceiveMessage: Order.receive_message,
    order.LoseMessage: Order.lose_message,
    order.BreakLink: lambda self, step: self.cut(step.node, step.other_node),
    order.BeginPartition: Order.begin_partition,
    order.EndPartition: Order.end_partition,
    order.SuspectFalsely: Order.suspect_falsely,
    order.AnswerHttp: Order.answer_http,
    order.RunCall: lambda self, step: self.run_call(step.node, step.call),
    order.RunExpiry: Order.run_expiry,
    order.RunWithoutMemory: Order.run_without_memory,
    order.Wake: Order.wake,
    order.FireDeadline: Order.fire_timer,
    order.FireExpiry: Order.fire_timer,
    order.PassTime: Order.pass_time,
    order.SetClockBack: Order.set_clock_back,
    order.EndWrite: Order.end_write,
    order.FailWrite: Order.fail_write,
    order.StallWrite: Order.ignore,
    order.LandFailedWrite: Order.land_failed_write,
    order.SettleWrite: Order.settle_write,
    order.DropWrite: Order.drop_write,
    order.LoseDroppedWrite: Order.ignore,
    order.EndOrphanWrite: Order.end_orphan_write,
    order.Crash: Order.crash,
    order.Start: Order.start,
    order.Restart: Order.restart,
    order.Replace: Order.replace,
    order.ExitReplaced: Order.exit_replaced,
    order.BeginDrain: Order.begin_drain,
    order.ExitDrained: Order.exit_drained,
    order.StopServer: Order.stop_server,
    order.StartUp: Order.start_up,
    order.Heal: lambda self, step: self.world.emit(Healed(self.world.now, "R")),
    order.Survey: lambda self, step: self.cluster.survey(),
}
"""Maps each kind of step to the function that executes it."""
