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

from kvpoll.sim.explorer import acts, budget
from kvpoll.sim.explorer.host import REFUSED, SURVIVOR, Lives, State
from kvpoll.sim.explorer.moves import LIVES, Cluster, Room
from kvpoll.sim.explorer.system import Move, Outcome, has_news
from kvpoll.sim.schedulers.simulated import is_refused
from kvpoll.sim.simulator.ordered import GAP, write_name
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan
from kvpoll.statemachine.decisions import follows_wall_clock
from kvpoll.statemachine.ranks.host import engine_of

ALWAYS_TRIED: Final = kinds_with("always_tried")
"""Fault kinds that need no move, because the search delivers messages and writes in every
interleaving anyway.
"""

AT_START: Final = kinds_with("at_start")
"""Fault kinds that are part of the initial state instead of being moves."""


def _slow(kind: str, cluster: Cluster) -> None:
    """Let a deadline pass early, as if a healthy peer were slow. No message outlives a tombstone.

    A paused process needs no move of its own, because its pending work is already delayed in some
    interleaving.
    """
    for part in cluster.parts:
        cluster.add(
            f"a deadline of {part} passes early",
            kind,
            part,
            partial(cluster.ring, False, is_early=True),
        )


def client_abort(cluster: Cluster) -> None:
    """A client closes its connection."""

    def act(router: State, lives: Lives) -> Iterator[Outcome]:
        for request in router.active:
            yield cluster.outcome(cluster.client_leaves(router, lives, request.rid), request.rid)

    cluster.add("a client leaves", "client_abort", "R", act)


def _abort(kind: str, side: str | None, cluster: Cluster) -> None:
    def act(router: State, lives: Lives) -> Iterator[Outcome]:
        for request in router.active:
            step = cluster.host.step(
                router, lives, acts.tell, "cancel", request, side, cluster.cause(kind)
            )
            yield cluster.outcome(step, request.rid)

    cluster.add(f"{side or 'everybody'} gives up", kind, "R", act)


def pp_abort(cluster: Cluster) -> None:
    """One pipeline stage aborts a request that the other stages still run."""

    def act(state: State, lives: Lives) -> Iterator[Outcome]:
        for worker in state.thaw().body.workers.values() if state.up else ():
            for job in worker.jobs.values():
                if job.entry.rejected is None:
                    cause = cluster.cause("stage_abort")
                    step = cluster.host.step(
                        state, lives, acts.abort_stage, worker.node, job.request, cause
                    )
                    yield cluster.outcome(step, f"{worker.node} {job.request.rid}")

    for part in cluster.parts:
        if NodeName.parse(part).is_prefill:
            cluster.add(f"a stage of {part} gives up", "pp_abort", part, act)


def allocation_failure(cluster: Cluster) -> None:
    """A turn in which an allocation fails."""

    def act(state: State, lives: Lives) -> Iterator[Outcome]:
        for place, name in enumerate(state.soon if state.up else ()):
            step = cluster.fault_step(state, lives, acts.starve, place)
            if "allocation_failed" in step.marks:
                yield cluster.outcome(step, name)

    for part in cluster.parts:
        cluster.add(f"{part} has no memory", "allocation_failure", part, act)


def clock_offset(cluster: Cluster) -> None:
    """Set the wall clock back, so that timers which follow it never fire. A jump forward is like a
    slow rank.
    """

    def act(state: State, lives: Lives) -> Iterator[Outcome]:
        if state.timers:
            yield cluster.outcome(cluster.host.step(state, lives, acts.set_back), "")

    for part in cluster.parts if follows_wall_clock(cluster.host.profile) else ():
        cluster.add(f"the clock of {part} is set back", "clock_offset", part, act)


