"""The explorer's moves for each kind of fault.

The kinds are named as in ``spec/faults.toml``, with their default parameters. Each function adds
the moves of one ``Aim`` to a cluster. A kind that only takes longer than usual is no fault here,
because every interleaving is tried anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from kvpoll.sim.explorer import acts
from kvpoll.sim.explorer.aims import Aim
from kvpoll.sim.explorer.builder import MEMBERS, Refused, are_opposite, restored_channel
from kvpoll.sim.explorer.host import REFUSED, SURVIVOR, Members
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.process import State, WriteState
from kvpoll.sim.explorer.schedule import ALWAYS_TRIED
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
from kvpoll.sim.simulator.ordered import Ask, write_id
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan, covers, engine_of
from kvpoll.statemachine.decisions import follows_wall_clock


def _slow(cluster: Cluster, aim: Aim) -> None:
    """Let a deadline pass early, as if a healthy peer were slow. No message outlives a tombstone.

    A paused process needs no move of its own, because its pending work is already delayed in some
    interleaving.
    """
    for process in filter(aim.hits, cluster.processes):
        act = partial(
            cluster.fire_timers, process, expiries=False, is_early=True, wait_s=aim.wait_s
        )
        cluster.add(aim, process, act)


def client_abort(cluster: Cluster, aim: Aim) -> None:
    """A client closes its connection."""

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for request in router.active:
            if aim.rid in (None, request.rid):
                step = cluster.client_leaves(router, members, request.rid)
                yield cluster.outcome(step, order.ClientLeaves(request.rid))

    cluster.add(aim, "R", act)


def _abort(side: AbortingSide, cluster: Cluster, aim: Aim) -> None:
    """One side aborts a request, or both do."""
    leg = None if side is AbortingSide.BOTH else side.value

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for request in router.active:
            cause = cluster.cause(aim.kind)
            step = cluster.host.step(
                router, members, acts.call_method, "cancel", request, leg, cause
            )
            yield cluster.outcome(step, order.Abort(side, request.rid))

    cluster.add(aim, "R", act)


def pp_abort(cluster: Cluster, aim: Aim) -> None:
    """One pipeline stage aborts a request that the other stages still run.

    A given ``stage`` aborts on all its ranks, as in the simulator. Otherwise any one rank does.
    """

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        if not state.up:
            return
        for worker in state.thaw().body.workers.values():
            target = worker.node if aim.stage is None else process
            for job in worker.jobs.values():
                if job.entry.rejected is None:
                    cause = cluster.cause("stage_abort")
                    step = cluster.host.step(
                        state, members, acts.abort_stage, target, job.request, cause
                    )
                    label = order.AbortStage(process, target, job.request.rid)
                    yield cluster.outcome(step, label)

    for process in filter(aim.hits, cluster.prefill_processes):
        if aim.stage in (None, NodeName.parse(process).pp):
            cluster.add(aim, process, partial(act, process))


def _hit_part(aim: Aim, process: str) -> str:
    """Return the name of those ranks of a process that an aim hits."""
    return process if covers(aim.target, process) else aim.target


def allocation_failure(cluster: Cluster, aim: Aim) -> None:
    """A turn in which an allocation fails."""

    def act(ranks: str, state: State, members: Members) -> Iterator[Outcome]:
        if not state.up:
            return
        for index, name in enumerate(state.soon):
            step = cluster.fault_step(state, members, acts.run_without_memory, index, ranks)
            if "allocation_failed" in step.marks:
                yield cluster.outcome(step, order.RunWithoutMemory(ranks, PendingCall(name)))

    for process in filter(aim.hits, cluster.processes):
        cluster.add(aim, process, partial(act, _hit_part(aim, process)))


def clock_offset(cluster: Cluster, aim: Aim) -> None:
    """The wall clock jumps back, so timers that follow it never fire.

    A jump forward needs no move, because it acts like a slow rank.
    """
    if not follows_wall_clock(cluster.host.profile):
        return

    def act(ranks: str, state: State, members: Members) -> Iterator[Outcome]:
        if state.timers:
            step = cluster.host.step(state, members, acts.set_back, ranks)
            yield cluster.outcome(step, order.SetClockBack(ranks))

    for process in filter(aim.hits, cluster.processes):
        cluster.add(aim, process, partial(act, _hit_part(aim, process)))


def _links_from(cluster: Cluster, aim: Aim) -> list[tuple[str, str]]:
    """Return the links between the sides whose sender an aim hits."""
    return [(sender, to) for sender, to in cluster.links_between_sides() if aim.hits(sender)]


def message_duplicate(cluster: Cluster, aim: Aim) -> None:
    """A message is delivered but stays on its channel, so it is delivered again."""

    def act(
        sender: str, to: str, state: State, members: Members, channel: Channel
    ) -> Iterator[Outcome]:
        for outcome in cluster.deliver(sender, to, state, members, channel):
            label = replace(outcome.label, is_duplicated=True)
            yield outcome._replace(after=(*outcome.after[:-1], channel), label=label)

    for sender, receiver in _links_from(cluster, aim):
        process = cluster.host.process_of[receiver]
        channel = channel_name(sender, receiver)
        cluster.add(aim, process, partial(act, sender, receiver), channel)


def message_loss(cluster: Cluster, aim: Aim) -> None:
    """One message is lost. In its place its receiver later sees a gap in the serials."""

    def act(sender: str, receiver: str, channel: Channel) -> Iterator[Outcome]:
        if not has_messages(channel):
            return
        name, _ = channel[0]
        if name not in (LINK_RESTORED, GAP) and name.startswith(aim.message):
            with_gap = ((GAP, sender), *channel[1:])
            yield Outcome(after=(with_gap,), label=order.LoseMessage(sender, receiver, name))

    for sender, receiver in _links_from(cluster, aim):
        scope = (channel_name(sender, receiver),)
        cluster.add_fault(aim, scope, partial(act, sender, receiver))


def _link_breaks(cluster: Cluster, aim: Aim) -> None:
    """A link breaks, loses the messages in flight in both directions, and recovers."""

    def act(left: str, right: str, there: Channel, back: Channel) -> Iterator[Outcome]:
        if there or back:
            after = (restored_channel(left), restored_channel(right))
            yield Outcome(after, order.BreakLink(left, right))

    for left, right in cluster.links_between_sides():
        if NodeName.parse(left).is_prefill and aim.hits_link(left, right):
            scope = (channel_name(left, right), channel_name(right, left))
            cluster.add_fault(aim, scope, partial(act, left, right))


def _write(state_after: WriteState, cluster: Cluster, aim: Aim) -> None:
    """A posted write fails or is blocked. ``process.Write`` explains the states."""
    reports_failure = state_after != "late"
    is_unconfirmed = state_after == "unconfirmed"
    if is_unconfirmed and not aim.may_land:
        state_after = "cut"

    def label(process: str, write: order.WriteId) -> OrderStep:
        if reports_failure:
            return order.FailWrite(process, write, is_unconfirmed=is_unconfirmed)
        return order.StallWrite(process, write)

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        for number, write in state.writes:
            if write.state != "posted" or not cluster.is_target_up(write, members):
                continue
            if not aim.hits_link(write.source, write.destination.node):
                continue
            if reports_failure and write.has_arrived:
                continue  # It is a read by now, and fails on decode (``offers.py``).
            step = cluster.host.step(
                state, members, acts.mark_write, number, state_after, reports_failure
            )
            yield cluster.outcome(step, label(write.source, write_id(write)))

    for process in cluster.prefill_processes:
        cluster.add(aim, process, partial(act, process))


def rank_crash(cluster: Cluster, aim: Aim) -> None:
    """Kill an engine. It may restart at the same address at any later point."""
    for engine in filter(aim.hits, cluster.engines):
        cluster.add_for_engine(aim, engine, cluster.die)


def quick_restart(cluster: Cluster, aim: Aim) -> None:
    """Kill and restart an engine before any peer has noticed."""

    def act(state: State, members: Members, *servers: State) -> Iterator[Outcome]:
        for dead in cluster.die(state, members, *servers):
            for back in cluster.start(*dead.after):
                yield back._replace(
                    label=order.Restart(state.name),
                    effects=dead.effects,
                    events=(*dead.events, *back.events),
                )

    for engine in filter(aim.hits, cluster.engines):
        cluster.add_for_engine(aim, engine, act)


def connection_refused(cluster: Cluster, aim: Aim) -> None:
    """A link loses its messages in flight, or ranks falsely suspect a peer. With a budget of two,
    both can happen.
    """
    _link_breaks(cluster, aim)
    false_suspicion(cluster, aim)


def false_suspicion(cluster: Cluster, aim: Aim) -> None:
    """A process's ranks consider a live engine lost. Their next heartbeat is answered again."""

    def is_hit(process: str, engine: str) -> bool:
        return aim.hits_link(process, engine) if aim.is_mutual else aim.hits(engine)

    def act(process: str, target: str, state: State, members: Members) -> Iterator[Outcome]:
        step = cluster.host.step(state, members, acts.suspect_falsely, target)
        if "peer_suspected" in step.marks:
            yield cluster.outcome(step, order.SuspectFalsely(process, target))

    for process in cluster.processes:
        for engine in cluster.engines:
            if are_opposite(process, engine) and is_hit(process, engine):
                cluster.add(aim, process, partial(act, process, engine))


