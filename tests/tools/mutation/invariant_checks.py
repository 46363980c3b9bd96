"""Simulations and explorations that fail only by a violated invariant or a crash of kvpoll's code.

What a scenario or a script expects is not compared. ``simulated`` has the checks that do.
"""

from __future__ import annotations

import tomllib
import traceback
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from support.scripted import FAMILIES, cases
from tools import generated
from tools.mutation import aimed_scripts, mutants
from tools.mutation.drawn_scripts import drawn_script
from tools.mutation.retry_runs import crowded_room, failover_runs, retry_run
from tools.mutation.small_runs import small_run
from tools.mutation.trials import Check

from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.inputs.topology import TRANSPORTS
from kvpoll.sim.simulator.run import Run
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import REFERENCE, Profile, load
from kvpoll.spec.trace import Stream, Violated

PROTOCOL = load()
TESTS = Path(__file__).parents[2]
AIMED = Path(__file__).with_name("aimed_runs.toml")

SWARMS = 36
DRAWN_SCRIPTS = 4000
SMALL_RUNS = 1500
RETRY_RUNS = 1000
CROWDED_ROOMS = 2000
EXPLORED = Limits(states=2_000, first=True)


def bundled() -> Iterator[tuple[str, Scenario]]:
    """Yield the bundled scenarios with their folders, but not the two that swarms stand in for."""
    for folder in ("", "engines", "field", "small", "clock"):
        for name in sorted(set(names_available(folder)) - {"main", "storm"}):
            yield folder, load_scenario(find(name), PROTOCOL)


def _end_if_stuck(stream: Stream, invariants: tuple[str, ...] = ("R3", "L9")) -> None:
    """End a run that repeats a call or has stalled, because it would take very long."""

    def end(event: Violated) -> None:
        if event.invariant in invariants:
            raise Enough

    stream.subscribe(Violated, end)


def _run(scenario: Scenario, profile: Profile | None = None) -> str:
    profile = profile or PROTOCOL.profile(REFERENCE)
    run = Run(PROTOCOL, scenario, profile, faults=scenario.schedule(0), listen=_end_if_stuck)
    return ", ".join(run().violations)


def _run_document(document: dict[str, Any]) -> str:
    scenario = read(document, PROTOCOL)
    return _run(scenario, PROTOCOL.with_defects(scenario.defects).profile(scenario.profile))


def _small_run(number: int) -> str:
    return _run_document(small_run(number))


def _retry_run(number: int) -> str:
    return _run_document(retry_run(number))


def _crowded_room(number: int) -> str:
    return _run_document(crowded_room(number))


def _swarm(number: int) -> str:
    document = generated.swarm(number)
    settings = [*({"adapter": name} for name in ADAPTERS), {}][number % (len(ADAPTERS) + 1)]
    transports = sorted(TRANSPORTS.keys() - {"unfenced"})  # which is known to leak
    document["topology"] |= settings | {"transport": transports[number // 6 % len(transports)]}
    return _run_document(document)


def _explore(scenario: Scenario) -> str:
    profile = PROTOCOL.profile(scenario.profile)
    return ", ".join(explore(scenario, PROTOCOL, profile, EXPLORED).broken)


def _script(case: cases.Case) -> str:
    stream = Stream()
    broken: set[str] = set()
    stream.subscribe(Violated, lambda event: broken.add(event.invariant))
    _end_if_stuck(stream, invariants=("R3",))  # A stalled script has no scheduler that spins.
    try:
        cases.watch(case, stream)
    except Enough:
        pass
    except Exception as error:
        # An exception in the scripted engine is one of its expectations, and no crash.
        raised_in = Path(traceback.extract_tb(error.__traceback__)[-1].filename)
        if not raised_in.is_relative_to(TESTS):
            raise
    return ", ".join(sorted(broken.difference(case.breaks)))


def _drawn_script(number: int) -> str:
    return _script(drawn_script(number))


def checks() -> Iterator[tuple[str, Check]]:
    """Yield every check with its name."""
    for folder, scenario in bundled():
        profiles = [said.profile for said in scenario.expectations if not said.violates]
        for profile in profiles or [PROTOCOL.profile(REFERENCE)]:
            yield f"run {scenario.name} under {profile.name}", partial(_run, scenario, profile)
        for adapter in () if scenario.order else ADAPTERS:
            yield f"run {scenario.name} as {adapter}", partial(_run, scenario.as_adapter(adapter))
        if folder in ("small", "clock"):
            yield f"explore {scenario.name}", partial(_explore, scenario)
    for name in mutants.SMALL:
        yield f"run '{name}'", partial(_run, mutants.scenario(name))
    for title, document in tomllib.loads(AIMED.read_text(encoding="utf-8")).items():
        yield (
            f"aimed run '{title}'",
            partial(_run_document, {"title": title, "format": 3} | document),
        )
    for family in FAMILIES:
        for case in family():
            yield f"script '{case.name}'", partial(_script, case)
    for case in aimed_scripts.cases():
        yield f"aimed script '{case.name}'", partial(_script, case)
    for number in range(DRAWN_SCRIPTS):
        yield f"drawn script {number}", partial(_drawn_script, number)
    for number in range(SWARMS):
        yield f"swarm {number}", partial(_swarm, number)
    for number in range(SMALL_RUNS):
        yield f"small run {number}", partial(_small_run, number)
    for number in range(RETRY_RUNS):
        yield f"retry run {number}", partial(_retry_run, number)
    for number in range(CROWDED_ROOMS):
        yield f"crowded room {number}", partial(_crowded_room, number)
    for document in failover_runs():
        yield f"failover run '{document['title']}'", partial(_run_document, document)