def message_duplicate(cluster: Cluster) -> None:
    """A message is delivered but stays on its channel, so it is delivered again."""

    def act(to: str, state: State, lives: Lives, channel: tuple[Any, ...]) -> Iterator[Outcome]:
        for outcome in cluster.hear(to, state, lives, channel):
            yield outcome._replace(after=(*outcome.after[:-1], channel))

    for left, right in cluster.links():
        if NodeName.parse(left).role != NodeName.parse(right).role:
            name, channel = f"{right} hears {left} twice", f"{left} > {right}"
            cluster.add(
                name,
                "message_duplicate",
                cluster.host.process_of[right],
                partial(act, right),
                channel,
            )


def message_loss(cluster: Cluster) -> None:
    """One message is lost. In its place its receiver later sees a gap in the serials."""

    def act(sender: str, channel: tuple[Any, ...]) -> Iterator[Outcome]:
        if has_news(channel) and channel[0][0] not in (acts.LINK_RESTORED, GAP):
            yield Outcome((((GAP, sender), *channel[1:]),), str(channel[0][0]))

    for left, right in cluster.links() if cluster.faults.get("message_loss", 0) else ():
        if NodeName.parse(left).role != NodeName.parse(right).role:
            name = f"the link from {left} to {right} loses"
            cluster.moves.append(
                budget.fault(name, "message_loss", (f"{left} > {right}",), partial(act, left))
            )


def _link_breaks(kind: str, cluster: Cluster) -> None:
    """A link breaks, loses the messages in flight in both directions, and recovers."""

    def act(
        left: str, right: str, there: tuple[Any, ...], back: tuple[Any, ...]
    ) -> Iterator[Outcome]:
        if there or back:
            yield Outcome(
                (
                    ((acts.LINK_RESTORED, engine_of(left)),),
                    ((acts.LINK_RESTORED, engine_of(right)),),
                ),
                "",
            )

    for left, right in cluster.links():
        is_to_decode = NodeName.parse(left).is_prefill and NodeName.parse(right).is_decode
        if is_to_decode and cluster.faults.get(kind, 0):
            scope = (f"{left} > {right}", f"{right} > {left}")
            name = f"{left} and {right} are cut off"
            cluster.moves.append(budget.fault(name, kind, scope, partial(act, left, right)))


def _write(kind: str, state_after: str, cluster: Cluster) -> None:
    """Add the moves that put a posted write into another state. "failed": its bytes may still land
    before it is over;
    "over": they never will; "late": it is blocked for longer than any deadline, and the writer is
        not notified;
    "unconfirmed": as "failed", and its end is confirmed late or never.
    """
    is_told = state_after != "late"
    how = {"late": "stands still", "unconfirmed": "fails unconfirmed"}.get(state_after, "fails")

    def act(state: State, lives: Lives) -> Iterator[Outcome]:
        for number, name in cluster.posted(state, lives):
            # a read fails on decode, see ``offers.py``
            if is_told and dict(state.writes)[number].has_arrived:
                continue
            step = cluster.host.step(state, lives, acts.mark_write, number, state_after, is_told)
            yield cluster.outcome(step, name)

    for part in cluster.parts:
        if NodeName.parse(part).is_prefill:
            cluster.add(f"a write of {part} {how}", kind, part, act)


def rank_crash(cluster: Cluster) -> None:
    """Kill an engine. It may restart at the same address at any later point."""
    for engine in cluster.engines:
        cluster.add(f"{engine} dies", "rank_crash", *cluster.of_engine(engine, cluster.die))


def quick_restart(cluster: Cluster) -> None:
    """Kill and restart an engine before any peer has noticed."""

    def act(state: State, lives: Lives, *servers: State) -> Iterator[Outcome]:
        for dead in cluster.die(state, lives, *servers):
            for back in cluster.start(*dead.after):
                yield back._replace(
                    label="and is back", effects=dead.effects, events=(*dead.events, *back.events)
                )

    for engine in cluster.engines:
        cluster.add(f"{engine} restarts", "quick_restart", *cluster.of_engine(engine, act))


def connection_refused(cluster: Cluster) -> None:
    """A link loses its messages in flight, or ranks falsely suspect a peer. With a budget of two,
    both can happen.
    """
    _link_breaks("connection_refused", cluster)
    false_suspicion(cluster, "connection_refused")


