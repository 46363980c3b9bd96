"""The cells of a cluster, and its moves without faults: calls, timers, messages and restarts.

There is one cell for each process, and one for each ordered channel between two of them. Three more
hold which processes are up, the remaining faults, and the rooms that take no more writes. Most
moves apply one act to one process (``acts.py``). ``builder.py`` says how they are declared.

Retries, deadlines and expiries wait until nothing else can happen (``search.PATIENCE``), because
they take much longer than a message does. A deadline that passes early is a fault.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator
from functools import partial
from typing import Any, ClassVar, Final

from kvpoll.sim.explorer import acts, budget, writes
from kvpoll.sim.explorer.aims import Aim
from kvpoll.sim.explorer.builder import MEMBERS, MoveBuilder
from kvpoll.sim.explorer.host import REFUSED, SURVIVOR, Members, Step, time_of
from kvpoll.sim.explorer.process import Queue, State, Timer
from kvpoll.sim.explorer.reductions import (
    INJECTED,
    injected,
    is_receipt,
    is_relayed,
    with_injected_aborts,
)
from kvpoll.sim.explorer.system import (
    AT_ONCE,
    CLOSED,
    Cell,
    Channel,
    Kind,
    Outcome,
    System,
    channel_name,
    send,
)
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.order import (
    GAP,
    LINK_RESTORED,
    HttpFault,
    OrderStep,
    PendingCall,
    TimerId,
    Urgency,
)
from kvpoll.sim.schedulers.prefill import REPLACED_BY_LATER, TAKEN_BY_TURNS
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.engines import DecodeEngine, Engine, Place, PrefillEngine
from kvpoll.sim.simulator.ordered import Ask, http_request
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.tables import Role
from kvpoll.spec.timers import TIMERS, limiting
from kvpoll.spec.trace import Answered, FaultBegan, Healed

URGENCIES: Final = {"soon": Urgency.SOON, "later": Urgency.LATER, "again": Urgency.AGAIN}
"""How an order names each queue of pending calls. The fourth, "last", has a step of its own."""

HTTP_STATUSES: Final[dict[HttpFault, int | str]] = {
    HttpFault.ERROR: 500,
    HttpFault.TIMEOUT: "timeout",
}
"""The status that a client sees for each fault of a bootstrap server."""

STOPPING: Final = kinds_with("stops_engine")
"""Faults after which an engine is down."""

RECORD_TIMERS: Final = limiting("record")


class Cluster(MoveBuilder):
    """Builds the ``System`` of one cluster under one profile."""

    EXTRA_MEMBERS: ClassVar[Members] = ()
    """Further entries of ``Members``, in which a subclass keeps what every process can see."""

    @property
    def _has_probes(self) -> bool:
        return any(ask.probe for ask in self.asks)

    def system(self, name: str, add_faults: Callable[[Cluster], None]) -> System:
        """Return the system, with all its moves and its initial state."""
        states, events, members = self._boot()
        cells = [Cell(node, state, self._apply_effects) for node, state in states.items()]
        cells += [Cell(MEMBERS, members), Cell(budget.CELL, budget.budget(self.plan.by_key))]
        cells += [Cell(REFUSED, frozenset(), frozenset.union)]
        cells += [Cell(channel, (), self._append_messages) for channel in self.channels]
        self._add_router_moves()
        for server in self.servers:
            self._add_pending_calls(server)
        for process in self.processes:
            self._add_pending_calls(process)
            self.add_timer_moves(process)
            self._add_commands_and_responses(process)
            self.add_transfer_moves(process)
        self._add_restarts()
        self._add_deliveries()
        add_faults(self)
        return System(
            name=name,
            cells=cells,
            moves=self.moves,
            start=events,
            survey=self._survey,
            has_heal=self._has_probes,
        )

    # -- what a cluster with a clock does differently

    def make_engine(self, engine: str, place: Place) -> Engine:
        """Create the process that runs the engine's ranks at ``place``."""
        name = NodeName.parse(engine)
        engine_class = PrefillEngine if name.is_prefill else DecodeEngine
        return engine_class(self.host, name.engine_number, place)

    def next_asks(self, router: State) -> list[Ask]:
        """Return the next request to dispatch, as a list of at most one."""
        return self.asks[router.admitted : router.admitted + 1]

    def add_timer_moves(self, process: str) -> None:
        """Add the moves in which the timers of a process fire."""
        role = self._role_of(process)
        # Fairness is by move. A timer that restarts itself must not keep the others from firing.
        for names in (TIMERS[role.name], *([name] for name in role.declared.timers)):
            deadlines = partial(self.fire_timers, process, expiries=False, among=names)
            self.add("deadline", process, deadlines, waits="timers")
        expiries = partial(self.fire_timers, process, expiries=True)
        self.add("memory", process, expiries, waits="timers")

    def add_transfer_moves(self, process: str) -> None:
        """Add the moves of the transfers that a process starts."""
        if process in self.prefill_processes:
            writes.add_moves(self, process)

    def add_own_fault(self, aim: Aim) -> bool:
        """Add a fault's moves and return True, if they differ from those in ``faults.py``."""
        return False

    # -- the initial state

    def _boot(self) -> tuple[dict[str, State], tuple[Any, ...], Members]:
        """Start all processes. Returns their states, the events so far, and who is up.

        The search begins with a registered, idle cluster, unless a fault meets its start-up.
        """
        members: Members = tuple((name, False, -1) for name in (*self.servers, *self.engines))
        members += self.EXTRA_MEMBERS
        if self.faults.get("stale_resume", 0):
            members += tuple((SURVIVOR + each.name, False, -1) for each in self.host.prefill)
        late = self.plan.late_servers
        events: list[Any] = [
            FaultBegan(t=0.0, node=server, fault="bootstrap_late", kind="bootstrap_late", severs=())
            for server in late
        ]
        states = {}
        for name, make in self._constructors().items():
            step = self.host.begin(make, members, is_late=name in late)
            states[name] = step.state
            members = step.members
            events += step.events
        if not self.plan.from_start_up:
            events += self._run_until_idle(states, members)
        return states, tuple(events), members

    def _constructors(self) -> dict[str, Callable[[], object]]:
        """Return the function that creates the body of each process."""
        host = self.host
        constructors: dict[str, Callable[[], object]] = {"R": partial(Router, host, host.fleet)}
        for name in self.servers:
            constructors[name] = partial(BootstrapServer, host, name)  # type: ignore[arg-type]
        for name, (engine, place) in host.processes.items():
            constructors[name] = partial(self.make_engine, engine, place)
        return constructors

    def _run_until_idle(self, states: dict[str, State], members: Members) -> list[object]:
        """Run all pending calls and requests. Updates ``states``, and returns the events."""
        events: list[object] = []
        while busy := [name for name, state in states.items() if state.soon or state.calls]:
            name = busy[0]
            state = states[name]
            if state.soon:
                step = self.host.step(state, members, acts.run_pending, 0)
            else:
                server, *_ = state.calls[0]
                states[server], step = self._serve_request(state, members, 0, states[server])
            states[name] = step.state
            events += step.events
        return events

    # -- the router

    def _add_router_moves(self) -> None:
        self.add("step", "R", self._dispatch, budget.CELL)
        self.add("step", "R", partial(self._run_pending, "R", "soon"), waits="soon")
        if self._has_probes:
            # The heal always waits for retries, also where its level does not make it.
            retrying = self.processes if self.has_endless_retries else []
            self.add("memory", "R", self._heal, budget.CELL, *retrying)
        for process in self.leaders:
            act = partial(self._deliver_response, process)
            self.add("step", "R", act, channel_name(process, "R"))

    def _dispatch(
        self, router: State, members: Members, faults_left: budget.Budget
    ) -> Iterator[Outcome]:
        for ask in self.next_asks(router):
            if not ask.probe or faults_left == budget.HEALED:
                step = self.host.step(router, members, acts.dispatch, ask)
                yield self.outcome(step, order.Dispatch(ask.rid), faults_left)

    def _heal(
        self, router: State, members: Members, faults_left: budget.Budget, *retrying: State
    ) -> Iterator[Outcome]:
        """End the fault phase, once the cluster is whole and only probes are left to dispatch."""
        if faults_left == budget.HEALED or router.draining:
            return
        if any(process.again for process in retrying):
            return
        for name, is_up, _ in members:
            should_be_up = not name.startswith(SURVIVOR)
            if is_up != should_be_up:
                return
        if all(ask.probe for ask in self.next_asks(router)):
            healed = Healed(time_of(members), "R")
            after = (router, members, budget.HEALED, *retrying)
            yield Outcome(after, label=order.Heal(), events=(healed,))

    def _deliver_response(
        self, sender: str, router: State, members: Members, channel: Channel
    ) -> Iterator[Outcome]:
        """Deliver an engine's response to its leg of a request."""
        request, side, cause = channel[0]
        step = self.host.step(
            router, members, acts.call_method, "leg_answered", request, side, cause
        )
        outcome = self.outcome(step, order.ReceiveResponse(sender, request.rid, cause), channel[1:])
        if "receipts" in self.reductions:
            is_answered = all(request.rid != each.rid for each in router.active)
            if is_answered:
                outcome = _at_once(outcome)
        if "answered" in self.reductions:
            outcome = self._close_if_answered(outcome, sender)
        yield outcome

    def _close_if_answered(self, outcome: Outcome, sender: str) -> Outcome:
        """The reduction ``answered``: close the router's channels after its last client's answer.

        It would ignore all further responses, because their requests are gone.
        """
        router, members, _ = outcome.after
        if router.active or router.admitted < len(self.asks):
            return outcome
        closed = [(channel_name(each, "R"), CLOSED) for each in self.leaders if each != sender]
        return outcome._replace(
            after=(router, members, CLOSED), effects=(*outcome.effects, *closed)
        )

    # -- pending calls and timers

    def _add_pending_calls(self, process: str) -> None:
        kinds: dict[Queue, Kind] = {
            "soon": "step",
            "later": "retry",
            "again": "deadline",
            "last": "memory",
        }
        for queue, kind in kinds.items():
            act = partial(self._run_pending, process, queue)
            # The only call that a bootstrap server makes soon is its start.
            if queue == "soon" and process in self.servers and process in self.plan.long_outages:
                self.add("late", process, act, waits=queue, ends_outage=True)
            else:
                self.add(kind, process, act, waits=queue)

    def _run_pending(
        self, process: str, queue: Queue, state: State, members: Members
    ) -> Iterator[Outcome]:
        """Run any one call of a queue."""
        names = getattr(state, queue)
        for index, name in enumerate(names):
            call = PendingCall(name, names[:index].count(name))
            if queue == "last":
                label: OrderStep = order.RunExpiry(process, call)
            else:
                label = order.RunCall(process, call, URGENCIES[queue])
            step = self.host.step(state, members, acts.run_pending, index, queue)
            # The call may be the start of a bootstrap server.
            yield self.with_notices(self.outcome(step, label), members)

    def fire_timers(
        self,
        process: str,
        state: State,
        members: Members,
        *,
        expiries: bool,
        is_early: bool = False,
        wait_s: float | None = None,
        among: Container[str] | None = None,
    ) -> Iterator[Outcome]:
        """Fire any one running timer, of the expiries or else of the deadlines.

        is_early: a fault makes it fire.
        wait_s: that fault outlasts only the timers up to this duration.
        among: the names of the only timers to fire.
        """
        take_step = self.fault_step if is_early else self.host.step
        for rank_index, timer in state.timers:
            _, name = timer
            is_expiry = name in RECORD_TIMERS
            if is_expiry != expiries or (among is not None and name not in among):
                continue
            if wait_s is not None and self._duration_s(process, name) > wait_s:
                continue
            step = take_step(state, members, acts.fire_timer, rank_index, timer)
            owner = self.timer_owner(process, state, rank_index, timer)
            if is_expiry:
                yield self.outcome(step, order.FireExpiry(owner, timer_id(timer)))
            else:
                yield self.outcome(step, order.FireDeadline(owner, timer_id(timer), is_early))

    def timer_owner(self, process: str, state: State, rank_index: int, timer: Timer) -> str:
        """Return how an order names a timer's rank. A process stands for the first that has it."""
        if all(index >= rank_index for index, other in state.timers if other == timer):
            return process
        ranks = [rank for rank, owner in self.host.process_of.items() if owner == process]
        return ranks[rank_index]

    def _role_of(self, process: str) -> Role:
        role = "sender" if process in self.prefill_processes else "receiver"
        return self.host.profile.roles[role]

    def _duration_s(self, process: str, timer_name: str) -> float:
        return self.host.profile.number(self._role_of(process).timers[timer_name].lasts)

    # -- the router's commands, and the bootstrap servers' responses

    def _add_commands_and_responses(self, process: str) -> None:
        if process in self.leaders:
            channel = channel_name("R", process)
            self.add("step", process, partial(self._deliver_commands, process), channel)
        for server in self.servers:
            act = partial(self.answer, server, process)
            self.add("step", process, act, server, waits="calls")

    def _deliver_commands(
        self, process: str, state: State, members: Members, channel: Channel
    ) -> Iterator[Outcome]:
        """Deliver the router's commands.

        The reduction ``commands`` delivers any number at once, just before the turn that reads
        them. Until then they lie in a private queue of the process, so the time of their arrival
        cannot be observed.
        """
        is_batched = "commands" in self.reductions
        count_max = len(channel) if is_batched else min(1, len(channel))
        for count in range(1, count_max + 1):
            taken = channel[:count]
            commands = tuple([f"{command[0]} {request.rid}" for request, command in taken])
            step = self.host.step(state, members, acts.deliver_commands, taken, is_batched)
            outcome = self.outcome(step, order.ReceiveCommands(process, commands), channel[count:])
            rooms = {(node, request.pair[0]) for request, _ in taken for node in state.nodes}
            if rooms <= state.ended:
                if "relays" in self.reductions and is_relayed(state, outcome):
                    outcome = _at_once(outcome)
                outcome = self._at_once_if_ignored(outcome, state)
            yield outcome

    def answer(
        self,
        name: str,
        process: str,
        state: State,
        members: Members,
        server: State,
        fault: HttpFault | None = None,
        aim: Aim | None = None,
    ) -> Iterator[Outcome]:
        """Let the bootstrap server ``name`` answer any one pending request of a process.

        fault, aim: how a live server fails the request, and whose requests it fails.
        """
        earlier: list[order.HttpRequest] = []
        for index, (asked, epoch, caller, route, detail) in enumerate(state.calls):
            if asked != name:
                continue
            request = http_request(caller, route, detail)
            earlier_equals = earlier.count(request)
            earlier.append(request)
            if earlier_equals:
                request = http_request(caller, route, detail, index=earlier_equals)
            if aim is not None and not aim.hits_link(name, caller):
                continue
            is_listening = (name, True, epoch) in members
            if fault is None or is_listening:
                server_after, step = self._serve_request(state, members, index, server, fault)
                label = order.AnswerHttp(name, process, request, fault)
                yield self.outcome(step, label, server_after)

    def _serve_request(
        self,
        state: State,
        members: Members,
        index: int,
        server: State,
        fault: HttpFault | None = None,
    ) -> tuple[State, Step]:
        """Serve a request and deliver the response. Returns the server, and the caller's step."""
        name, epoch, caller, route, detail = state.calls[index]
        response: tuple[int | str, object] = ("refused", None)
        served = Step(server, members, sent=(), events=(), marks=())
        is_listening = (name, True, epoch) in members
        # A request that times out has still had its effect. One that gets a 500 has not.
        if is_listening and fault is not HttpFault.ERROR:
            served = self.host.step(server, members, acts.serve, route, detail)
            [(_, response)] = served.sent
        if fault is not None:
            response = (HTTP_STATUSES[fault], None)
        step = self.host.step(state, members, acts.answer, index, *response)
        status, _ = response
        answered = Answered(time_of(members), caller, name, route, status)
        events = (*served.events, answered, *step.events)
        marks = (*served.marks, *step.marks)
        return served.state, step._replace(events=events, marks=marks)

    # -- messages between ranks

    def _add_deliveries(self) -> None:
        for sender, receiver in self.links():
            process = self.host.process_of[receiver]
            act = partial(self.deliver, sender, receiver)
            channel = channel_name(sender, receiver)
            self.add("step", process, act, channel)

    def deliver(
        self, sender: str, to: str, state: State, members: Members, channel: Channel
    ) -> Iterator[Outcome]:
        """Deliver the first message on a channel.

        The reduction ``steps`` delivers a message that is only queued just before the turn that
        reads it. The queue is private, so the time of its arrival cannot be observed.
        """
        if not channel:
            return
        name, content = channel[0]
        begins_turn = "steps" in self.reductions and name in TAKEN_BY_TURNS
        step = self.host.step(state, members, acts.deliver, to, channel[0], begins_turn)
        outcome = self.outcome(step, order.ReceiveMessage(to, sender, name), channel[1:])
        if begins_turn and "relays" in self.reductions and is_relayed(state, outcome):
            outcome = _at_once(outcome)
        if name not in (LINK_RESTORED, GAP):
            room = content.addressed.room
            if (to, room) in state.ended:
                is_noted = "receipts" in self.reductions and is_receipt(state, outcome, to, room)
                outcome = (
                    _at_once(outcome) if is_noted else self._at_once_if_ignored(outcome, state)
                )
        yield outcome

    def _at_once_if_ignored(self, outcome: Outcome, before: State) -> Outcome:
        """The reduction ``unheeded``: deliver a message first if its ended room ignores it.

        An ended room stays ended, so the message could never do more. This needs that no later
        request has the same room.
        """
        is_ignored = outcome.after[0] is before and not outcome.effects and not outcome.events
        return _at_once(outcome) if is_ignored and "unheeded" in self.reductions else outcome

    def _append_messages(self, channel: Channel, messages: Channel) -> Channel:
        """Append messages to a channel, under two reductions.

        ``statuses``: a status replaces an earlier one that is still in flight. A receiver that
        reads both before its turn sees only the later one, and one that reads the first in time
        could have read it before the second was sent.

        ``repeats``: a message that equals one in flight is not sent. Messages state facts, and a
        repeated fact has no effect; without this, timers that keep asking would fill the channel.
        """
        for message in messages:
            if "repeats" in self.reductions and message in channel:
                continue
            if "statuses" in self.reductions and message[0] in REPLACED_BY_LATER:
                # The last field is the status itself. The others say what it is about.
                subject = message[1][:-1]
                channel = tuple([each for each in channel if each[1][:-1] != subject])
            channel = send(channel, message)
        return channel

    # -- starting and stopping

    def _add_restarts(self) -> None:
        if any(self.faults.get(kind, 0) for kind in STOPPING):
            for engine in self.engines:
                first, *others = self.cells_of(engine)
                if engine in self.plan.long_outages:
                    self.add("late", first, self.start, *others, ends_outage=True)
                else:
                    self.add("step", first, self.start, *others)

    def die(self, state: State, members: Members, *others: State) -> Iterator[Outcome]:
        """Kill an engine and its bootstrap server."""
        if state.up:
            yield self.apply_to_engine(
                order.Crash(state.name), (acts.die,), state, members, *others
            )

    def start(self, state: State, members: Members, *others: State) -> Iterator[Outcome]:
        """Restart a dead engine and its bootstrap server."""
        if not state.up:
            label = order.Start(state.name)
            yield self.apply_to_engine(label, (acts.call_method, "start"), state, members, *others)

    def apply_to_engine(
        self, label: OrderStep, act: tuple[Any, ...], state: State, members: Members, *rest: State
    ) -> Outcome:
        """Apply an act, with its arguments, to all ``cells_of`` an engine. Its peers notice."""
        before = members
        others = []
        events: list[object] = []
        sent: list[tuple[str, object]] = []
        for each in rest:
            step = self.host.step(each, members, *act)
            others.append(step.state)
            members = step.members
            events += step.events
            sent += step.sent
        step = self.host.step(state, members, *act)
        step = step._replace(events=(*events, *step.events), sent=(*sent, *step.sent))
        outcome = self.outcome(step, label, *others)
        return self.with_notices(outcome, before, state.name, is_planned=act[0] is acts.leave)

    # -- the steps of faults, under the reduction ``causes``

    def cause(self, name: str) -> str:
        """Return the cause with which a fault of this name ends a request."""
        return INJECTED if "causes" in self.reductions else name

    def fault_step(self, state: State, members: Members, *act: Any) -> Step:
        """Take a step of an engine in which a fault makes a request fail."""
        if "causes" in self.reductions:
            return self.host.step(state, members, injected, *act)
        return self.host.step(state, members, *act)

    def client_leaves(self, router: State, members: Members, rid: str) -> Step:
        """Take the router's step in which a client closes its connection."""
        step = self.host.step(router, members, acts.call_method, "client_leaves", rid)
        return with_injected_aborts(step) if "causes" in self.reductions else step

    # -- callbacks of the search

    def _apply_effects(self, state: State, effects: tuple[object, ...]) -> State:
        return self.host.step(state, (), acts.apply_effects, effects).state

    def _survey(self, cell: str, state: State) -> Iterator[object]:
        """Yield what each rank of an idle process still holds."""
        if cell in self.processes:
            for worker in state.thaw().body.workers.values():
                # No move expires the attempt counts, which would otherwise be reported as a leak.
                worker.rank.numbers.expire(math.inf)
                yield worker.survey()


def timer_id(timer: Timer) -> TimerId:
    """Return how an order refers to a timer."""
    own, name = timer
    return TimerId(name, own.room, own.attempt)


def _at_once(outcome: Outcome) -> Outcome:
    """Mark an outcome as one that the search may take without trying the state's other moves."""
    return outcome._replace(marks=(*outcome.marks, AT_ONCE))
