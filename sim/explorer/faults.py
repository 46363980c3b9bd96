"""The explorer's moves for each kind of fault.

The kinds are named as in ``spec/faults.toml``; each function adds the moves of one kind to a
cluster. A kind that only takes longer than usual is no fault here, because every interleaving is
tried anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from kvpoll.sim.explorer import acts
from kvpoll.sim.explorer.builder import MEMBERS, Refused, are_opposite, restored_channel
from kvpoll.sim.explorer.host import REFUSED, SURVIVOR, Members
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.process import State, WriteState
from kvpoll.sim.explorer.system import Channel, Move, Outcome, channel_name, has_messages
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.order import (
    GAP,
    LINK_RESTORED,
    AbortingSide,
    HttpFault,
    OrderStep,
    PendingCall,
)
from kvpoll.sim.schedulers.simulated import is_refused
from kvpoll.sim.simulator.ordered import write_id
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan
from kvpoll.statemachine.decisions import follows_wall_clock
from kvpoll.statemachine.ranks.host import engine_of

ALWAYS_TRIED: Final = kinds_with("always_tried")
"""Fault kinds that need no move, because the search tries every order of delivery anyway."""

AT_START: Final = kinds_with("at_start")
"""Fault kinds that are part of the initial state instead of being moves."""


def _slow(kind: str, cluster: Cluster) -> None:
    """Let a deadline pass early, as if a healthy peer were slow. No message outlives a tombstone.

    A paused process needs no move of its own, because its pending work is already delayed in some
    interleaving.
    """
    for process in cluster.processes:
        act = partial(cluster.fire_timers, process, expiries=False, is_early=True)
        cluster.add(kind, process, act)


def client_abort(cluster: Cluster) -> None:
    """A client closes its connection."""

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for request in router.active:
            step = cluster.client_leaves(router, members, request.rid)
            yield cluster.outcome(step, order.ClientLeaves(request.rid))

    cluster.add("client_abort", "R", act)


def _abort(kind: str, side: AbortingSide, cluster: Cluster) -> None:
    """One side aborts a request, or both do."""
    leg = None if side is AbortingSide.BOTH else side.value

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for request in router.active:
            step = cluster.host.step(
                router, members, acts.call_method, "cancel", request, leg, cluster.cause(kind)
            )
            yield cluster.outcome(step, order.Abort(side, request.rid))

    cluster.add(kind, "R", act)


def pp_abort(cluster: Cluster) -> None:
    """One pipeline stage aborts a request that the other stages still run."""

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        if not state.up:
            return
        for worker in state.thaw().body.workers.values():
            for job in worker.jobs.values():
                if job.entry.rejected is None:
                    cause = cluster.cause("stage_abort")
                    step = cluster.host.step(
                        state, members, acts.abort_stage, worker.node, job.request, cause
                    )
                    label = order.AbortStage(process, worker.node, job.request.rid)
                    yield cluster.outcome(step, label)

    for process in cluster.prefill_processes:
        cluster.add("pp_abort", process, partial(act, process))


def allocation_failure(cluster: Cluster) -> None:
    """A turn in which an allocation fails."""

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        if not state.up:
            return
        for index, name in enumerate(state.soon):
            step = cluster.fault_step(state, members, acts.run_without_memory, index)
            if "allocation_failed" in step.marks:
                yield cluster.outcome(step, order.RunWithoutMemory(process, PendingCall(name)))

    for process in cluster.processes:
        cluster.add("allocation_failure", process, partial(act, process))


def clock_offset(cluster: Cluster) -> None:
    """The wall clock jumps back, so timers that follow it never fire.

    A jump forward needs no move, because it acts like a slow rank.
    """
    if not follows_wall_clock(cluster.host.profile):
        return

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        if state.timers:
            step = cluster.host.step(state, members, acts.set_back)
            yield cluster.outcome(step, order.SetClockBack(process))

    for process in cluster.processes:
        cluster.add("clock_offset", process, partial(act, process))


def message_duplicate(cluster: Cluster) -> None:
    """A message is delivered but stays on its channel, so it is delivered again."""

    def act(
        sender: str, to: str, state: State, members: Members, channel: Channel
    ) -> Iterator[Outcome]:
        for outcome in cluster.deliver(sender, to, state, members, channel):
            label = replace(outcome.label, is_duplicated=True)
            yield outcome._replace(after=(*outcome.after[:-1], channel), label=label)

    for sender, receiver in cluster.links_between_sides():
        process = cluster.host.process_of[receiver]
        channel = channel_name(sender, receiver)
        cluster.add("message_duplicate", process, partial(act, sender, receiver), channel)


def message_loss(cluster: Cluster) -> None:
    """One message is lost. In its place its receiver later sees a gap in the serials."""

    def act(sender: str, receiver: str, channel: Channel) -> Iterator[Outcome]:
        if not has_messages(channel):
            return
        name, _ = channel[0]
        if name not in (LINK_RESTORED, GAP):
            with_gap = ((GAP, sender), *channel[1:])
            yield Outcome(after=(with_gap,), label=order.LoseMessage(sender, receiver, name))

    for sender, receiver in cluster.links_between_sides():
        scope = (channel_name(sender, receiver),)
        cluster.add_fault("message_loss", scope, partial(act, sender, receiver))


def _link_breaks(kind: str, cluster: Cluster) -> None:
    """A link breaks, loses the messages in flight in both directions, and recovers."""

    def act(left: str, right: str, there: Channel, back: Channel) -> Iterator[Outcome]:
        if there or back:
            after = (restored_channel(left), restored_channel(right))
            yield Outcome(after, order.BreakLink(left, right))

    for left, right in cluster.links_between_sides():
        if NodeName.parse(left).is_prefill:
            scope = (channel_name(left, right), channel_name(right, left))
            cluster.add_fault(kind, scope, partial(act, left, right))


def _write(kind: str, state_after: WriteState, cluster: Cluster) -> None:
    """A posted write fails or is blocked. ``process.Write`` explains the states."""
    reports_failure = state_after != "late"

    def label(process: str, write: order.WriteId) -> OrderStep:
        if reports_failure:
            return order.FailWrite(process, write, is_unconfirmed=state_after == "unconfirmed")
        return order.StallWrite(process, write)

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        for number, write in state.writes:
            if write.state != "posted" or not cluster.is_target_up(write, members):
                continue
            if reports_failure and write.has_arrived:
                continue  # It is a read by now, and fails on decode (``offers.py``).
            step = cluster.host.step(
                state, members, acts.mark_write, number, state_after, reports_failure
            )
            yield cluster.outcome(step, label(process, write_id(write)))

    for process in cluster.prefill_processes:
        cluster.add(kind, process, partial(act, process))


def rank_crash(cluster: Cluster) -> None:
    """Kill an engine. It may restart at the same address at any later point."""
    for engine in cluster.engines:
        cluster.add_for_engine("rank_crash", engine, cluster.die)


def quick_restart(cluster: Cluster) -> None:
    """Kill and restart an engine before any peer has noticed."""

    def act(state: State, members: Members, *servers: State) -> Iterator[Outcome]:
        for dead in cluster.die(state, members, *servers):
            for back in cluster.start(*dead.after):
                yield back._replace(
                    label=order.Restart(state.name),
                    effects=dead.effects,
                    events=(*dead.events, *back.events),
                )

    for engine in cluster.engines:
        cluster.add_for_engine("quick_restart", engine, act)


def connection_refused(cluster: Cluster) -> None:
    """A link loses its messages in flight, or ranks falsely suspect a peer. With a budget of two,
    both can happen.
    """
    _link_breaks("connection_refused", cluster)
    false_suspicion(cluster, "connection_refused")


def false_suspicion(cluster: Cluster, kind: str = "false_suspicion") -> None:
    """A process's ranks consider a live engine lost. Their next heartbeat is answered again."""

    def act(process: str, target: str, state: State, members: Members) -> Iterator[Outcome]:
        step = cluster.host.step(state, members, acts.suspect_falsely, target)
        if "peer_suspected" in step.marks:
            yield cluster.outcome(step, order.SuspectFalsely(process, target))

    for process in cluster.processes:
        for engine in cluster.engines:
            if are_opposite(process, engine):
                cluster.add(kind, process, partial(act, process, engine))


