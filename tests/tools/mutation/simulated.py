"""The simulations and explorations whose written expectations mutants are tried against.

One fails only by a violated invariant, a missed expectation of its scenario, a crash or a hang.
Traces and state counts are not compared, and a fault that no longer fires is no catch.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from support import part_models, path_check_model
from support.scripted import FAMILIES, cases
from tools.mutation.invariant_checks import bundled
from tools.mutation.trials import Check

from kvpoll.sim.inputs.scenario import Expectation, Scenario, find, load_scenario
from kvpoll.sim.outcomes.results import deviations
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import REFERENCE, load

PROTOCOL = load()
DEFECTS = {"one-rank-frees-the-group": "group-release"}
"""The decisions that no scenario has an expectation for, and a scenario in which each does harm."""


def _run(scenario: Scenario, expected: Expectation, seed: int = 0) -> str:
    outcome = Run(PROTOCOL, scenario, expected.profile, seed, faults=scenario.schedule(seed))()
    marks = tuple(each for each in expected.marks if not each.startswith("fault:"))
    return "; ".join(deviations(replace(outcome, unfired=[]), replace(expected, marks=marks)))


def _script(case: cases.Case) -> str:
    return next((each for each in cases.problems(case) if not each.endswith("never fired")), "")


def _explore_path_checks(name: str) -> str:
    return "; ".join(sorted(path_check_model.marks_of(name) - path_check_model.SAFE))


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


def _audit(case: cases.Case) -> str:
    return next(iter(cases.audit(case)), "")


def audits() -> Iterator[tuple[str, Check]]:
    """The scripts, checked only by ``recounts``, ``checked_host`` and the scripted engines.

    Each reaches the same code as in ``invariant_checks``, so it shares that name and baseline.
    """
    for family in FAMILIES:
        for case in family():
            yield f"script '{case.name}'", partial(_audit, case)


def checks() -> Iterator[tuple[str, Check]]:
    """Every check with its name."""
    for _, scenario in bundled():
        for expected in scenario.expectations:
            name = f"expect {scenario.name} under {expected.profile.name}"
            yield name, partial(_run, scenario, expected)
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
        yield from ((f"expect script '{case.name}'", partial(_script, case)) for case in family())
    yield from (
        (f"explore path checks, {name}", partial(_explore_path_checks, name))
        for name in path_check_model.SETUPS
    )
