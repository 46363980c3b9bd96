"""Makes a failing case smaller.

A run costs real processes, so this tries only a few dozen candidates, the largest cuts first. Hypothesis's own
shrinker would take hundreds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import fields, replace

from kvpoll.testing.fuzzing.case import SIDES, Case, Engine, Fault, Request, Step, Topology, Wait
from kvpoll.testing.fuzzing.generator import DURATIONS_S, TURNS


def shrink(case: Case, fails: Callable[[Case], bool]) -> Case:
    """A simpler case that still fails. No single step can be removed from it."""
    tried, rejected = {case}, set[Any]()
    is_last_round = False
    while True:
        for what, candidate in _simpler(case):
            if candidate in tried or what in rejected:
                continue
            tried.add(candidate)
            if fails(candidate):
                case, is_last_round = candidate, False
                break
            rejected.add(what)
        else:
            if is_last_round:
                return case
            is_last_round, rejected = True, {what for what in rejected if what[0] != "step"}


def _simpler(case: Case) -> Iterator[tuple[tuple[Any, ...], Case]]:
    """Simpler cases, each with a name for what was changed."""
    steps = case.steps

    def with_steps(*new: Step) -> Case:
        while new and isinstance(new[-1], Wait):
            new = new[:-1]
        return replace(case, steps=new)

    kinds = list(dict.fromkeys(map(_kind, steps)))
    for kind in kinds:
        if isinstance(kind, tuple):
            yield ("only", kind), with_steps(*(step for step in steps if _kind(step) == kind))
    for number, topology in enumerate(_simpler_topologies(case.topology)):
        yield ("topology", number), replace(case, topology=topology)
    for kind in kinds:
        yield ("without", kind), with_steps(*(step for step in steps if _kind(step) != kind))
    yield ("half",), with_steps(*steps[: len(steps) // 2])
    for index, step in reversed(list(enumerate(steps))):
        before, after = steps[:index], steps[index + 1 :]
        yield ("step", before, step), with_steps(*before, *after)
        if isinstance(step, Wait) and after and isinstance(later := after[0], Wait):
            merged = Wait(step.turns + later.turns, step.for_s + later.for_s)
            yield ("merge", before, step), with_steps(*before, merged, *after[1:])
    for index, step in enumerate(steps):
        for other in _simpler_steps(step, steps[:index], steps):
            yield ("value", index, other), with_steps(*steps[:index], other, *steps[index + 1 :])


def _kind(step: Step) -> Any:
    return (step.kind, step.target) if isinstance(step, Fault) else type(step)


def _simpler_topologies(topology: Topology) -> Iterator[Topology]:
    yield Topology()
    yield Topology(router_cancels=topology.router_cancels)
    yield replace(topology, **{side: replace(topology.engine(side), tp=1) for side in SIDES})
    for side in SIDES:
        engine: Engine = topology.engine(side)
        yield from (replace(topology, **{side: replace(engine, **{axis.name: 1})}) for axis in fields(engine))
    yield replace(topology, balance=Topology().balance)
    yield replace(topology, router_cancels=True)


def _simpler_steps(step: Step, before: tuple[Step, ...], steps: tuple[Step, ...]) -> Iterator[Step]:
    if isinstance(step, Request):
        yield replace(step, late=None, late_s=0.0)
        yield replace(step, dp_shift=0)
        if any(isinstance(other, Request) and other.room == step.room for other in before):
            used = {other.room for other in steps if isinstance(other, Request)}
            yield replace(step, room=next(room for room in range(step.room, 1000, 4) if room not in used))
        yield from (replace(step, late_s=late_s) for late_s in DURATIONS_S if late_s < step.late_s)
    elif isinstance(step, Wait):
        yield from [Wait(turns=TURNS[-1])] * bool(step.for_s)
        yield from (replace(step, turns=turns) for turns in TURNS[:1] if turns < step.turns)
    elif isinstance(step, Fault):
        yield replace(step, kind="pause" if step.kind == "slow" else step.kind)
        yield replace(step, rank=0)
        yield replace(step, spared=0)
    else:
        yield replace(step, back=0)
    if isinstance(step, Wait | Fault):
        yield from (replace(step, for_s=for_s) for for_s in DURATIONS_S if for_s < step.for_s)