def stale_resume(cluster: Cluster) -> None:
    """A prefill engine is paused and replaced. The old process ends its writes, and then exits."""
    if not cluster.faults["stale_resume"]:
        return
    replace_paused = partial(_replace_paused, cluster)
    leave = partial(_exit_replaced, cluster)
    for engine, _server in cluster.host.prefill:
        cluster.add_for_engine("stale_resume", engine, replace_paused)
        cluster.add_for_engine("late", engine, leave)
        for process in cluster.processes:
            if engine_of(process) == engine:
                resume = partial(_end_orphans, cluster, process)
                cluster.add("late", process, resume, REFUSED, waits="writes")


def _replace_paused(
    cluster: Cluster, state: State, members: Members, *others: State
) -> Iterator[Outcome]:
    if state.up and not _is_up(SURVIVOR + state.name, members):
        label = order.Replace(state.name)
        paused = cluster.apply_to_engine(label, (acts.pause_for_good,), state, members, *others)
        for back in cluster.start(*paused.after):
            yield back._replace(
                label=replace(label, then=back.label.then),
                effects=paused.effects,
                events=(*paused.events, *back.events),
            )


def _end_orphans(
    cluster: Cluster, process: str, state: State, members: Members, refused: Refused
) -> Iterator[Outcome]:
    for number, write in state.writes:
        if write.state == "orphan" and not write.destination.is_read:  # ``offers.py`` has reads.
            lands = cluster.is_target_up(write, members) and not is_refused(
                write.destination, refused
            )
            step = cluster.host.step(state, members, acts.resume_write, number, lands)
            outcome = cluster.outcome(step, order.EndOrphanWrite(process, write_id(write)), refused)
            yield cluster.landed(outcome, number, write) if lands else outcome


