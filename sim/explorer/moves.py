"""The cells and moves of a cluster: its state, and what may happen next.

There is one cell for each process, one for each ordered channel between two of them, one for which
processes are up, and one for the remaining faults. Each move applies one event to one process
(``acts.py``). *Patient* moves wait until nothing else can happen: deadlines, retries, and expiries.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from operator import attrgetter
from typing import Any, ClassVar, Final

from kvpoll.sim.explorer import acts, budget
from kvpoll.sim.explorer.host import REFUSED, SURVIVOR, Host, Lives, State, Step, Write, time_of
from kvpoll.sim.explorer.reductions import (
    ALL,
    INJECTED,
    OF_PROOFS,
    applicable,
    injected,
    is_receipt,
    is_relayed,
    tidying,
    with_hidden_steps,
    with_injected_aborts,
)
from kvpoll.sim.explorer.system import (
    AT_ONCE,
    CLEAR,
    CLOSED,
    OWED,
    Cell,
    Move,
    Outcome,
    System,
    has_news,
    send,
)
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.prefill import REPLACED_BY_LATER, TAKEN_BY_TURNS
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.simulated import is_fenced, is_refused
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.engines import DecodeEngine, Engine, Place, PrefillEngine
from kvpoll.sim.simulator.ordered import GAP, Ask, call_name, write_name
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import FaultBegan, Healed, WriteLanded
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.engine import MEMORIES
from kvpoll.statemachine.ranks.host import engine_of

HEAL: Final = "the faults are over"
"""The name of the move that ends the fault phase. All processes are then up, and the probes are
sent.
"""

STOPPING: Final = kinds_with("stops_engine")
"""Faults after which an engine is down."""

LIVES: Final = "lives"
Act = Callable[..., Iterator[Outcome]]
Room = tuple[str, Incarnation]
"""A rank, and its room."""


def _at_once(outcome: Outcome) -> Outcome:
    return outcome._replace(marks=(*outcome.marks, AT_ONCE))


class Cluster:
    """Builds the ``System`` of one cluster under one profile. faults: the fault budget by kind, and
    its "total".
    """

    HOST: ClassVar[type[Host]] = Host
    CLOCKS: ClassVar[Lives] = ()

    def __init__(
        self,
        protocol: Protocol,
        profile: Profile,
        topology: Topology,
        asks: list[Ask],
        faults: dict[str, int],
        reductions: frozenset[str] = ALL - OF_PROOFS,
    ) -> None:
        reductions = applicable(reductions, profile, asks, faults)
        self.host = self.HOST(protocol, profile, topology)
        self.host.tidying = tidying(reductions, len(asks))
        self.topology = topology
        self.asks = asks
        self.faults = faults
        self.reductions = reductions
        self.moves: list[Move] = []
        self.engines = [each.name for each in (*self.host.prefill, *self.host.decode)]
        self.parts = list(self.host.parts)
        self.leaders = [part for part, (_, (_, stage)) in self.host.parts.items() if stage == 0]
        self.servers = [each.server for each in self.host.prefill]

    def system(self, name: str, add_faults: Callable[[Cluster], None]) -> System:
        """The system in its initial state: up, registered and idle or, if bootstrap servers may be
        late, not yet started.
        """
        states, events, lives = self._boot()
        cells = [Cell(node, state, self._affect) for node, state in states.items()]
        cells += [Cell(LIVES, lives), Cell(budget.CELL, budget.budget(self.faults))]
        cells += [Cell(REFUSED, frozenset[Room](), frozenset.union)]
        cells += [Cell(channel, (), self._post) for channel in self.channels()]
        self._of_the_router()
        for server in self.servers:
            self._of_any(server)
        for part in self.parts:
            self._of_any(part)
            self._of_a_part(part)
            self.of_transfers(part)
        for engine in self.engines if any(self.faults.get(kind, 0) for kind in STOPPING) else ():
            self.add(f"{engine} starts again", "step", *self.of_engine(engine, self.start))
        for left, right in self.links():
            heard = partial(self.hear, right), f"{left} > {right}"
            self.add(f"{right} hears {left}", "step", self.host.process_of[right], *heard)
        add_faults(self)
        return System(name, cells, self.moves, events, self._survey)

    def links(self) -> Iterator[tuple[str, str]]:
        """Ranks that send messages to each other: those of two engines, and those of
        one pipeline.
        """
        for left, own in self.host.process_of.items():
            for right, other in self.host.process_of.items():
                is_pipeline = (
                    NodeName.parse(left).is_prefill
                    and own != other
                    and engine_of(left) == engine_of(right)
                )
                if NodeName.parse(left).role != NodeName.parse(right).role or is_pipeline:
                    yield left, right

    def channels(self) -> list[str]:
        """The cells of all channels."""
        with_router = [pair for part in self.leaders for pair in (("R", part), (part, "R"))]
        return [f"{left} > {right}" for left, right in (*with_router, *self.links())]

    def make_engine(self, engine: str, place: Place) -> Engine:
        """Create the process that runs the engine's ranks at ``place``."""
        name = NodeName.parse(engine)
        engine_class = PrefillEngine if name.is_prefill else DecodeEngine
        return engine_class(self.host, name.engine_number, place)

    def _boot(self) -> tuple[dict[str, State], tuple[Any, ...], Lives]:
        host, states = self.host, dict[str, State]()
        lives: Lives = (
            tuple((name, False, -1) for name in (*self.servers, *self.engines)) + self.CLOCKS
        )
        if self.faults.get("stale_resume", 0):
            lives += tuple((SURVIVOR + each.name, False, -1) for each in host.prefill)
        makers: dict[str, Callable[[], Any]] = {"R": partial(Router, host, host.fleet)}
        makers |= {name: partial(BootstrapServer, host, name) for name in self.servers}  # type: ignore[arg-type]
        for name, (engine, place) in host.parts.items():
            makers[name] = partial(self.make_engine, engine, place)
        late = self.servers if self.faults.get("bootstrap_late", 0) else []
        events: list[Any] = [
            FaultBegan(0.0, server, "bootstrap_late", "bootstrap_late", ()) for server in late
        ]
        for name, make in makers.items():
            step = host.begin(make, lives, name in late)
            states[name], lives = step.state, step.lives
            events += step.events
        while not late and (
            busy := next((name for name, each in states.items() if each.soon or each.calls), None)
        ):
            if states[busy].soon:
                step = host.step(states[busy], lives, acts.go_on, 0)
            else:
                server = states[busy].calls[0][0]
                states[server], step = self._ask(states[busy], lives, 0, states[server])
            states[busy] = step.state
            events += step.events
        return states, tuple(events), lives

    # -- adding moves

    def add(
        self,
        name: str,
        kind: str,
        node: str,
        act: Act,
        *others: str,
        waits: str = "",
        optional: bool = False,
    ) -> None:
        """Add a move of one process. kind: one of ``system.OWED``, or the fault kind that it
        spends.

        A move that is no fault is tried only if its last cell, when that is a channel, holds a
        message; or else if the ``State`` attribute named by ``waits`` is not empty.
        """
        scope = (node, LIVES, *others)
        if kind in OWED:
            hears = " > " in scope[-1]
            needs = (scope[-1], has_news) if hears else (node, attrgetter(waits)) if waits else None
            self.moves.append(Move(name, kind, scope, act, optional, hears, needs))  # type: ignore[arg-type]
        elif self.faults.get(kind, 0):
            self.moves.append(budget.fault(name, kind, scope, act))

    def add_own_fault(self, kind: str) -> bool:
        """Add the moves of a fault that acts differently in this kind of cluster. Returns whether
        it is one.
        """
        return False

    def cause(self, name: str) -> str:
        """The cause with which a fault of this name ends a request."""
        return INJECTED if "causes" in self.reductions else name

    def fault_step(self, state: State, lives: Lives, *act: Any) -> Step:
        """A step of an engine in which a fault makes a request fail."""
        return self.host.step(
            state, lives, *((injected, *act) if "causes" in self.reductions else act)
        )

    def client_leaves(self, router: State, lives: Lives, rid: str) -> Step:
        """The step of the router in which a client closes its connection."""
        step = self.host.step(router, lives, acts.tell, "client_leaves", rid)
        return with_injected_aborts(step) if "causes" in self.reductions else step

    def outcome(self, step: Step, label: str, *others: Any) -> Outcome:
        """Convert a process's step to an ``Outcome``. others: the new values of the remaining cells
        in the scope.
        """
        step, then = with_hidden_steps(self.host, step, self.reductions)
        label = " + ".join([label, *then]) if then else label
        return tuple.__new__(
            Outcome, ((step.state, step.lives, *others), label, step.sent, step.events, step.marks)
        )

    def with_news(
        self, outcome: Outcome, before: Lives, own: str, is_planned: bool = False
    ) -> Outcome:
        """Add to an outcome the effects of processes that started or stopped in it.

        Their watchers are notified, and messages to a dead engine are dropped. own: the engine that
        the move itself acts on. is_planned: that engine has drained, so no request waits for it.
        """
        if outcome.after[1] == before:
            return outcome
        news: list[tuple[str, Any]] = []
        for (name, was_up, _), (_, is_up, _) in zip(before, outcome.after[1], strict=True):
            if was_up != is_up:
                news += [
                    (part, (acts.disturb, name.removeprefix(SURVIVOR)))
                    for part in self.parts
                    if engine_of(part) != own
                ]
            if was_up and not is_up and name in self.engines:
                news.append(
                    ("R", (acts.tell, "engine_drained" if is_planned else "engine_crashed", name))
                )
                news += [
                    (each, CLEAR)
                    for each in self.channels()
                    if engine_of(each.split(" ")[2]) == name
                ]
        return outcome._replace(effects=(*outcome.effects, *news)) if news else outcome

    # -- the router

    def _of_the_router(self) -> None:
        self.add("R dispatches", "step", "R", self._dispatch, budget.CELL)
        self.add("R goes on", "step", "R", partial(self._go_on, "soon"), waits="soon")
        if any(ask.probe for ask in self.asks):
            self.add(HEAL, "memory", "R", self._heal, budget.CELL)
        for part in self.leaders:
            self.add(f"R hears {part}", "step", "R", partial(self._hear_leg, part), f"{part} > R")

    def next_asks(self, router: State) -> list[Ask]:
        """The next request to dispatch, as a list of at most one."""
        return self.asks[router.admitted : router.admitted + 1]

    def _dispatch(self, router: State, lives: Lives, left: budget.Budget) -> Iterator[Outcome]:
        for ask in self.next_asks(router):
            if not ask.probe or left == budget.HEALED:
                yield self.outcome(self.host.step(router, lives, acts.dispatch, ask), ask.rid, left)

    def _heal(self, router: State, lives: Lives, left: budget.Budget) -> Iterator[Outcome]:
        """End the fault phase, once every process is up and all requests except the probes are
        dispatched.
        """
        is_up = all(up != (SURVIVOR in name) for name, up, _ in lives) and not router.draining
        if left != budget.HEALED and is_up and all(ask.probe for ask in self.next_asks(router)):
            yield Outcome((router, lives, budget.HEALED), "", events=(Healed(time_of(lives), "R"),))

    def _hear_leg(
        self, own: str, router: State, lives: Lives, channel: tuple[Any, ...]
    ) -> Iterator[Outcome]:
        request, _, cause = channel[0]
        step = self.host.step(router, lives, acts.tell, "leg_answered", *channel[0])
        outcome = self.outcome(step, f"{cause or 'first token'} of {request.rid}", channel[1:])
        if "receipts" in self.reductions and all(request.rid != each.rid for each in router.active):
            outcome = _at_once(outcome)
        yield self._answered(outcome, own) if "answered" in self.reductions else outcome

    def _answered(self, outcome: Outcome, own: str) -> Outcome:
        """The reduction ``answered``: a router that has answered all its clients ignores further
        responses, because their requests are gone. So its channels are closed.
        """
        router, lives, _ = outcome.after
        if router.active or router.admitted < len(self.asks):
            return outcome
        others = [f"{part} > R" for part in self.leaders if part != own]
        closed = tuple((name, CLOSED) for name in others)
        return outcome._replace(after=(router, lives, CLOSED), effects=(*outcome.effects, *closed))

    # -- processes

    def _of_any(self, name: str) -> None:
        self.add(f"{name} goes on", "step", name, partial(self._go_on, "soon"), waits="soon")
        self.add(
            f"{name} goes on later", "retry", name, partial(self._go_on, "later"), waits="later"
        )
        self.add(
            f"{name} tries again", "deadline", name, partial(self._go_on, "again"), waits="again"
        )
        self.add(f"{name} forgets", "memory", name, partial(self._go_on, "last"), waits="last")

    def _go_on(self, when: str, state: State, lives: Lives) -> Iterator[Outcome]:
        names = getattr(state, when)
        for number, name in enumerate(names):
            earlier = names[:number].count(name)
            label = f"{name} #{earlier + 1}" if earlier else name
            outcome = self.outcome(self.host.step(state, lives, acts.go_on, number, when), label)
            yield self.with_news(outcome, lives, "")

    def of_timers(self, part: str) -> None:
        """Add the moves in which the timers of a process fire."""
        self.add(
            f"a deadline of {part} passes",
            "deadline",
            part,
            partial(self.ring, False),
            waits="timers",
        )
        self.add(
            f"a memory of {part} ends", "memory", part, partial(self.ring, True), waits="timers"
        )

    def _of_a_part(self, part: str) -> None:
        self.of_timers(part)
        if part in self.leaders:
            self.add(f"{part} hears R", "step", part, self._obey, f"R > {part}")
        for server in self.servers:
            self.add(
                f"{server} answers {part}",
                "step",
                part,
                partial(self.answer, server),
                server,
                waits="calls",
            )

    def ring(
        self, memories: bool, state: State, lives: Lives, is_early: bool = False
    ) -> Iterator[Outcome]:
        """Fire one running timer: an expiry if ``memories`` is set, else a deadline."""
        step = self.fault_step if is_early else self.host.step
        for number, timer in state.timers:
            if (timer[1] in MEMORIES) == memories:
                label = f"{timer[1]} of room {timer[0].room}/{timer[0].attempt}"
                yield self.outcome(step(state, lives, acts.ring, number, timer), label)

    def _obey(self, state: State, lives: Lives, channel: tuple[Any, ...]) -> Iterator[Outcome]:
        """Deliver the router's commands.

        The reduction ``commands`` delivers any number at once, just before the turn that reads
        them. Until then they lie in a private queue of the process, so the time of their arrival
        cannot be observed.
        """
        most = len(channel) if "commands" in self.reductions else min(1, len(channel))
        for count in range(1, 1 + most):
            taken = channel[:count]
            label = ", ".join(f"{command[0]} {request.rid}" for request, command in taken)
            step = self.host.step(state, lives, acts.obey, taken, "commands" in self.reductions)
            outcome = self.outcome(step, label, channel[count:])
            rooms = {(node, request.pair[0]) for request, _ in taken for node in state.nodes}
            if rooms <= state.ended and "relays" in self.reductions and is_relayed(state, outcome):
                outcome = _at_once(outcome)
            yield self._unheeded(outcome, state) if rooms <= state.ended else outcome

    def _unheeded(self, outcome: Outcome, before: State) -> Outcome:
        """The reduction ``unheeded``: a message about an ended room that changes nothing is
        delivered before all else.

        An ended room stays ended, so the message could never do more. This needs that no later
        request has the same room.
        """
        if (
            "unheeded" in self.reductions
            and outcome.after[0] == before
            and not outcome.effects
            and not outcome.events
        ):
            return _at_once(outcome)
        return outcome

    def hear(
        self, to: str, state: State, lives: Lives, channel: tuple[Any, ...]
    ) -> Iterator[Outcome]:
        """Deliver the first message on a channel.

        The reduction ``steps`` delivers a message that is only queued just before the turn that
        reads it. The queue is private, so the time of its arrival cannot be observed.
        """
        if channel:
            message = channel[0]
            begins = "steps" in self.reductions and message[0] in TAKEN_BY_TURNS
            step = self.host.step(state, lives, acts.hear, to, message, begins)
            outcome = self.outcome(step, str(message[0]), channel[1:])
            if begins and "relays" in self.reductions and is_relayed(state, outcome):
                outcome = _at_once(outcome)
            if (
                message[0] not in (acts.LINK_RESTORED, GAP)
                and (to, room := message[1].addressed.room) in state.ended
            ):
                is_noted = "receipts" in self.reductions and is_receipt(state, outcome, to, room)
                outcome = _at_once(outcome) if is_noted else self._unheeded(outcome, state)
            yield outcome

    def answer(
        self, name: str, state: State, lives: Lives, server: State, error: int | str | None = None
    ) -> Iterator[Outcome]:
        """Let a bootstrap server answer a pending request. error: the status that replaces the
        answer of a live server.
        """
        for number, (asked, epoch, *call) in enumerate(state.calls):
            if asked == name and (error is None or (name, True, epoch) in lives):
                after, step = self._ask(state, lives, number, server, error)
                label = call_name(*call)
                earlier = sum(
                    each[0] == name and call_name(*each[2:]) == label
                    for each in state.calls[:number]
                )
                yield self.outcome(step, f"{label} #{earlier + 1}" if earlier else label, after)

    def _ask(
        self, state: State, lives: Lives, number: int, server: State, error: int | str | None = None
    ) -> tuple[State, Step]:
        """Serve a request, unless it fails at once (500), and deliver the response. Returns the
        server and the step.
        """
        (name, epoch, _, route, detail), status, body = state.calls[number], "refused", None
        served = Step(server, lives, (), (), ())
        if (name, True, epoch) in lives and error != 500:
            served = self.host.step(server, lives, acts.serve, route, detail)
            ((_, (status, body)),) = served.sent
        answer = (status, body) if error is None else (error, None)
        step = self.host.step(state, lives, acts.answer, number, *answer)
        return served.state, step._replace(
            events=(*served.events, *step.events), marks=(*served.marks, *step.marks)
        )

    # -- starting and stopping

    def of_engine(self, engine: str, act: Act) -> tuple[Any, ...]:
        """The arguments of ``add`` for a move on a whole engine: its first process, the act, its
        server, the others.
        """
        first, *others = [part for part in self.parts if engine_of(part) == engine]
        servers = (
            [NodeName.parse(engine).bootstrap_server] if NodeName.parse(engine).is_prefill else []
        )
        return first, act, *servers, *others

    def die(self, state: State, lives: Lives, *others: State) -> Iterator[Outcome]:
        """An engine dies, and its bootstrap server with it."""
        if state.up:
            yield self.turn_over((acts.die,), state, lives, *others)

    def start(self, state: State, lives: Lives, *others: State) -> Iterator[Outcome]:
        """Restart a dead engine and its bootstrap server."""
        if not state.up:
            yield self.turn_over((acts.tell, "start"), state, lives, *others)

    def turn_over(self, act: tuple[Any, ...], state: State, lives: Lives, *rest: State) -> Outcome:
        """Apply an act to every process of an engine, and notify those that watch it."""
        before, others, events, sent = lives, list[State](), list[Any](), list[Any]()
        for each in rest:
            step = self.host.step(each, lives, *act)
            others.append(step.state)
            lives, events, sent = step.lives, [*events, *step.events], [*sent, *step.sent]
        step = self.host.step(state, lives, *act)
        outcome = self.outcome(
            step._replace(events=(*events, *step.events), sent=(*sent, *step.sent)), "", *others
        )
        return self.with_news(outcome, before, state.name, is_planned=act[0] is acts.leave)

    # -- writes

    def of_transfers(self, engine: str) -> None:
        """Add the moves of the writes that a process posts."""
        if not NodeName.parse(engine).is_prefill:
            return
        for name, kind, which in (("a write", "step", "posted"), ("a late write", "late", "late")):
            ends = partial(self._end_writes, which)
            self.add(f"{name} of {engine} ends", kind, engine, ends, REFUSED, waits="writes")
        failed = f"a failed write of {engine}"
        self.add(
            f"{failed} lands",
            "step",
            engine,
            self._land_failed,
            REFUSED,
            waits="writes",
            optional=True,
        )
        self.add(
            f"{failed} is over",
            "step",
            engine,
            partial(self._settle_writes, ("failed", "over")),
            waits="writes",
        )
        if self.topology.settles_writes and self.faults.get("write_unsettled", 0):
            settles = partial(self._settle_writes, ("unconfirmed", "cut"))
            self.add(
                f"an unconfirmed write of {engine} is over", "late", engine, settles, waits="writes"
            )
        if self.topology.fences_writes:
            fenced = f"a fenced write of {engine} is over"
            self.add(fenced, "step", engine, self._settle_fenced, REFUSED, waits="writes")
        if self.topology.drops_writes:
            self.add(
                f"a write of {engine} is dropped", "late", engine, self._drop_writes, waits="writes"
            )
            self.add(
                f"a dropped write of {engine} is lost",
                "late",
                engine,
                self._lose_dropped,
                waits="writes",
            )

    def is_there(self, write: Write, lives: Lives) -> bool:
        """Whether the process instance that a write targets is still up."""
        target = write.destination
        return (engine_of(target.node), True, target.incarnation.epoch) in lives

    def posted(self, state: State, lives: Lives) -> list[tuple[int, str]]:
        """Numbers and names of the writes that are under way to a living process."""
        writes = [
            each
            for each in state.writes
            if each[1].state == "posted" and self.is_there(each[1], lives)
        ]
        return [(number, write_name(write)) for number, write in writes]

    def _end_writes(
        self, which: str, state: State, lives: Lives, refused: frozenset[Room]
    ) -> Iterator[Outcome]:
        """A write lands and completes; where its target has died, or refuses it, it is cut."""
        for number, write in state.writes:
            if write.state != which or write.destination.is_read:
                continue
            if self.is_there(write, lives) and not is_refused(write.destination, refused):
                step = self.host.step(state, lives, acts.end_write, number, "completed")
                yield self.landed(self.outcome(step, write_name(write), refused), number, write)
            else:
                step = self.host.step(
                    state,
                    lives,
                    acts.mark_write,
                    number,
                    "over" if self.topology.settles_writes else "cut",
                    True,
                )
                yield self.outcome(step, write_name(write), refused)

    def _land_failed(
        self, state: State, lives: Lives, refused: frozenset[Room]
    ) -> Iterator[Outcome]:
        for number, write in state.writes:
            after = {"failed": "over", "unconfirmed": "cut", "dropped": ""}.get(write.state)
            if write.destination.is_read:  # see ``offers.py``
                continue
            if (
                after is not None
                and self.is_there(write, lives)
                and not is_refused(write.destination, refused)
            ):
                act = (
                    (acts.mark_write, number, after, False)
                    if after
                    else (acts.forget_write, number)
                )
                step = self.host.step(state, lives, *act)
                yield self.landed(self.outcome(step, write_name(write), refused), number, write)

    def _settle_writes(
        self, which: tuple[str, ...], state: State, lives: Lives
    ) -> Iterator[Outcome]:
        for number, write in state.writes:
            if write.state in which:
                step = self.host.step(state, lives, acts.end_write, number, "settled")
                yield self.outcome(step, write_name(write))

    def _drop_writes(self, state: State, lives: Lives) -> Iterator[Outcome]:
        for number, write in state.writes:
            if write.state in ("unconfirmed", "cut"):
                yield self.outcome(
                    self.host.step(state, lives, acts.drop_write, number), write_name(write)
                )

    def _lose_dropped(self, state: State, lives: Lives) -> Iterator[Outcome]:
        for number, write in state.writes:
            if write.state == "dropped":
                yield self.outcome(
                    self.host.step(state, lives, acts.forget_write, number), write_name(write)
                )

    def _settle_fenced(
        self, state: State, lives: Lives, refused: frozenset[Room]
    ) -> Iterator[Outcome]:
        """The writer learns from a living decode rank that the generation of an unconfirmed write
        is closed.
        """
        for number, write in state.writes:
            is_closed = self.is_there(write, lives) and is_fenced(write.destination, refused)
            if is_closed and write.state in ("unconfirmed", "cut"):
                step = self.host.step(state, lives, acts.end_write, number, "settled")
                yield self.outcome(step, write_name(write), refused)

    def landed(self, outcome: Outcome, number: int, write: Write) -> Outcome:
        """Add to an outcome that the bytes of the write have landed."""
        target = write.destination
        event = WriteLanded(0.0, target.node, number, target.incarnation, write.pages)
        effect = (self.host.process_of[target.node], (acts.place, write))
        marks = ("late_landing",) * (write.state != "posted")
        return outcome._replace(
            effects=(effect, *outcome.effects), events=(event, *outcome.events), marks=marks
        )

    # -- effects on other cells, and idle nodes

    def _post(self, channel: tuple[Any, ...], messages: tuple[Any, ...]) -> tuple[Any, ...]:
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
                channel = tuple([each for each in channel if each[1][:-1] != message[1][:-1]])
            channel = send(channel, message)
        return channel

    def _affect(self, state: State, news: tuple[tuple[Any, ...], ...]) -> State:
        return self.host.step(state, (), acts.affect, news).state

    def _survey(self, cell: str, value: Any) -> Iterator[Any]:
        if cell in self.parts:
            for worker in value.thaw().body.workers.values():
                worker.rank.numbers.expire(math.inf)  # the last expiry of all
                yield worker.survey()