def stale_resume(cluster: Cluster, aim: Aim) -> None:
    """A prefill engine is paused and replaced. The old process ends its writes, and then exits."""
    if not aim.strikes:
        return
    replace_paused = partial(_replace_paused, cluster)
    leave = partial(_exit_replaced, cluster)
    for engine, _server in cluster.host.prefill:
        if not aim.hits(engine):
            continue
        cluster.add_for_engine(aim, engine, replace_paused)
        cluster.add_for_engine("late", engine, leave)
        for process in cluster.processes:
            if engine_of(process) == engine:
                resume = partial(_end_orphans, cluster)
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
    cluster: Cluster, state: State, members: Members, refused: Refused
) -> Iterator[Outcome]:
    for number, write in state.writes:
        if write.state == "orphan" and not write.destination.is_read:  # ``offers.py`` has reads.
            lands = cluster.is_target_up(write, members) and not is_refused(
                write.destination, refused
            )
            step = cluster.host.step(state, members, acts.resume_write, number, lands)
            label = order.EndOrphanWrite(write.source, write_id(write))
            outcome = cluster.outcome(step, label, refused)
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


def drain(cluster: Cluster, aim: Aim) -> None:
    """The router drains an engine, which exits when it is done and its messages have arrived."""
    if not aim.strikes:
        return
    for engine in filter(aim.hits, cluster.engines):
        cluster.add(aim, "R", partial(_begin_drain, cluster, engine))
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


