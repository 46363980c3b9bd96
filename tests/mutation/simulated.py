"""The simulations and explorations that mutants are tried against.

One fails only by a violated invariant, a missed expectation of its scenario, a crash or a hang.
Traces and state counts are not compared, and a fault that no longer fires is no catch.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from mutation.trials import Check
from quality import generated
from support import part_models, proof_model
from support.scripted import FAMILIES, cases

from kvpoll.sim.campaigns import mutants
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import Expectation, Scenario, find, load_scenario, names_available
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.inputs.topology import TRANSPORTS
from kvpoll.sim.outcomes.results import deviations
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import REFERENCE, load

PROTOCOL = load()
HOLDS = Expectation(PROTOCOL.profile(REFERENCE), (), (), (), ())
DEFECTS = {"one-rank-frees-the-group": "group-release"}
"""The decisions that no scenario has an expectation for, and a scenario in which each does harm."""

SWARMS = 72
EXPLORED = Limits(states=2_000, first=True)


def _run(scenario: Scenario, expected: Expectation = HOLDS, seed: int = 0) -> str:
    outcome = Run(PROTOCOL, scenario, expected.profile, seed, faults=scenario.schedule(seed))()
    marks = tuple(each for each in expected.marks if not each.startswith("fault:"))
    return "; ".join(deviations(replace(outcome, unfired=[]), replace(expected, marks=marks)))


def _swarm(number: int) -> str:
    document = generated.swarm(number)
    settings = [*({"adapter": name} for name in ADAPTERS), {}][number % (len(ADAPTERS) + 1)]
    transports = sorted(TRANSPORTS.keys() - {"unfenced"})  # which is known to leak
    document["topology"] |= settings | {"transport": transports[number // 6 % len(transports)]}
    return _run(read(document, PROTOCOL))


def _script(case: cases.Case) -> str:
    return next((each for each in cases.problems(case) if not each.endswith("never fired")), "")


def _explore(scenario: Scenario) -> str:
    return "; ".join(
        f"{name} broke"
        for name in explore(scenario, PROTOCOL, PROTOCOL.profile(scenario.profile), EXPLORED).broken
    )


def _explore_proofs(name: str) -> str:
    return "; ".join(sorted(proof_model.marks_of(name) - proof_model.SAFE))


def _explore_part(model) -> str:
    return next(model(), "")


def _defect(name: str, scenario: Scenario) -> str:
    profile = PROTOCOL.profile(f"{REFERENCE}+{name}")
    broken = Run(PROTOCOL, scenario, profile, 0, faults=scenario.schedule(0))().violations
    return (
        ""
        if broken.keys() & set(profile.defects[-1].breaks)
        else "the defect breaks none of its invariants"
    )


def checks() -> Iterator[tuple[str, Check]]:
    """Every check with its name."""
    for folder in ("", "engines", "field", "small", "clock"):
        # the swarms are shorter forms of these
        for name in sorted(set(names_available(folder)) - {"main", "storm"}):
            scenario = load_scenario(find(name), PROTOCOL)
            for expected in scenario.expectations or [HOLDS]:
                yield f"run {name} under {expected.profile.name}", partial(_run, scenario, expected)
            for adapter in () if scenario.order else ADAPTERS:
                yield f"run {name} as {adapter}", partial(_run, scenario.as_adapter(adapter))
            if folder in ("small", "clock"):
                yield f"explore {name}", partial(_explore, scenario)
    yield from ((f"run '{name}'", partial(_run, mutants.scenario(name))) for name in mutants.SMALL)
    for defect, name in DEFECTS.items():
        yield (
            f"run {name} with {defect}",
            partial(_defect, defect, load_scenario(find(name), PROTOCOL)),
        )
    yield from (
        (f"explore the part {each.__name__}", partial(_explore_part, each))
        for each in part_models.MODELS
    )
    for family in FAMILIES:
        yield from ((f"script '{case.name}'", partial(_script, case)) for case in family())
    yield from ((f"run swarm {number}", partial(_swarm, number)) for number in range(SWARMS))
    yield from (
        (f"explore path proofs, {name}", partial(_explore_proofs, name))
        for name in proof_model.SETUPS
    )