def _exit_replaced(
    cluster: Cluster, state: State, members: Members, *others: State
) -> Iterator[Outcome]:
    survivor = SURVIVOR + state.name
    if not _is_up(survivor, members):
        return
    if any(write.state == "orphan" for each in (state, *others) for _, write in each.writes):
        return
    after = tuple((name, is_up and name != survivor, epoch) for name, is_up, epoch in members)
    outcome = Outcome((state, after, *others), order.ExitReplaced(state.name))
    yield cluster.with_notices(outcome, members, state.name)


def _is_up(name: str, members: Members) -> bool:
    return any(is_up and member == name for member, is_up, _ in members)


def drain(cluster: Cluster) -> None:
    """The router drains an engine, which exits when it is done and its messages have arrived."""
    if not cluster.faults["drain"]:
        return
    for engine in cluster.engines:
        cluster.add("drain", "R", partial(_begin_drain, cluster, engine))
        first, *others = cluster.cells_of(engine)
        outgoing = [
            channel
            for channel, (sender, receiver) in cluster.channels.items()
            if engine_of(sender) == engine and engine_of(receiver) != engine
        ]
        cluster.moves.append(
            Move(
                kind="step",
                scope=(first, MEMBERS, *others, *outgoing),
                act=partial(_exit_drained, cluster, outgoing),
                needs=(first, attrgetter("is_drained")),
            )
        )


def _begin_drain(
    cluster: Cluster, engine: str, router: State, members: Members
) -> Iterator[Outcome]:
    if not router.draining and _is_up(engine, members):
        step = cluster.host.step(router, members, acts.call_method, "drain", engine)
        outcome = cluster.outcome(step, order.BeginDrain(engine))
        began = FaultBegan(t=0.0, node=engine, fault="drain", kind="drain", severs=())
        yield outcome._replace(events=(began, *outcome.events))


def _exit_drained(
    cluster: Cluster, outgoing: list[str], state: State, members: Members, *rest: Any
) -> Iterator[Outcome]:
    """Let an engine exit. ``rest`` has its other processes, and then its ``outgoing`` channels."""
    others = rest[: -len(outgoing)]
    channels = dict(zip(outgoing, rest[-len(outgoing) :], strict=True))
    is_drained = all(each.is_drained for each in (state, *others) if each.nodes)
    if not is_drained or any(map(has_messages, channels.values())):
        return
    label = order.ExitDrained(state.name)
    outcome = cluster.apply_to_engine(label, (acts.leave,), state, members, *others)
    # A move can have no effect on a cell of its own scope, so the goodbyes are appended here.
    effects = []
    for cell, operation in outcome.effects:
        if cell in channels:
            channels[cell] += (operation,)
        else:
            effects.append((cell, operation))
    yield outcome._replace(after=(*outcome.after, *channels.values()), effects=tuple(effects))