def engine_call(cluster: Cluster, aim: Aim) -> None:
    """A direct engine makes any call that is legal now, although it is not due."""

    def act(process: str, state: State, members: Members) -> Iterator[Outcome]:
        if not state.up:
            return
        for node, worker in state.thaw().body.workers.items():
            for call in worker.legal_calls():
                step = cluster.host.step(state, members, acts.call, node, call)
                yield cluster.outcome(step, order.EngineCall(process, call.method, call.rid))

    for process in filter(aim.hits, cluster.processes):
        cluster.add(aim, process, partial(act, process))


def _server_stops(amnesia: bool, cluster: Cluster, aim: Aim) -> None:
    """A bootstrap server stops. With ``amnesia``, it comes back without its registrations."""

    def act(server: State, members: Members) -> Iterator[Outcome]:
        if server.up:
            step = cluster.host.step(server, members, acts.stop, amnesia)
            outcome = cluster.outcome(step, order.StopServer(server.name, amnesia))
            yield cluster.with_notices(outcome, members)

    for server in filter(aim.hits, cluster.servers):
        cluster.add(aim, server, act)


def _server_fails(fault: HttpFault, cluster: Cluster, aim: Aim) -> None:
    """One request is answered with an error, or it is served and the answer comes too late."""
    for server in cluster.servers:
        for process in cluster.processes:
            if aim.hits_link(server, process):
                act = partial(cluster.answer, server, process, fault=fault, aim=aim)
                cluster.add(aim, process, act, server)


