"""The moves of the read path: an offer arrives at decode, and its read lands or fails.

Each is a step of decode's ``ReadRunner``, followed by the step in which prefill receives the
answer. An offer that prefill has withdrawn ("dropped") can still arrive and be read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kvpoll.sim.explorer import acts
from kvpoll.sim.explorer.aims import Aim
from kvpoll.sim.explorer.host import Members, Step
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.process import Process, State, Write
from kvpoll.sim.explorer.system import Kind, Outcome
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.faults import table
from kvpoll.sim.inputs.order import OrderStep, PendingCall, Urgency
from kvpoll.sim.schedulers.reader import Answer, Read, ReadRunner
from kvpoll.sim.simulator.call_names import arrival_name
from kvpoll.sim.simulator.ordered import write_id
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.trace import WriteLanded

FAILURES: Final = {
    kind: table()[kind].parameters.get("confirmed", True)
    for kind in sorted(kinds_with("fails_reads"))
}
"""The faults that make a running read fail, and for each whether the read's end is confirmed.

Before its offer has arrived, they strike the offer (``faults.py``).
"""

Label = Callable[[Write], OrderStep]
"""Returns the step that labels a move of one offer."""

Event = Callable[[Process, int, Write], Answer]
"""What happens to a read on decode. It returns the answer for prefill, or "" for none."""


def add_moves(cluster: Cluster) -> None:
    """Add the moves of the offers between each two processes, if decode reads."""
    if not cluster.topology.mapped:
        return
    for prefill in cluster.prefill_processes:
        arrives = partial(_arrival_label, prefill)
        # Each move has a label, a kind, an event, and the states of the offers that it applies to.
        moves: list[tuple[Label, Kind | Aim, Event, tuple[str, ...]]] = [
            (partial(arrives, Urgency.SOON), "step", _arrive, ("posted",)),
            (partial(arrives, Urgency.LATER), "late", _arrive, ("late", "dropped", "orphan")),
            (partial(_read_label, order.EndWrite, is_read=True), "step", _land, ("posted",)),
            (partial(_read_label, order.EndWrite, is_late=True), "late", _land, ("late",)),
            (partial(_read_label, order.LandFailedWrite), "late", _land, ("dropped",)),
            (partial(_read_label, order.EndOrphanWrite), "late", _land, ("orphan",)),
        ]
        for name, is_confirmed in FAILURES.items():
            fails = partial(
                _read_label, order.FailWrite, is_read=True, is_unconfirmed=not is_confirmed
            )
            moves += [(fails, aim, _fail, ("posted",)) for aim in cluster.plan.of_kind(name)]
        for decode in cluster.decode_processes:
            for label, kind, event, states in moves:
                aim = kind if isinstance(kind, Aim) else None
                act = partial(_move, cluster, label, event, states, aim)
                cluster.add(kind, prefill, act, decode, waits="writes")


def _arrival_label(prefill: str, urgency: Urgency, write: Write) -> OrderStep:
    """Label an offer's arrival, which in the simulator is a pending call."""
    name = arrival_name(write.source, write.chunk, write.destination)
    return order.RunCall(prefill, PendingCall(name), urgency)


def _read_label(kind: Callable[..., OrderStep], write: Write, **flags: bool) -> OrderStep:
    return kind(write.source, write_id(write), **flags)


def _move(
    cluster: Cluster,
    label: Label,
    event: Event,
    states: tuple[str, ...],
    aim: Aim | None,
    prefill: State,
    members: Members,
    decode: State,
) -> Iterator[Outcome]:
    """Apply an event to any one offer on decode, and deliver the answer to prefill."""
    is_arrival = event is _arrive
    for number, write in prefill.writes:
        target = write.destination
        is_offer_to_decode = target.is_read and target.node in decode.nodes
        is_next = not write.has_arrived if is_arrival else write.has_arrived
        if not (is_offer_to_decode and is_next and write.state in states):
            continue
        if aim is not None and not aim.hits_link(write.source, target.node):
            continue
        if cluster.is_target_up(write, members):
            on_decode = cluster.host.step(decode, members, _on_decode, event, number, write)
            [(_, answer)] = on_decode.sent
        else:
            on_decode = Step(decode, members, sent=(), events=(), marks=())
            answer = ""
        step = cluster.host.step(prefill, members, _on_prefill, event, number, answer)
        step = step._replace(
            events=(*on_decode.events, *step.events), marks=(*on_decode.marks, *step.marks)
        )
        yield cluster.outcome(step, label(write), on_decode.state)


def _on_decode(process: Process, event: Event, number: int, write: Write) -> None:
    process.body.host.sent.append(("answer", event(process, number, write)))


def _on_prefill(process: Process, event: Event, number: int, answer: Answer) -> None:
    """Deliver decode's answer. A read that ends without one was cancelled, or decode has died."""
    write = process.writes[number]._replace(has_arrived=True)
    process.writes[number] = write
    is_completed = answer == "completed"
    if write.state == "orphan":
        if event is _land:
            acts.resume_write(process, number, lands=is_completed)
        return
    if event is _arrive and not answer:
        return  # A later move ends the read.
    # A failed read may still place bytes, and so may one that was wrongly answered on arrival.
    may_land = event is _fail or (event is _arrive and is_completed)
    if write.state != "dropped":
        process.end_offer(number, is_completed, may_land)
    elif not may_land:
        del process.writes[number]


def _read(write: Write) -> Read:
    # A write's number is reused as soon as prefill has forgotten it, so it cannot name the read.
    name = write.source, write.own, write.chunk, write.pages
    return Read(write.destination.incarnation, write.destination.generation, name)


def _reader(process: Process, write: Write) -> ReadRunner:
    reader: ReadRunner = process.body.host.reader_of(write.destination.node)
    return reader


def _arrive(process: Process, number: int, write: Write) -> Answer:
    return _reader(process, write).offered(_read(write))


def _fail(process: Process, number: int, write: Write) -> Answer:
    return _reader(process, write).failed(_read(write))


def _land(process: Process, number: int, write: Write) -> Answer:
    host = process.body.host
    target = write.destination
    reader = _reader(process, write)
    if _read(write) in reader.running:
        host.emit(WriteLanded(0.0, target.node, number, target.incarnation, write.pages))
        acts.place_write(process, write)
        if write.state != "posted":
            host.mark(target.node, "late_landing")
    return reader.landed(_read(write))
