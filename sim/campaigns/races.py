"""The known races: one run for each expectation of a scenario, and its outcome beside that
expectation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvpoll.sim.campaigns.plan import Plan, Prepared, prepare_with_listed_hooks
from kvpoll.sim.inputs.scenario import Expectation, find, load_scenario, names_available
from kvpoll.sim.outcomes.results import deviations
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.protocol import Protocol, load
from kvpoll.spec.source import BadInput, nearest

FIELD: Final = "field"
"""The folder of the races that only ``kvpoll reproduce --all`` runs. The demo and the matrix leave
them out.
"""


class Row(NamedTuple):
    """The outcome of one scenario under one profile.

    said: the scenario's expectation. simulated: for a run on real processes, what its simulation
    violates.
    """

    race: str
    said: Expectation
    outcome: Outcome
    simulated: list[str] | None = None
    title: str = ""

    @property
    def deviations(self) -> list[str]:
        """How the outcome differs from the expectation."""
        return deviations(self.outcome, self.said)


def race_names(protocol: Protocol) -> list[str]:
    """Every scenario that reproduces a known race: those of the demo, then those of further public
    reports.
    """
    return [*_races(protocol), *names_available(FIELD)]


def choose(names: Sequence[str], profile: str | None, hooks: Sequence[str] = ()) -> list[Prepared]:
    """One prepared run for each expectation of these scenarios; without names, of the demo's races.

    hooks: "FILE.py[:NAME]" each. A run gets those classes that its defects list.
    """
    protocol = load()
    given = [] if list(names) == ["all"] else names
    chosen = [plan for name in given or _races(protocol) for plan in _plans(name, protocol)]
    if profile is not None:
        known = {str(plan.profile) for plan in chosen}
        scenarios = {plan.scenario: load_scenario(find(plan.scenario), protocol) for plan in chosen}
        chosen = [
            plan
            for plan in chosen
            if plan.profile == scenarios[plan.scenario].profile_named(profile)
        ]
        if not chosen:
            raise BadInput(
                "--profile: none of these scenarios has an expectation for "
                f"{profile!r}{nearest(profile, known)}"
            )
    return [prepare_with_listed_hooks(replace(plan, hooks=hooks)) for plan in chosen]


def _races(protocol: Protocol) -> list[str]:
    """The scenarios that name a race, sorted by that name so that variants of one race are
    adjacent.
    """
    races = {name: load_scenario(find(name), protocol).race for name in names_available()}
    return [
        name for _, name in sorted((race, name) for name, race in races.items() if race is not None)
    ]


def _plans(name: str, protocol: Protocol) -> list[Plan]:
    scenario = load_scenario(find(name), protocol)
    if not scenario.expectations:
        raise scenario.source.error(
            (), "the scenario has no expectations; add [[expect]], or use `kvpoll run`"
        )
    # Expectations hold only for the faults that the file lists, so `main` too runs without drawn
    # faults.
    return [
        Plan(name, expected.profile.name, faults="scenario") for expected in scenario.expectations
    ]
