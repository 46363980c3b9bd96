"""The moves of the read path: an offer arrives at decode, and its read lands or fails.

Each is a step of decode's ``ReadRunner``, followed by the step in which prefill receives the
answer. An offer that prefill has withdrawn ("dropped") can still arrive and be read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kvpoll.sim.explorer import acts
from kvpoll.sim.explorer.host import Lives, Process, State, Step, Write
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.system import Outcome
from kvpoll.sim.inputs.faults import table
from kvpoll.sim.schedulers.reader import Answer, Read, ReadRunner, offer_name
from kvpoll.sim.simulator.ordered import write_name
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import WriteLanded

FAILURES: Final = {
    kind: "fails" if table()[kind].parameters.get("confirmed", True) else "fails unconfirmed"
    for kind in sorted(kinds_with("fails_reads"))
}
"""The faults that make a running read fail. Before its offer has arrived, they strike the offer
(``faults.py``).
"""

Event = Callable[[Process, int, Write], Answer]


def add_moves(cluster: Cluster) -> None:
    """Add the moves of the offers between each two processes, if decode reads."""
    for prefill in [
        each
        for each in cluster.parts
        if NodeName.parse(each).is_prefill and cluster.topology.mapped
    ]:
        moves: list[tuple[str, str, Event, tuple[str, ...]]] = [
            (f"{prefill} goes on", "step", _arrive, ("posted",)),
            (f"{prefill} goes on later", "late", _arrive, ("late", "dropped", "orphan")),
            (f"a read from {prefill} ends", "step", _land, ("posted",)),
            (f"a late write of {prefill} ends", "late", _land, ("late",)),
            (f"a failed write of {prefill} lands", "late", _land, ("dropped",)),
            (f"a write of the former {prefill} ends", "late", _land, ("orphan",)),
            *(
                (f"a read from {prefill} {how}", kind, _fail, ("posted",))
                for kind, how in FAILURES.items()
            ),
        ]
        for decode in [each for each in cluster.parts if NodeName.parse(each).is_decode]:
            for name, kind, event, states in moves:
                cluster.add(
                    name,
                    kind,
                    prefill,
                    partial(_move, cluster, event, states),
                    decode,
                    waits="writes",
                )


def _move(
    cluster: Cluster,
    event: Event,
    states: tuple[str, ...],
    prefill: State,
    lives: Lives,
    decode: State,
) -> Iterator[Outcome]:
    for number, write in prefill.writes:
        target, is_arrival = write.destination, event is _arrive
        if (
            target.is_read
            and target.node in decode.nodes
            and write.state in states
            and write.has_arrived != is_arrival
        ):
            there = Step(decode, lives, (("answer", ""),), (), ())
            if cluster.is_there(write, lives):
                there = cluster.host.step(decode, lives, _on_decode, event, number, write)
            ((_, answer),) = there.sent
            step = cluster.host.step(prefill, lives, _on_prefill, event, number, answer)
            step = step._replace(
                events=(*there.events, *step.events), marks=(*there.marks, *step.marks)
            )
            label = (
                f"{offer_name(write.source, write.chunk, target)} arrives"
                if is_arrival
                else write_name(write)
            )
            yield cluster.outcome(step, label, there.state)


def _on_decode(process: Process, event: Event, number: int, write: Write) -> None:
    process.body.host.sent.append(("answer", event(process, number, write)))


def _on_prefill(process: Process, event: Event, number: int, answer: Answer) -> None:
    """A read that is over without an answer was cancelled, or its decode has died."""
    write = process.writes[number] = process.writes[number]._replace(has_arrived=True)
    if write.state == "orphan":
        if event is _land:
            acts.resume_write(process, number, answer == "completed")
    elif answer or event is not _arrive:
        may_land = event is _fail or (event is _arrive and answer == "completed")
        if write.state != "dropped":
            process.end_offer(number, answer == "completed", may_land)
        elif not may_land:
            del process.writes[number]


def _read(write: Write) -> Read:
    """A write's number is reused as soon as prefill has forgotten it, so it cannot name
    the read.
    """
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
    host, target = process.body.host, write.destination
    reader = _reader(process, write)
    if _read(write) in reader.running:
        host.emit(WriteLanded(0.0, target.node, number, target.incarnation, write.pages))
        acts.place(process, write)
        if write.state != "posted":
            host.mark(target.node, "late_landing")
    return reader.landed(_read(write))