def _next_asks(cluster: Cluster, aim: Aim, router: State) -> list[Ask]:
    """Return the next request, if the aim can hit it. A ``[[fault]]`` ends before the probes."""
    return [ask for ask in cluster.next_asks(router) if not (ask.probe and aim.fault)]


def dp_override(cluster: Cluster, aim: Aim) -> None:
    """The router sends a request to another DP rank than room mod dp."""
    dp = cluster.topology.prefill.sizes.dp
    shifts = [shift for shift in range(1, dp) if aim.shift is None or shift == aim.shift % dp]

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for shift in shifts:
            for ask in _next_asks(cluster, aim, router):
                step = cluster.host.step(router, members, acts.dispatch, ask, shift)
                yield cluster.outcome(step, order.Misroute(ask.rid, shift))

    cluster.add(aim, "R", act)


def room_reuse(cluster: Cluster, aim: Aim) -> None:
    """A request gets the room number of an earlier one, whether or not that one has ended.

    In a budget, that is the previous request.
    """

    def act(router: State, members: Members) -> Iterator[Outcome]:
        for ask in _next_asks(cluster, aim, router):
            earlier = cluster.asks[: router.admitted]
            for other in earlier if aim.fault else earlier[-1:]:
                again = ask._replace(room=other.room)
                step = cluster.host.step(router, members, acts.dispatch, again)
                yield cluster.outcome(step, order.ReuseRoom(ask.rid, again.room))

    cluster.add(aim, "R", act)


def bootstrap_late(cluster: Cluster, aim: Aim) -> None:
    """The cluster begins with servers that do not listen yet (``Cluster.system``)."""


FAULTS: Final[Mapping[str, Callable[[Cluster, Aim], None]]] = {
    "slow_rank": _slow,
    "pause": _slow,
    "client_abort": client_abort,
    "prefill_abort": partial(_abort, AbortingSide.PREFILL),
    "decode_abort": partial(_abort, AbortingSide.DECODE),
    "abort_storm": partial(_abort, AbortingSide.BOTH),
    "pp_abort": pp_abort,
    "allocation_failure": allocation_failure,
    "clock_offset": clock_offset,
    "message_duplicate": message_duplicate,
    "message_drop": _link_breaks,
    "message_loss": message_loss,
    "connection_refused": connection_refused,
    "partition": _link_breaks,
    "write_fail": partial(_write, "over"),
    "write_partial": partial(_write, "failed"),
    "write_late": partial(_write, "late"),
    "rank_crash": rank_crash,
    "quick_restart": quick_restart,
    "bootstrap_late": bootstrap_late,
    "bootstrap_crash": partial(_server_stops, False),
    "bootstrap_amnesia": partial(_server_stops, True),
    "bootstrap_error": partial(_server_fails, HttpFault.ERROR),
    "bootstrap_slow": partial(_server_fails, HttpFault.TIMEOUT),
    "dp_override": dp_override,
    "room_reuse": room_reuse,
    "rank_pause": _slow,
    "scheduler_pause": _slow,
    "false_suspicion": false_suspicion,
    "stale_resume": stale_resume,
    "write_unsettled": partial(_write, "unconfirmed"),
    "drain": drain,
    "engine_call": engine_call,
}


def add_faults(cluster: Cluster) -> None:
    """Add the moves of every aim of the cluster's plan."""
    for aim in cluster.plan.aims:
        if aim.kind not in ALWAYS_TRIED and not cluster.add_own_fault(aim):
            FAULTS[aim.kind](cluster, aim)
