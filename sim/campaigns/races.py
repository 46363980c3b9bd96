"""Plans the runs of the known races: one for each expectation of a scenario."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvpoll.sim.campaigns.causes import Cause
from kvpoll.sim.campaigns.plan import Plan, Prepared, prepare_with_listed_hooks
from kvpoll.sim.inputs.scenario import Expectation, find, load_scenario, names_available
from kvpoll.sim.outcomes.results import deviations, unlisted
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.protocol import Protocol, load
from kvpoll.spec.source import BadInput, nearest

FIELD: Final = "field"
"""The folder of the races that the demo and the matrix leave out; `reproduce --all` runs them."""


class Row(NamedTuple):
    """The outcome of one scenario under one profile.

    * expectation: what the scenario expects of that profile.
    * conclusion: whether the outcome matches that.
    * simulated: for a run on real processes, the invariants that its simulation violates.
    * causes: the defects behind the violations that the race is about, if they were searched for.
    """

    race: str
    expectation: Expectation
    outcome: Outcome
    conclusion: Conclusion
    simulated: list[str] | None = None
    title: str = ""
    causes: Sequence[Cause] = ()

    @property
    def deviations(self) -> list[str]:
        """How the outcome differs from the expectation."""
        return deviations(self.outcome, self.expectation)

    @property
    def unlisted(self) -> list[str]:
        """The broken invariants that the expectation allows only by its "*"."""
        return unlisted(self.outcome, self.expectation)


def race_names(protocol: Protocol) -> list[str]:
    """Return every scenario that reproduces a known race, those of the demo first."""
    return [*_demo_races(protocol), *names_available(FIELD)]


def choose(names: Sequence[str], profile: str | None, hooks: Sequence[str] = ()) -> list[Prepared]:
    """Prepare one run for each expectation of some scenarios. Raises BadInput.

    * names: the scenarios. None, or only "all", selects the races of the demo.
    * profile: keeps only the expectations with this profile or label.
    * hooks: "FILE.py[:NAME]" each. A run gets those classes that its defects list.
    """
    protocol = load()
    if not names or list(names) == ["all"]:
        names = _demo_races(protocol)
    plans = []
    known_profiles = set()
    for name in names:
        scenario = load_scenario(find(name), protocol)
        if not scenario.expectations:
            problem = "the scenario has no expectations; add [[expect]], or use `kvpoll run`"
            raise scenario.source.error((), problem)
        for expected in scenario.expectations:
            label = expected.profile.name
            known_profiles.add(label)
            if profile is None or label == scenario.profile_named(profile):
                # An expectation holds only for the faults that the file lists, so even `main` gets
                # no drawn ones.
                plans.append(Plan(name, label, faults="scenario"))
    if profile is not None and not plans:
        raise BadInput(
            "--profile: none of these scenarios has an expectation for "
            f"{profile!r}{nearest(profile, known_profiles)}"
        )
    return [prepare_with_listed_hooks(replace(plan, hooks=hooks)) for plan in plans]


def _demo_races(protocol: Protocol) -> list[str]:
    """Return the top-level scenarios that name a race, with the variants of one race together."""
    races_and_names = []
    for name in names_available():
        race = load_scenario(find(name), protocol).race
        if race is not None:
            races_and_names.append((race, name))
    return [name for _, name in sorted(races_and_names)]