def false_suspicion(cluster: Cluster, kind: str = "false_suspicion") -> None:
    """The ranks of a process consider a live engine lost. Their next heartbeat is
    answered again.
    """

    def act(target: str, state: State, lives: Lives) -> Iterator[Outcome]:
        step = cluster.host.step(state, lives, acts.suspect_falsely, target)
        if "peer_suspected" in step.marks:
            yield cluster.outcome(step, "")

    for part in cluster.parts:
        for engine in [
            each
            for each in cluster.engines
            if NodeName.parse(each).role != NodeName.parse(part).role
        ]:
            cluster.add(f"{part} falsely suspects {engine}", kind, part, partial(act, engine))


def stale_resume(cluster: Cluster) -> None:
    """A prefill engine is paused and replaced. The old process ends its writes at any time, and
    then exits.
    """

    def replace(state: State, lives: Lives, *others: State) -> Iterator[Outcome]:
        if state.up and not any(up and name == SURVIVOR + state.name for name, up, _ in lives):
            paused = cluster.turn_over((acts.pause_for_good,), state, lives, *others)
            for back in cluster.start(*paused.after):
                yield back._replace(effects=paused.effects, events=(*paused.events, *back.events))

    def resume(state: State, lives: Lives, refused: frozenset[Room]) -> Iterator[Outcome]:
        for number, write in [each for each in state.writes if each[1].state == "orphan"]:
            if write.destination.is_read:  # see ``offers.py``
                continue
            lands = cluster.is_there(write, lives) and not is_refused(write.destination, refused)
            step = cluster.host.step(state, lives, acts.resume_write, number, lands)
            outcome = cluster.outcome(step, write_name(write), refused)
            yield cluster.landed(outcome, number, write) if lands else outcome

    def leave(state: State, lives: Lives, *others: State) -> Iterator[Outcome]:
        after = tuple(
            (name, up and name != SURVIVOR + state.name, epoch) for name, up, epoch in lives
        )
        if after != lives and not any(
            write.state == "orphan" for each in (state, *others) for _, write in each.writes
        ):
            yield cluster.with_news(Outcome((state, after, *others), ""), lives, state.name)

    for engine in (
        [each for each in cluster.engines if NodeName.parse(each).is_prefill]
        if cluster.faults["stale_resume"]
        else ()
    ):
        cluster.add(
            f"{engine} is paused and replaced", "stale_resume", *cluster.of_engine(engine, replace)
        )
        cluster.add(f"the former {engine} exits", "late", *cluster.of_engine(engine, leave))
        for part in [each for each in cluster.parts if engine_of(each) == engine]:
            cluster.add(
                f"a write of the former {part} ends", "late", part, resume, REFUSED, waits="writes"
            )


def drain(cluster: Cluster) -> None:
    """The router drains an engine, which exits when it is done and its messages have arrived."""

    def begin(engine: str, router: State, lives: Lives) -> Iterator[Outcome]:
        if not router.draining and any(up and name == engine for name, up, _ in lives):
            outcome = cluster.outcome(
                cluster.host.step(router, lives, acts.tell, "drain", engine), ""
            )
            yield outcome._replace(
                events=(FaultBegan(0.0, engine, "drain", "drain", ()), *outcome.events)
            )

    def leave(
        count: int, cells: list[str], state: State, lives: Lives, *rest: Any
    ) -> Iterator[Outcome]:
        others, channels = rest[:count], rest[count:]
        if all(each.is_drained for each in (state, *others) if each.nodes) and not any(
            map(has_news, channels)
        ):
            outcome = cluster.turn_over((acts.leave,), state, lives, *others)
            sent = [
                tuple([message for to, message in outcome.effects if to == cell]) for cell in cells
            ]
            goodbyes = [before + now for before, now in zip(channels, sent, strict=True)]
            effects = tuple([each for each in outcome.effects if each[0] not in cells])
            yield outcome._replace(after=(*outcome.after, *goodbyes), effects=effects)

    for engine in cluster.engines if cluster.faults["drain"] else ():
        cluster.add(f"R drains {engine}", "drain", "R", partial(begin, engine))
        first, _, *others = cluster.of_engine(engine, leave)
        ends = {
            cell: [engine_of(node) for node in cell.split(" > ")] for cell in cluster.channels()
        }
        cells = [cell for cell, (left, right) in ends.items() if left == engine != right]
        act = partial(leave, len(others), cells)
        scope = (first, LIVES, *others, *cells)
        cluster.moves.append(
            Move(
                f"{engine} has drained", "step", scope, act, needs=(first, attrgetter("is_drained"))
            )
        )


