"""Turns a path of the explorer into a scenario, which the simulator confirms independently."""

from __future__ import annotations

import dataclasses

from kvpoll.sim.explorer.explore import Explored
from kvpoll.sim.explorer.search import Broken, Taken
from kvpoll.sim.inputs.order_text import line_of
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.scenario_text import write as text_of
from kvpoll.sim.outcomes.run_document import document_of, expected_of
from kvpoll.sim.simulator.ordered import Missing, asks_of
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import Protocol


def order_of(path: list[Taken]) -> tuple[str, ...]:
    """The lines of a scenario's ``order`` that replay this path."""
    return tuple(line_of(taken.outcome.label) for taken in path)


def ordered(explored: Explored, broken: Broken) -> Scenario:
    """Return the explored scenario with the violating path as its ``order``, and no randomness."""
    scenario = explored.scenario
    requests = scenario.requests or ()
    asked = [
        each._replace(room=ask.room)
        for each, ask in zip(requests, asks_of(requests, 0), strict=True)
    ]
    timing = dataclasses.replace(scenario.timing, probes=min(scenario.timing.probes, 1))
    return dataclasses.replace(
        scenario,
        timing=timing,
        workload=lambda rng, until_s: asked,
        faults=(),
        order=order_of(broken.prefix),
        seed=0,
    )


def write(protocol: Protocol, explored: Explored, broken: Broken, repeat: str = "") -> str | None:
    """Return a scenario file that violates the invariant, or None if the simulator disagrees."""
    run = Run(protocol, ordered(explored, broken), explored.profile)
    invariant = protocol.invariants[broken.invariant]
    try:
        outcome = run()
    except Missing:
        return None
    if broken.invariant not in outcome.violations:
        return None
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
