"""Makes a failing case smaller.

A run costs processes, so this tries only some dozen candidates, the largest cuts first.
Hypothesis's shrinker would take hundreds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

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
    Engine,
    Fault,
    Request,
    Reset,
    Retry,
    Setup,
    Step,
    Topology,
    Wait,
)
from kvpoll.fuzzing.generation.values import DURATIONS_S, TURNS

Changes = Mapping[str, object]
"""New values for some fields of a step."""

SHORT_REQUEST: Final[Changes] = {
    name: getattr(Request(), name)
    for name in ("tokens", "answer", "shared", "second", "text", "answered")
}

HALVED_STEPS_MIN: Final = 6
"""In a shorter case, removing single steps is as quick as removing halves."""


class Candidate(NamedTuple):
    """A simpler case.

    * change: names what was changed. A change that has made the case pass is not tried again.
    * is_retried: it removes one step, option or rank, and so is tried once more at the end.
    """

    change: Hashable
    case: Case
    is_retried: bool = False


def shrink(case: Case, fails: Callable[[Case], bool], room: int | None = None) -> Case:
    """Return a simpler case that still fails, from which no step, option or rank can be removed.

    * room: that of the request which the violation names.
    """
    tried = {case}
    rejected: dict[Hashable, Candidate] = {}

    def first_failing(current: Case) -> Case | None:
        for candidate in _candidates(current, room):
            if candidate.case not in tried and candidate.change not in rejected:
                tried.add(candidate.case)
                if fails(candidate.case):
                    return candidate.case
                rejected[candidate.change] = candidate
        return None

    while True:
        simpler = first_failing(case)
        if simpler is None:
            # What the larger case needed, this one may do without.
            rejected = {change: old for change, old in rejected.items() if not old.is_retried}
            simpler = first_failing(case)
        if simpler is None:
            return case
        case = simpler


def as_it_ran(case: Case, fired: Collection[str], hit_calls: Mapping[Fault, str]) -> Case:
    """Return a case without the faults that never fired, and with the names of the calls they hit.

    A call's position would change when other steps are removed.
    """
    unfired = {*CALL_FAULTS, *(kind for kind in LIBRARY_FAULTS if kind not in fired)}
    steps: list[Step] = []
    for step in case.steps:
        if isinstance(step, Fault) and step in hit_calls:
            steps.append(replace(step, call=hit_calls[step]))
        elif not (isinstance(step, Fault) and step.kind in unfired):
            steps.append(step)
    return replace(case, steps=tuple(steps))


def _candidates(case: Case, room: int | None) -> Iterator[Candidate]:
    yield from _large_cuts(case, room)
    yield from _fewer_steps(case)
    yield from _simpler_deployments(case)
    for index, step in enumerate(case.steps):
        for changes in _simpler_values(case.steps, index):
            steps = list(case.steps)
            steps[index] = replace(step, **changes)
            yield Candidate(("value", index, *changes.items()), _with_steps(case, steps))


def _large_cuts(case: Case, room: int | None) -> Iterator[Candidate]:
    topology = Topology(router_cancels=case.topology.router_cancels, alone=case.topology.alone)
    yield Candidate("plain", replace(case, topology=topology, setup=Setup(), interleaving=0))
    other_requests = [
        index
        for index, step in enumerate(case.steps)
        if isinstance(step, Request) and ROOM_BASE + step.room != room
    ]
    if room and other_requests:
        yield Candidate("other requests", _without_steps(case, other_requests))
    yield Candidate("topology", replace(case, topology=topology))
    yield Candidate("setup", replace(case, setup=Setup()))
    yield Candidate("lengths", _with_changed_requests(case, SHORT_REQUEST))
    yield Candidate("fields", _with_changed_requests(case, {"fields": ()}))
    yield Candidate("interleaving", replace(case, interleaving=0), is_retried=True)


def _fewer_steps(case: Case) -> Iterator[Candidate]:
    steps = case.steps
    if len(steps) >= HALVED_STEPS_MIN:
        middle = len(steps) // 2
        # With the rough length in its name, a half is tried again once the case is much shorter.
        yield Candidate(("front", middle // 2), _with_steps(case, steps[:middle]))
        yield Candidate(("back", middle // 2), _with_steps(case, steps[middle:]))
    for kind in dict.fromkeys(map(_kind, steps)):
        if kind is not Request:
            others = (step for step in steps if _kind(step) != kind)
            yield Candidate(("without", kind), _with_steps(case, others))
    for index, step in reversed(list(enumerate(steps))):
        after = steps[index + 1 :]
        # An index would name another step after each removal.
        change = ("step", step, after.count(step))
        yield Candidate(change, _without_steps(case, [index]), is_retried=True)
        following = after[0] if after else None
        if isinstance(step, Wait) and isinstance(following, Wait) and not following.until:
            both = Wait(step.turns + following.turns, step.for_s + following.for_s, step.until)
            merged = _with_steps(case, (*steps[:index], both, *after[1:]))
            yield Candidate(("merge", step, following), merged)


def _kind(step: Step) -> Hashable:
    return (step.kind, step.target) if isinstance(step, Fault) else type(step)


def _with_steps(case: Case, steps: Iterable[Step]) -> Case:
    """Return a case with other steps. The player waits at the end anyway."""
    kept = list(steps)
    while kept and isinstance(kept[-1], Wait):
        kept.pop()
    return replace(case, steps=tuple(kept))


def _with_changed_requests(case: Case, changes: Changes) -> Case:
    steps = (replace(step, **changes) if isinstance(step, Request) else step for step in case.steps)
    return _with_steps(case, steps)


def _without_steps(case: Case, removed: Collection[int]) -> Case:
    """Remove steps by their index. An abort or a retry stays with its request."""
    kept = []
    sent: list[int] = []
    for index, step in enumerate(case.steps):
        if isinstance(step, Abort | Retry) and step.back:
            step = replace(step, back=sum(later not in removed for later in sent[-step.back :]))
        if index not in removed:
            kept.append(step)
        if isinstance(step, Request | Retry):
            sent.append(index)
    return _with_steps(case, kept)


def _simpler_deployments(case: Case) -> Iterator[Candidate]:
    options = case.setup.options
    yield Candidate("pools", replace(case, setup=Setup(options=options)), is_retried=True)
    for number, topology in enumerate(_simpler_topologies(case.topology)):
        yield Candidate(("topology", number), replace(case, topology=topology), is_retried=True)
    for option in options:
        setup = replace(case.setup, options=tuple(other for other in options if other != option))
        yield Candidate(("option", option), replace(case, setup=setup), is_retried=True)


def _simpler_topologies(topology: Topology) -> Iterator[Topology]:
    # Some connectors need equal TP sizes, so both sides first shrink together.
    yield replace(topology, **{side: replace(topology.engine(side), tp=1) for side in SIDES})
    for side in SIDES:
        engine = topology.engine(side)
        for axis in fields(Engine):
            yield replace(topology, **{side: replace(engine, **{axis.name: 1})})
        yield replace(topology, **{side: replace(engine, tp=min(2, engine.tp))})
    yield replace(topology, balance=Topology().balance)
    yield replace(topology, router_cancels=True)
    yield replace(topology, second=None)
    yield replace(topology, alone=True, prefill=Engine())


def _simpler_values(steps: tuple[Step, ...], index: int) -> Iterator[Changes]:
    step = steps[index]
    if isinstance(step, Request):
        yield from _simpler_request(step)
        if step.room in _rooms(steps[:index]):
            # Rooms that differ by four go to the same DP rank.
            unused = (room for room in range(step.room, 1000, 4) if room not in _rooms(steps))
            yield {"room": next(unused)}
        yield from ({"late_s": late_s} for late_s in DURATIONS_S if late_s < step.late_s)
    elif isinstance(step, Wait):
        if step.for_s:
            yield {"turns": TURNS[-1], "for_s": 0.0}
        yield {"turns": min(step.turns, 0 if step.until else 1)}
    elif isinstance(step, Fault):
        yield from _simpler_fault(step)
    elif isinstance(step, Reset):
        yield {"preempts": False}
    else:
        yield {"back": 0}
    if isinstance(step, Wait | Fault):
        yield from ({"for_s": for_s} for for_s in DURATIONS_S if for_s < step.for_s)


def _rooms(steps: Iterable[Step]) -> set[int]:
    return {step.room for step in steps if isinstance(step, Request)}


def _simpler_request(request: Request) -> Iterator[Changes]:
    plain = Request()
    yield SHORT_REQUEST
    page_end = round(request.tokens / PAGE_TOKENS) * PAGE_TOKENS
    if abs(request.tokens - page_end) <= 1:
        # A finding should end at a page's boundary only if that matters.
        yield from ({"tokens": tokens} for tokens in (page_end - 4, page_end + 4) if tokens > 0)
    yield {"late": None, "late_s": 0.0}
    for name in ("dp_shift", "route", "shared", "second", "text", "answered"):
        yield {name: getattr(plain, name)}
    for name in request.fields:
        yield {"fields": tuple(other for other in request.fields if other != name)}
    yield {"answer": min(request.answer, plain.answer)}


def _simpler_fault(fault: Fault) -> Iterator[Changes]:
    if fault.has("errs"):
        yield {"for_s": 0.0}
    # An ordinary fault can often replace a special one, so that their findings become one.
    for kind in KINDS[fault.kind].fuzz.get("simpler", ()):
        yield {"kind": kind, "call": fault.call if kind in CALL_FAULTS else None}
    yield {"rank": 0}
    yield {"spared": 0}
    yield {"part": None}
