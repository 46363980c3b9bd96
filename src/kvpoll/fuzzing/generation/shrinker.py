"""Makes a failing case smaller.

A run costs processes, so this tries only some dozen candidates, the largest cuts first.
Hypothesis's shrinker would take hundreds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from msgspec.structs import fields, replace

from kvpoll.fuzzing.case import (
    CALL_FAULTS,
    KINDS,
    LIBRARY_FAULTS,
    PAGE_TOKENS,
    ROOM_BASE,
    SIDES,
    Abort,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Setup,
    Step,
    Topology,
    Wait,
)
from kvpoll.fuzzing.generation.steps import DURATIONS_S, TURNS

SHORT: Final = {
    name: getattr(Request(), name)
    for name in ("tokens", "answer", "shared", "second", "text", "answered")
}

Candidates = Iterator[tuple[tuple[Any, ...], Case]]
"""Simpler cases, each with a name for what was changed."""


def shrink(case: Case, fails: Callable[[Case], bool], room: int | None = None) -> Case:
    """A simpler case that still fails. No single step, option or rank can be removed from it.

    room: that of the request which the violation names.
    """
    tried, rejected = {case}, set[Any]()
    is_last_round = False
    while True:
        for what, candidate in _simpler(case, room):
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
            is_last_round, rejected = (
                True,
                {what for what in rejected if what[0] not in ("step", "deployment")},
            )


def as_it_ran(case: Case, fired: Collection[str], hit_calls: Mapping[Fault, str]) -> Case:
    """Return a case without the faults that never fired, and with the names of the calls they hit.

    A call's position would change when other steps are removed.
    """
    steps: list[Step] = []
    for step in case.steps:
        if not isinstance(step, Fault):
            steps.append(step)
        elif step in hit_calls:
            steps.append(replace(step, call=hit_calls[step]))
        elif step.kind not in CALL_FAULTS and (
            step.kind in fired or step.kind not in LIBRARY_FAULTS
        ):
            steps.append(step)
    return replace(case, steps=tuple(steps))


def _simpler(case: Case, room: int | None) -> Candidates:
    steps = case.steps

    def with_steps(*new: Step) -> Case:
        while new and isinstance(new[-1], Wait):
            new = new[:-1]
        return replace(case, steps=new)

    plain = Topology(router_cancels=case.topology.router_cancels, alone=case.topology.alone)
    requests = {at: step for at, step in enumerate(steps) if isinstance(step, Request)}
    yield ("plain",), Case(plain, steps, case.timeout_s, given=case.given)
    if others := [at for at, step in requests.items() if room and ROOM_BASE + step.room != room]:
        yield ("others",), with_steps(*_without(steps, others))
    yield ("topology",), replace(case, topology=plain)
    yield ("setup",), replace(case, setup=Setup())
    yield (
        ("lengths",),
        with_steps(
            *(replace(each, **SHORT) if isinstance(each, Request) else each for each in steps)
        ),
    )
    bare = [replace(each, fields=()) if isinstance(each, Request) else each for each in steps]
    yield ("fields",), with_steps(*bare)
    yield ("deployment", "interleaving"), replace(case, interleaving=0)
    kinds = [kind for kind in dict.fromkeys(map(_kind, steps)) if kind is not Request]
    if len(steps) > 5:
        yield ("front", len(steps) // 4), with_steps(*steps[: len(steps) // 2])
        yield ("back", len(steps) // 4), with_steps(*steps[len(steps) // 2 :])
    for kind in kinds:
        yield ("without", kind), with_steps(*(step for step in steps if _kind(step) != kind))
    for index, step in reversed(list(enumerate(steps))):
        before, after = steps[:index], steps[index + 1 :]
        yield ("step", step, after.count(step)), with_steps(*_without(steps, [index]))
        if (
            isinstance(step, Wait)
            and after
            and isinstance(later := after[0], Wait)
            and not later.until
        ):
            merged = Wait(step.turns + later.turns, step.for_s + later.for_s, step.until)
            yield ("merge", step, later), with_steps(*before, merged, *after[1:])
    yield from _simpler_deployments(case)
    for index, step in enumerate(steps):
        for changes in _simpler_values(step, steps[:index], steps):
            other = replace(step, **changes)
            yield (
                ("value", index, *changes.items()),
                with_steps(*steps[:index], other, *steps[index + 1 :]),
            )


def _without(steps: tuple[Step, ...], removed: list[int]) -> Iterator[Step]:
    """The other steps. An abort or a retry stays with its request."""
    sent: list[int] = []
    for index, step in enumerate(steps):
        if index not in removed:
            if isinstance(step, Abort | Retry) and step.back:
                yield replace(step, back=sum(each not in removed for each in sent[-step.back :]))
            else:
                yield step
        sent += [index] * isinstance(step, Request | Retry)


def _kind(step: Step) -> Any:
    return (step.kind, step.target) if isinstance(step, Fault) else type(step)


def _simpler_deployments(case: Case) -> Candidates:
    topology, setup = case.topology, case.setup
    yield ("deployment", "pools"), replace(case, setup=Setup(options=setup.options))
    changes: list[dict[str, Any]] = [{side: replace(topology.engine(side), tp=1) for side in SIDES}]
    for side in SIDES:
        changes += [
            {side: replace(topology.engine(side), **{axis.name: 1})}
            for axis in fields(topology.prefill)
        ]
        changes.append({side: replace(topology.engine(side), tp=min(2, topology.engine(side).tp))})
    changes += [
        {each.name: each.default} for each in fields(topology) if each.name not in (*SIDES, "alone")
    ]
    changes.append({"alone": True, "prefill": Topology().prefill})
    for number, change in enumerate(changes):
        yield ("deployment", number), replace(case, topology=replace(topology, **change))
    for option in setup.options:
        fewer = tuple(each for each in setup.options if each != option)
        yield ("deployment", option), replace(case, setup=replace(setup, options=fewer))


def _simpler_values(
    step: Step, before: tuple[Step, ...], steps: tuple[Step, ...]
) -> Iterator[dict[str, Any]]:
    if isinstance(step, Request):
        plain = Request()
        yield SHORT
        if (step.tokens + 1) % PAGE_TOKENS < 3:  # away from the end of a page
            end = (step.tokens + 1) // PAGE_TOKENS * PAGE_TOKENS
            yield from ({"tokens": tokens} for tokens in (end - 4, end + 4) if tokens > 0)
        yield {"late": None, "late_s": 0.0}
        yield from (
            {name: getattr(plain, name)}
            for name in ("dp_shift", "route", "shared", "second", "text", "answered")
        )
        yield from (
            {"fields": tuple(each for each in step.fields if each != name)} for name in step.fields
        )
        yield {"answer": min(step.answer, plain.answer)}
        if any(isinstance(other, Request) and other.room == step.room for other in before):
            used = {other.room for other in steps if isinstance(other, Request)}
            yield {"room": next(room for room in range(step.room, 1000, 4) if room not in used)}
        yield from ({"late_s": late_s} for late_s in DURATIONS_S if late_s < step.late_s)
    elif isinstance(step, Wait):
        yield from [{"turns": TURNS[-1], "for_s": 0.0}] * bool(step.for_s)
        yield {"turns": min(step.turns, 0 if step.until else 1)}
    elif isinstance(step, Fault):
        if step.has("errs"):
            yield {"for_s": 0.0}
        # An ordinary fault can often replace a special one, so that their findings become one.
        for kind in KINDS[step.kind].fuzz.get("simpler", ()):
            yield {"kind": kind, "call": step.call if kind in CALL_FAULTS else None}
        yield from ({"rank": 0}, {"spared": 0}, {"part": None})
    elif isinstance(step, Reset):
        yield {"preempts": False}
    else:
        yield {"back": 0}
    if isinstance(step, Wait | Fault):
        yield from ({"for_s": for_s} for for_s in DURATIONS_S if for_s < step.for_s)