def engine_call(cluster: Cluster) -> None:
    """A direct engine makes any call that is legal now, although it is not due."""

    def act(state: State, lives: Lives) -> Iterator[Outcome]:
        for node, worker in state.thaw().body.workers.items() if state.up else ():
            for name in worker.legal_calls():
                yield cluster.outcome(cluster.host.step(state, lives, acts.call, node, name), name)

    for part in cluster.parts:
        cluster.add(f"the engine of {part} calls", "engine_call", part, act)


def _server_stops(kind: str, amnesia: bool, cluster: Cluster) -> None:
    def act(server: State, lives: Lives) -> Iterator[Outcome]:
        if server.up:
            outcome = cluster.outcome(cluster.host.step(server, lives, acts.stop, amnesia), "")
            yield cluster.with_news(outcome, lives, "")

    for server in cluster.servers:
        how = "and forgets" if amnesia else "and remembers"
        cluster.add(f"{server} stops {how}", kind, server, act)


def _server_fails(kind: str, error: int | str, how: str, cluster: Cluster) -> None:
    """One request is answered with an error, or it is served and the answer comes too late."""
    for server in cluster.servers:
        for part in cluster.parts:
            act = partial(cluster.answer, server, error=error)
            cluster.add(f"{server} answers {part} {how}", kind, part, act, server)


def dp_override(cluster: Cluster) -> None:
    """The router sends a request to another DP rank than room mod dp."""

    def act(router: State, lives: Lives) -> Iterator[Outcome]:
        for shift in range(1, cluster.topology.prefill.sizes.dp):
            for ask in cluster.next_asks(router):
                step = cluster.host.step(router, lives, acts.dispatch, ask, shift)
                yield cluster.outcome(step, f"{ask.rid} by {shift}")

    cluster.add("R dispatches astray", "dp_override", "R", act)


def room_reuse(cluster: Cluster) -> None:
    """A request gets the room number of the previous request, whether or not that one has ended."""

    def act(router: State, lives: Lives) -> Iterator[Outcome]:
        for ask in cluster.next_asks(router):
            if router.admitted:
                again = ask._replace(room=cluster.asks[router.admitted - 1].room)
                step = cluster.host.step(router, lives, acts.dispatch, again)
                yield cluster.outcome(step, f"{ask.rid} in {again.room}")

    cluster.add("R reuses a room", "room_reuse", "R", act)


def bootstrap_late(cluster: Cluster) -> None:
    """The cluster begins with servers that do not listen yet (``Cluster.system``)."""


FAULTS: Final[Mapping[str, Callable[[Cluster], None]]] = {
    "slow_rank": partial(_slow, "slow_rank"),
    "pause": partial(_slow, "pause"),
    "client_abort": client_abort,
    "prefill_abort": partial(_abort, "prefill_abort", "prefill"),
    "decode_abort": partial(_abort, "decode_abort", "decode"),
    "abort_storm": partial(_abort, "abort_storm", None),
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
    "bootstrap_error": partial(_server_fails, "bootstrap_error", 500, "with an error"),
    "bootstrap_slow": partial(_server_fails, "bootstrap_slow", "timeout", "too late"),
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
    """The moves of every kind that the budget names."""
    for kind in sorted(cluster.faults.keys() - {"total"}):
        if kind not in ALWAYS_TRIED and not cluster.add_own_fault(kind):
            FAULTS[kind](cluster)
