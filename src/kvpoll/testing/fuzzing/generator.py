"""Draws cases with Hypothesis. The generator is the same for every backend and knows no particular race."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Any, Final

import hypothesis
from hypothesis import strategies as st

from kvpoll.testing.fuzzing.case import SIDES, Abort, Case, Engine, Fault, Request, Step, Topology, Wait

DURATIONS_S: Final = (0.5, 3.0, 8.0, 20.0, 45.0)
"""From below a heartbeat interval to above the timeouts."""

TURNS: Final = (1, 2, 3, 4, 5, 6, 10)
"""A healthy request takes about six scheduler steps."""

DISTURBANCES_MAX: Final = 3
BATCH, KEPT = 40, 8
"""How many cases Hypothesis draws at a time, and how many of them are run."""

MIXED_PER_ROUND: Final = 10

_durations: Final = st.sampled_from(DURATIONS_S)
_sides: Final = st.sampled_from(SIDES)


def _faults(kinds: tuple[str, ...], targets: tuple[str, ...]) -> Iterator[st.SearchStrategy[Step]]:
    for kind in kinds:
        for spared in range(3 if kind.startswith("message") else 1):
            target, rank = st.sampled_from(targets), st.sampled_from(range(4))
            yield st.builds(Fault, st.just(kind), target, _durations, rank, st.just(spared))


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
def cases(draw: st.DrawFn, kinds: st.SearchStrategy[list[st.SearchStrategy[Any]]], pipelines: bool = False) -> Case:
    """A case uses only a few kinds of disturbance, so that a frequent violation does not hide the others.

    A fault is usually followed by a request that meets it, and an abort usually has a fresh request to hit.
    """
    topology = draw(topologies(pipelines))
    disturbance = st.one_of(draw(kinds))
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
    """An endless stream of different cases, the same for the same seed and Hypothesis release.

    Each round has one case for every kind of disturbance, so that none depends on luck, and then some that mix kinds.
    """
    kinds = [st.just([each]) for each in DISTURBANCES]
    random.Random(seed).shuffle(kinds)
    single = [_stream(f"{seed}/{number}", cases(each, pipelines)) for number, each in enumerate(kinds)]
    mixes = st.lists(st.sampled_from(DISTURBANCES), min_size=2, max_size=3, unique_by=id)
    mixed = _stream(f"{seed}/mixed", cases(mixes, pipelines))
    seen: set[Case] = set()
    for stream in itertools.cycle([*single, *[mixed] * MIXED_PER_ROUND]):
        if (case := next(stream)) not in seen:
            seen.add(case)
            yield case


def _stream(seed: str, strategy: st.SearchStrategy[Case]) -> Iterator[Case]:
    """Hypothesis starts with the simplest cases, and follows each with variations of it. So a batch is sampled."""
    drawn: list[Case] = []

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

    for batch in itertools.count():
        drawn.clear()
        hypothesis.seed(f"{seed}/{batch}")(collect)()
        yield from random.Random(f"{seed}/{batch}").sample(drawn, min(KEPT, len(drawn)))
