"""Draws cases with Hypothesis. The generator is the same for every backend and knows no particular race."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any, Final

import hypothesis
from hypothesis import strategies as st

from kvpoll.testing.fuzzing.case import SIDES, Abort, Case, Engine, Fault, Request, Step, Topology, Wait, ingredients

DURATIONS_S: Final = (0.5, 3.0, 8.0, 20.0, 45.0)
"""From below a heartbeat interval to above the timeouts."""

TURNS: Final = (1, 2, 3, 4, 5, 6, 10)
"""A healthy request takes about six scheduler steps."""

DISTURBANCES_MAX: Final = 3
BATCH: Final = 100
KINDS_MAX: Final = (1, 1, 3)
"""How many kinds of disturbance the cases of successive batches combine. Simple cases run and shrink faster."""

_durations: Final = st.sampled_from(DURATIONS_S)
_sides: Final = st.sampled_from(SIDES)


def _faults(kinds: tuple[str, ...], targets: tuple[str, ...]) -> Iterator[st.SearchStrategy[Step]]:
    for kind in kinds:
        spared = st.sampled_from((0, 1, 1, 2) if kind.startswith("message") else (0,))
        yield st.builds(Fault, st.just(kind), st.sampled_from(targets), _durations, st.sampled_from(range(4)), spared)


DISTURBANCES: Final[list[st.SearchStrategy[Any]]] = [
    *_faults(("crash", "message_drop", "late_start", "pause", "slow"), ("bootstrap",)),
    *_faults(("crash", "message_drop", "late_start", "pause", "message_delay"), SIDES),
    *(st.builds(Abort, st.just(side), st.sampled_from((0, 0, 1))) for side in SIDES),
    st.builds(Request, room=st.sampled_from((1, 2))),
    st.builds(Request, room=st.just(0), dp_shift=st.just(1)),
    st.builds(Request, room=st.just(0), late=_sides, late_s=st.sampled_from(DURATIONS_S[:3])),
]
"""Room 0 stands for a room that the case has not used yet."""

_turns: Final = st.builds(Wait, turns=st.sampled_from(TURNS))
_short_waits: Final = st.one_of(_turns, st.none())
"""What follows a fault comes while the fault lasts. The probe requests cover the time after it."""

_waits: Final = st.one_of(_short_waits, _turns, st.builds(Wait, for_s=_durations))


@st.composite
def topologies(draw: st.DrawFn, pipelines: bool = False) -> Topology:
    """Up to two ranks along each axis."""
    size: st.SearchStrategy[Any] = st.sampled_from((1, 2))
    seldom: st.SearchStrategy[Any] = st.sampled_from((1, 1, 1, 2))
    prefill = Engine(draw(seldom), draw(size), draw(size) if pipelines else 1)
    decode = Engine(tp=draw(seldom))
    if decode.tp == 1:
        decode = Engine(dp=draw(seldom))
    if prefill.dp > 1 and draw(st.booleans()):
        return Topology(prefill, decode, "round_robin", draw(st.booleans()))
    return Topology(prefill, decode, router_cancels=draw(st.booleans()))


@st.composite
def cases(draw: st.DrawFn, pipelines: bool = False, kinds_max: int = 3) -> Case:
    """A case uses only a few kinds of disturbance, so that a frequent violation does not hide the others.

    A fault is usually followed by a request that meets it, and an abort usually has a fresh request to hit.
    """
    topology = draw(topologies(pipelines))
    kinds = draw(st.lists(st.sampled_from(range(len(DISTURBANCES))), min_size=1, max_size=kinds_max, unique=True))
    disturbance = st.one_of([DISTURBANCES[kind] for kind in kinds])
    actions = [Request(room=0)] * draw(st.sampled_from((1, 0)))
    for each in draw(st.lists(disturbance, min_size=1, max_size=DISTURBANCES_MAX)):
        before = draw(st.sampled_from((1, 1, 0) if isinstance(each, Abort) else (0, 0, 1)))
        after = draw(st.sampled_from((1, 2, 0) if isinstance(each, Fault) else (0, 0, 1)))
        actions += [*[Request(room=0)] * before, each, *[Request(room=0)] * after]
    steps: list[Step] = []
    for action in actions:
        if isinstance(action, Request) and action.room == 0:
            room = 1 + max((step.room for step in steps if isinstance(step, Request)), default=0)
            action = Request(room, action.dp_shift, action.late, action.late_s)
        waits = _short_waits if steps and isinstance(steps[-1], Fault) else _waits
        steps += filter(None, [draw(waits) if steps else None, action])
    if any(isinstance(step, Request) and step.dp_shift for step in steps):  # in other topologies it would do nothing
        topology = Topology(Engine(topology.prefill.tp, 2), topology.decode, router_cancels=topology.router_cancels)
    return Case(topology, tuple(steps))


def generate(seed: int, pipelines: bool = False) -> Iterator[Case]:
    """An endless stream of different cases, the same for the same seed and Hypothesis release."""
    seen: set[Case] = set()
    for batch, kinds_max in enumerate(itertools.cycle(KINDS_MAX)):
        for case in _batch(f"{seed}/{batch}", cases(pipelines, kinds_max)):
            if case not in seen:
                seen.add(case)
                yield case


def _batch(seed: str, strategy: st.SearchStrategy[Case]) -> list[Case]:
    """Hypothesis follows a case with several variations of it. Only one is kept for each set of disturbances."""
    drawn: list[Case] = []

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=BATCH,
        database=None,
        deadline=None,
        derandomize=False,
        phases=[hypothesis.Phase.generate],
        suppress_health_check=list(hypothesis.HealthCheck),
        verbosity=hypothesis.Verbosity.quiet,
    )
    @hypothesis.given(strategy)
    def collect(case: Case) -> None:
        drawn.append(case)

    collect()
    return list({_disturbances(case): case for case in drawn}.values())


def _disturbances(case: Case) -> tuple[frozenset[str], int]:
    """The kinds of disturbance in a case, and after how many messages its first fault strikes."""
    spared = next((step.spared for step in case.steps if isinstance(step, Fault)), 0)
    return ingredients(Case(Topology(Engine(dp=2)), case.steps)), spared
