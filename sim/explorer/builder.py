"""What all moves of a cluster are built with: the names of its cells, and the forms of an outcome.

``add`` gives a move the scope (one process, ``MEMBERS``, further cells). So the function of a move
takes ``(state, members, *further values)``, and ``Outcome.after`` has the same order.

Each outcome is labelled with the step of an ``order`` that replays it (``sim/inputs/order.py``).
"R" is the router.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from kvpoll.sim.explorer import acts, budget
from kvpoll.sim.explorer.aims import Aim, FaultPlan
from kvpoll.sim.explorer.clock_host import LINKS
from kvpoll.sim.explorer.host import SURVIVOR, Host, Members, Step
from kvpoll.sim.explorer.process import Write
from kvpoll.sim.explorer.reductions import (
    ALL,
    DEPTH_FIRST_ONLY,
    applicable,
    simplifiers,
    with_hidden_steps,
)
from kvpoll.sim.explorer.system import (
    CLEAR,
    Channel,
    Kind,
    Move,
    Need,
    Outcome,
    channel_name,
    has_messages,
)
from kvpoll.sim.inputs.order import LINK_RESTORED, OrderStep, PendingCall
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.simulator.network import crosses_sides
from kvpoll.sim.simulator.ordered import Ask
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import WriteLanded, engine_of
from kvpoll.spec.vocabulary import Incarnation

MEMBERS: Final = "members"
"""The cell that records which engines and bootstrap servers are up."""

MoveFunction = Callable[..., Iterator[Outcome]]
"""The function of a move."""

Refused = frozenset[tuple[str, Incarnation]]
"""The value of the cell ``REFUSED``: each decode rank and room that takes no more writes."""


class MoveBuilder:
    """Collects the moves of one cluster under one profile.

    * asks: the clients' requests, in order.
    * plan: its faults. ``faults`` has their strikes by kind, and the "total".
    * has_endless_retries: a retry may fail until a record expires, so expiries cannot wait for it.
    * processes: the names of the processes that have ranks.
    * leaders: those of the first pipeline stage, which talk to the router.
    * channels: the sender and the receiver of each channel, by the name of its cell.
    """

    HOST: ClassVar[type[Host]] = Host

    def __init__(
        self,
        protocol: Protocol,
        profile: Profile,
        topology: Topology,
        asks: list[Ask],
        plan: FaultPlan,
        reductions: frozenset[str] = ALL - DEPTH_FIRST_ONLY,
        has_endless_retries: bool = False,
    ) -> None:
        faults = plan.by_kind
        reductions = applicable(reductions, profile, asks, faults)
        self.host = self.HOST(protocol, profile, topology)
        self.host.simplifiers = simplifiers(reductions, len(asks))
        self.topology = topology
        self.asks = asks
        self.plan = plan
        self.faults = faults
        self.has_endless_retries = has_endless_retries
        self.reductions = reductions
        self.moves: list[Move] = []
        self.engines = [each.name for each in (*self.host.prefill, *self.host.decode)]
        self.processes = list(self.host.processes)
        self.prefill_processes = [
            each for each in self.processes if NodeName.parse(each).is_prefill
        ]
        self.decode_processes = [each for each in self.processes if NodeName.parse(each).is_decode]
        self.leaders = [
            process for process, (_, (_, stage)) in self.host.processes.items() if stage == 0
        ]
        self.servers = [each.server for each in self.host.prefill]
        with_router = [pair for name in self.leaders for pair in (("R", name), (name, "R"))]
        self.channels = {channel_name(*ends): ends for ends in (*with_router, *self.links())}

    # -- the shape of the cluster

    def links(self) -> Iterator[tuple[str, str]]:
        """Yield each sender and receiver of messages: ranks of opposite sides, or of a pipeline."""
        for sender, sender_process in self.host.process_of.items():
            for receiver, receiver_process in self.host.process_of.items():
                is_pipeline = (
                    NodeName.parse(sender).is_prefill
                    and sender_process != receiver_process
                    and engine_of(sender) == engine_of(receiver)
                )
                if is_pipeline or are_opposite(sender, receiver):
                    yield sender, receiver

    def links_between_sides(self) -> list[tuple[str, str]]:
        """Return the links from prefill to decode, and from decode to prefill."""
        return [link for link in self.links() if are_opposite(*link)]

    def cells_of(self, engine: str) -> list[str]:
        """Return an engine's first process, its bootstrap server if any, and the others."""
        first, *others = [process for process in self.processes if engine_of(process) == engine]
        name = NodeName.parse(engine)
        servers = [name.bootstrap_server] if name.is_prefill else []
        return [first, *servers, *others]

    def is_target_up(self, write: Write, members: Members) -> bool:
        """Whether the process instance that a write targets is still up."""
        target = write.destination
        return (engine_of(target.node), True, target.incarnation.epoch) in members

    # -- adding moves

    def add(
        self,
        kind: Kind | Aim,
        node: str,
        act: MoveFunction,
        *others: str,
        waits: str = "",
        optional: bool = False,
        ends_outage: bool = False,
    ) -> None:
        """Add a move of the process ``node``.

        * kind: one of ``system.OWED``, or the fault that the move spends.
        * others: the further cells of its scope.
        * waits: an attribute of ``State``. The move is not tried while that is empty.
        * optional, ends_outage: see ``Move``.

        A move whose last cell is a channel delivers from it, and is not tried without a message.
        Neither precondition applies to a fault, whose only one is its budget.
        """
        scope = (node, MEMBERS, *others)
        if isinstance(kind, Aim):
            self.add_fault(kind, scope, act)
            return
        last_cell = scope[-1]
        delivers = last_cell in self.channels
        needs: Need | None = None
        if delivers:
            needs = (last_cell, has_messages)
        elif waits:
            needs = (node, attrgetter(waits))
        self.moves.append(
            Move(
                kind=kind,
                scope=scope,
                act=act,
                optional=optional,
                delivers=delivers,
                crosses_sides=delivers and crosses_sides(*self.channels[last_cell]),
                retries_again=waits == "again",
                ends_outage=ends_outage,
                may_be_endless=waits == "again" and self.has_endless_retries,
                needs=needs,
            )
        )

    def add_for_engine(self, kind: Kind | Aim, engine: str, act: MoveFunction) -> None:
        """Add a move whose scope has all ``cells_of`` an engine."""
        first, *others = self.cells_of(engine)
        self.add(kind, first, act, *others)

    def add_fault(self, aim: Aim, scope: tuple[str, ...], act: MoveFunction) -> None:
        """Add a fault with any scope, if it may strike at all."""
        if aim.strikes:
            self.moves.append(budget.fault(aim, scope, act))

    # -- outcomes

    def outcome(self, step: Step, label: OrderStep, *others: Any) -> Outcome:
        """Convert a process's step to an ``Outcome``.

        others: the new values of the further cells in the scope.
        """
        step, hidden_names = with_hidden_steps(self.host, step, self.reductions)
        if hidden_names:
            label = replace(label, then=tuple(map(PendingCall, hidden_names)))
        after = (step.state, step.members, *others)
        # This is ``Outcome(...)``, without the Python call in a named tuple's constructor.
        return tuple.__new__(Outcome, (after, label, step.sent, step.events, step.marks))

    def with_notices(
        self, outcome: Outcome, before: Members, own: str = "", is_planned: bool = False
    ) -> Outcome:
        """Add to an outcome what the others notice of the processes that start or stop in it.

        own: the engine that the move itself acts on.
        is_planned: that engine has drained, so no request waits for it.
        """
        after = outcome.after[1]
        if after == before:
            return outcome
        effects = list(outcome.effects)
        for (name, was_up, _), (_, is_up, _) in zip(before, after, strict=True):
            if was_up == is_up:
                continue
            target = name.removeprefix(SURVIVOR)
            down = {member for member, is_running, _ in after if not is_running}
            notice = (acts.disturb, target, target in down and LINKS not in down)
            effects += [(each, notice) for each in self.processes if engine_of(each) != own]
            if was_up and name in self.engines:
                method = "engine_drained" if is_planned else "engine_crashed"
                effects.append(("R", (acts.call_method, method, name)))
                for channel, (_, receiver) in self.channels.items():
                    if engine_of(receiver) == name:
                        effects.append((channel, CLEAR))
        return outcome._replace(effects=tuple(effects))

    def landed(self, outcome: Outcome, number: int, write: Write) -> Outcome:
        """Add to an outcome that the bytes of the write have landed."""
        target = write.destination
        event = WriteLanded(
            t=0.0, node=target.node, write=number, incarnation=target.incarnation, pages=write.pages
        )
        effect = (self.host.process_of[target.node], (acts.place_write, write))
        marks = () if write.state == "posted" else ("late_landing",)
        return outcome._replace(
            effects=(effect, *outcome.effects), events=(event, *outcome.events), marks=marks
        )


def are_opposite(left: str, right: str) -> bool:
    """Return whether one of these ranks, processes or engines is prefill and the other decode."""
    return NodeName.parse(left).role != NodeName.parse(right).role


def restored_channel(sender: str) -> Channel:
    """Return the channel of a link that has lost its messages, and has recovered."""
    return ((LINK_RESTORED, sender),)
