"""The moves that end a write of prefill. ``offers.py`` has those of reads.

``process.Write`` explains the states. A fault (``faults.py``) leads from "posted" to one of the
others, and these moves go on from there:

    state         if its bytes land    if they do not
    posted, late  completed            over or cut, if the target is gone or refuses it
    failed        over                 settled
    over                               settled
    unconfirmed   cut                  settled or dropped, if the transport can
    cut                                likewise
    dropped       removed              removed
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kvpoll.sim.explorer import acts
from kvpoll.sim.explorer.builder import MoveBuilder, MoveFunction, Refused
from kvpoll.sim.explorer.host import REFUSED, Members
from kvpoll.sim.explorer.process import State, WriteState
from kvpoll.sim.explorer.system import Kind, Outcome
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.order import OrderStep, Unsettled, WriteId
from kvpoll.sim.schedulers.simulated import is_fenced, is_refused
from kvpoll.sim.simulator.ordered import write_id

UNCONFIRMED: Final = ("unconfirmed", "cut")
"""The states of a failed write whose end the transport confirms late or never."""

Label = Callable[[str, WriteId], OrderStep]
"""Returns the step that labels a move of one write, given its rank. A group's writes share ids."""


def add_moves(cluster: MoveBuilder, process: str) -> None:
    """Add the moves of the writes that a prefill process posts."""

    def add(
        label: Label, kind: Kind, act: MoveFunction, *others: str, optional: bool = False
    ) -> None:
        bound = partial(act, cluster, label)
        cluster.add(kind, process, bound, *others, waits="writes", optional=optional)

    def settles(state: Unsettled) -> Label:
        return partial(order.SettleWrite, state=state)

    topology = cluster.topology
    add(order.EndWrite, "step", partial(_end, "posted"), REFUSED)
    add(partial(order.EndWrite, is_late=True), "late", partial(_end, "late"), REFUSED)
    add(order.LandFailedWrite, "step", _land_failed, REFUSED, optional=True)
    add(settles(Unsettled.FAILED), "step", partial(_settle, ("failed", "over")))
    if topology.settles_writes and cluster.faults.get("write_unsettled", 0):
        add(settles(Unsettled.UNCONFIRMED), "late", partial(_settle, UNCONFIRMED))
    if topology.fences_writes:
        add(settles(Unsettled.FENCED), "step", _settle_fenced, REFUSED)
    if topology.drops_writes:
        add(order.DropWrite, "late", _drop)
        add(order.LoseDroppedWrite, "late", _lose_dropped)


def _end(
    which: WriteState,
    cluster: MoveBuilder,
    label: Label,
    state: State,
    members: Members,
    refused: Refused,
) -> Iterator[Outcome]:
    """Complete a write, or fail it if its target has died or refuses it."""
    for number, write in state.writes:
        if write.state != which or write.destination.is_read:
            continue
        if cluster.is_target_up(write, members) and not is_refused(write.destination, refused):
            step = cluster.host.step(state, members, acts.end_write, number, "completed")
            outcome = cluster.outcome(step, label(write.source, write_id(write)), refused)
            yield cluster.landed(outcome, number, write)
        else:
            after = "over" if cluster.topology.settles_writes else "cut"
            reports_failure = True
            step = cluster.host.step(
                state, members, acts.mark_write, number, after, reports_failure
            )
            yield cluster.outcome(step, label(write.source, write_id(write)), refused)


def _land_failed(
    cluster: MoveBuilder, label: Label, state: State, members: Members, refused: Refused
) -> Iterator[Outcome]:
    """Place the bytes of a write that has already been reported as failed."""
    for number, write in state.writes:
        if write.state not in ("failed", "unconfirmed", "dropped") or write.destination.is_read:
            continue
        if not cluster.is_target_up(write, members) or is_refused(write.destination, refused):
            continue
        if write.state == "dropped":
            step = cluster.host.step(state, members, acts.forget_write, number)
        else:
            after = "over" if write.state == "failed" else "cut"
            reports_failure = False
            step = cluster.host.step(
                state, members, acts.mark_write, number, after, reports_failure
            )
        outcome = cluster.outcome(step, label(write.source, write_id(write)), refused)
        yield cluster.landed(outcome, number, write)


def _settle(
    which: tuple[WriteState, ...],
    cluster: MoveBuilder,
    label: Label,
    state: State,
    members: Members,
) -> Iterator[Outcome]:
    for number, write in state.writes:
        if write.state in which:
            step = cluster.host.step(state, members, acts.end_write, number, "settled")
            yield cluster.outcome(step, label(write.source, write_id(write)))


def _settle_fenced(
    cluster: MoveBuilder, label: Label, state: State, members: Members, refused: Refused
) -> Iterator[Outcome]:
    """Settle a write whose generation is closed. Only a live decode rank can report that."""
    for number, write in state.writes:
        if write.state not in UNCONFIRMED:
            continue
        if cluster.is_target_up(write, members) and is_fenced(write.destination, refused):
            step = cluster.host.step(state, members, acts.end_write, number, "settled")
            yield cluster.outcome(step, label(write.source, write_id(write)), refused)


def _drop(cluster: MoveBuilder, label: Label, state: State, members: Members) -> Iterator[Outcome]:
    for number, write in state.writes:
        if write.state in UNCONFIRMED:
            step = cluster.host.step(state, members, acts.drop_write, number)
            yield cluster.outcome(step, label(write.source, write_id(write)))


def _lose_dropped(
    cluster: MoveBuilder, label: Label, state: State, members: Members
) -> Iterator[Outcome]:
    for number, write in state.writes:
        if write.state == "dropped":
            step = cluster.host.step(state, members, acts.forget_write, number)
            yield cluster.outcome(step, label(write.source, write_id(write)))
