"""Turns a path of the explorer into a scenario, which the simulator confirms independently."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Iterator

from msgspec.structs import replace

from kvpoll.sim.explorer.aims import FaultPlan
from kvpoll.sim.explorer.search import Broken, Taken
from kvpoll.sim.inputs.order import FireDeadline, StartUp
from kvpoll.sim.inputs.order_text import line_of
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.scenario_text import write as text_of
from kvpoll.sim.outcomes.run_document import document_of, expected_of
from kvpoll.sim.simulator.ordered import Missing, asks_of
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import Profile, Protocol, load


class SearchResult(typing.Protocol):
    """Declares what a replay needs of the result of a search."""

    @property
    def scenario(self) -> Scenario: ...
    @property
    def profile(self) -> Profile: ...
    @property
    def plan(self) -> FaultPlan: ...


def order_of(path: list[Taken]) -> tuple[str, ...]:
    """The lines of a scenario's ``order`` that replay this path."""
    return tuple(line_of(taken.outcome.label) for taken in path)


def ordered(explored: SearchResult, broken: Broken, as_explored: bool = False) -> Scenario:
    """Return the explored scenario with the violating path as its ``order``, and no randomness."""
    scenario = explored.scenario
    requests = scenario.requests or ()
    asked = [
        each._replace(room=ask.room, leaves_at_s=None)
        for each, ask in zip(requests, asks_of(requests, 0), strict=True)
    ]
    probes = min(scenario.timing.probes, 1)
    timing = dataclasses.replace(scenario.timing, probes=probes, as_explored=as_explored)
    lines = order_of(broken.prefix + broken.cycle * _rounds(explored, broken))
    if scenario.faults and explored.plan.from_start_up:
        lines = (line_of(StartUp(explored.plan.late_servers)), *lines)
    return dataclasses.replace(
        scenario,
        timing=timing,
        workload=lambda rng, until_s: asked,
        faults=(),
        # The order has all of a schedule's faults. An entry of a budget can also act by itself.
        budget={} if scenario.faults else scenario.budget,
        order=lines,
        seed=0,
    )


def _rounds(explored: SearchResult, broken: Broken) -> int:
    """Return how often an order goes through the cycle. The run that follows it shows a wait.

    A storm may end once the run delivers what the cycle holds back. So the order has twice the
    budget, of which at least half falls into one second.
    """
    if not broken.is_storm:
        return 0
    return 2 * int(load().bounds_of(explored.profile).repeats_per_s) + 1


def _with_lone_deadlines(broken: Broken) -> Broken:
    """Return the same path, in which no time passes until a deadline.

    The explorer's timers have no times. A replay starts those of both sides almost together, so the
    wait for one can let the other pass too, and end a request that the path leaves waiting.
    """
    path = []
    for taken in broken.prefix:
        step = taken.outcome.label
        if isinstance(step, FireDeadline):
            step = replace(step, is_alone=True)
        path.append(taken._replace(outcome=taken.outcome._replace(label=step)))
    return dataclasses.replace(broken, prefix=path)


def _replays(
    protocol: Protocol, explored: SearchResult, broken: Broken
) -> Iterator[tuple[Run, Outcome]]:
    """Yield the runs that can follow a path, the one with the plainest file first."""
    for as_explored in (False, True):
        for path in (broken, _with_lone_deadlines(broken)):
            run = Run(protocol, ordered(explored, path, as_explored), explored.profile)
            try:
                outcome = run()
            except Missing:
                continue
            yield run, outcome


def _confirmed(
    protocol: Protocol, explored: SearchResult, broken: Broken
) -> tuple[Run, Outcome] | None:
    """Return a run of the path that violates the invariant, or None if there is none."""
    for run, outcome in _replays(protocol, explored, broken):
        if broken.invariant in outcome.violations:
            return run, outcome
    return None


def is_confirmed(protocol: Protocol, explored: SearchResult, broken: Broken) -> bool:
    """Return whether the simulator breaks the same invariant on a path."""
    return _confirmed(protocol, explored, broken) is not None


def ends_in_time(protocol: Protocol, explored: SearchResult, broken: Broken) -> bool:
    """Return whether the simulator can follow a path, and then ends its wait within the bound."""
    outcomes = [outcome for _, outcome in _replays(protocol, explored, broken)]
    return bool(outcomes) and all(broken.invariant not in each.violations for each in outcomes)


def write(
    protocol: Protocol, explored: SearchResult, broken: Broken, repeat: str = ""
) -> str | None:
    """Return a scenario file that violates the invariant, or None if the simulator disagrees."""
    confirmed = _confirmed(protocol, explored, broken)
    if confirmed is None:
        return None
    run, outcome = confirmed
    invariant = protocol.invariants[broken.invariant]
    remarks = [
        f"Found by `kvpoll explore {explored.scenario.name}`: the shortest order that does it.",
        repeat,
    ]
    about = {
        "title": f"{invariant.label} breaks under {explored.profile.name}",
        "story": f"{invariant.sentence} Here: {broken.text}.",
        "expect": [expected_of(outcome, broken.invariant)],
    }
    return text_of(document_of(run) | about, remarks)