def engine_call(cluster: Cluster) -> None:
    """A direct engine makes any call that is legal now, although it is not due."""

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        if not state.up:
            return
        for node, worker in state.thaw().body.workers.items():
            for call in worker.legal_calls():
                step = cluster.host.step(state, members, acts.call, node, call)
                yield cluster.outcome(step, order.EngineCall(process, call.method, call.rid))

    for process in cluster.processes:
        cluster.add("engine_call", process, partial(act, process))


def _server_stops(kind: str, amnesia: bool, cluster: Cluster) -> None:
    """A bootstrap server stops. With ``amnesia``, it comes back without its registrations."""

    def act(server: State, members: Members) -> Iterator[Outcome]:
        if server.up:
            step = cluster.host.step(server, members, acts.stop, amnesia)
            outcome = cluster.outcome(step, order.StopServer(server.name, amnesia))
            yield cluster.with_notices(outcome, members)

    for server in cluster.servers:
        cluster.add(kind, server, act)


def _server_fails(kind: str, fault: HttpFault, cluster: Cluster) -> None:
    """One request is answered with an error, or it is served and the answer comes too late."""
    for server in cluster.servers:
        for process in cluster.processes:
            act = partial(cluster.answer, server, process, fault=fault)
            cluster.add(kind, process, act, server)


def dp_override(cluster: Cluster) -> None:
    """The router sends a request to another DP rank than room mod dp."""

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for shift in range(1, cluster.topology.prefill.sizes.dp):
            for ask in cluster.next_asks(router):
                step = cluster.host.step(router, members, acts.dispatch, ask, shift)
                yield cluster.outcome(step, order.Misroute(ask.rid, shift))

    cluster.add("dp_override", "R", act)


def room_reuse(cluster: Cluster) -> None:
    """A request gets the room number of the previous request, whether or not that one has ended."""

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for ask in cluster.next_asks(router):
            if router.admitted:
                again = ask._replace(room=cluster.asks[router.admitted - 1].room)
                step = cluster.host.step(router, members, acts.dispatch, again)
                yield cluster.outcome(step, order.ReuseRoom(ask.rid, again.room))

    cluster.add("room_reuse", "R", act)


def bootstrap_late(cluster: Cluster) -> None:
    """The cluster begins with servers that do not listen yet (``Cluster.system``)."""


FAULTS: Final[Mapping[str, Callable[[Cluster], None]]] = {
    "slow_rank": partial(_slow, "slow_rank"),
    "pause": partial(_slow, "pause"),
    "client_abort": client_abort,
    "prefill_abort": partial(_abort, "prefill_abort", AbortingSide.PREFILL),
    "decode_abort": partial(_abort, "decode_abort", AbortingSide.DECODE),
    "abort_storm": partial(_abort, "abort_storm", AbortingSide.BOTH),
    "pp_abort": pp_abort,
    "allocation_failure": allocation_failure,
    "clock_offset": clock_offset,
    "message_duplicate": message_duplicate,
    "message_drop": partial(_link_breaks, "message_drop"),
    "message_loss": message_loss,
    "connection_refused": connection_refused,
    "partition": partial(_link_breaks, "partition"),
    "write_fail": partial(_write, "write_fail", "over"),
    "write_partial": partial(_write, "write_partial", "failed"),
    "write_late": partial(_write, "write_late", "late"),
    "rank_crash": rank_crash,
    "quick_restart": quick_restart,
    "bootstrap_late": bootstrap_late,
    "bootstrap_crash": partial(_server_stops, "bootstrap_crash", False),
    "bootstrap_amnesia": partial(_server_stops, "bootstrap_amnesia", True),
    "bootstrap_error": partial(_server_fails, "bootstrap_error", HttpFault.ERROR),
    "bootstrap_slow": partial(_server_fails, "bootstrap_slow", HttpFault.TIMEOUT),
    "dp_override": dp_override,
    "room_reuse": room_reuse,
    "rank_pause": partial(_slow, "rank_pause"),
    "scheduler_pause": partial(_slow, "scheduler_pause"),
    "false_suspicion": false_suspicion,
    "stale_resume": stale_resume,
    "write_unsettled": partial(_write, "write_unsettled", "unconfirmed"),
    "drain": drain,
    "engine_call": engine_call,
}


def add_faults(cluster: Cluster) -> None:
    """Add the moves of every kind that the budget names."""
    for kind in sorted(cluster.faults.keys() - {"total"}):
        if kind not in ALWAYS_TRIED and not cluster.add_own_fault(kind):
            FAULTS[kind](cluster)
