"""The judge and the simulator agree: every recorded run is explained by its own profile, and not by the reference.

For every scenario and every profile that it speaks of: the recorded trace, read back line by line, is explained by
the profile that it was recorded under, and the invariants that break in it are those that broke while it ran.
"""

from __future__ import annotations

import tempfile

import pytest

from kvpoll.judge import Trace, Verdict, judge
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import Profile, load

PROTOCOL = load()
SCENARIOS = {name: load_scenario(find(name), PROTOCOL) for name in names_available()}
DRAWN = "main"
"""The scenario whose faults are drawn by seed; it is ten minutes long."""

SAID = [
    (name, said.profile.name) for name, scenario in SCENARIOS.items() if name != DRAWN for said in scenario.expectations
]


def recorded(name: str, label: str) -> tuple[Outcome, Profile, str]:
    """A run of seed 0, its profile, and its trace."""
    scenario: Scenario = SCENARIOS[name]
    said = scenario.expectation(label)
    assert said is not None
    profile = said.profile
    with tempfile.TemporaryFile("w+") as file:
        outcome = Run(PROTOCOL, scenario, profile, 0, trace=file)()
        file.seek(0)
        return outcome, profile, file.read()


def verdict(text: str, profile: Profile) -> Verdict:
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text)
        file.flush()
        return judge(Trace(file.name), PROTOCOL, profile)


@pytest.mark.parametrize(("name", "label"), SAID, ids=lambda value: value)
def test_a_run_is_explained_by_its_own_profile_and_by_the_reference_only_if_that_is_it(name: str, label: str) -> None:
    outcome, profile, text = recorded(name, label)
    judged = verdict(text, profile)
    assert judged.first is None, judged.first
    assert judged.lines == text.count("\n") and judged.counts == outcome.counts
    assert {name: broken.violated.t for name, broken in judged.broken.items()} == {
        name: violated.t for name, violated in outcome.violations.items()
    }
    reference = PROTOCOL.profile("reference")
    first = (judged if profile == reference else verdict(text, reference)).first
    assert (first is None) == profile.name.startswith("reference"), "dp_lookup is no rule of a room"
