"""The scenarios and profiles on which the tools are compared."""

import functools
import math
from pathlib import Path
from typing import NamedTuple

from tools.verdicts import generated

from kvpoll.sim.inputs.scenario import SCENARIOS, Scenario, find, load_scenario
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.spec.protocol import REFERENCE, labelled, load
from kvpoll.spec.source import BadInput

OWN_SCENARIOS = Path(__file__).with_name("scenarios")
"""Scenarios that exist only to show what a defect breaks."""

GENERATED = "generated-"
"""With a seed after it, the name of a generated scenario."""


class Case(NamedTuple):
    """The name of a scenario, and the label of a profile."""

    scenario: str
    label: str

    def __str__(self):
        return f"{self.scenario} {self.label}"


@functools.cache
def scenario_named(name) -> Scenario:
    if name.startswith(GENERATED):
        return read(generated.scenario(int(name.removeprefix(GENERATED))), load(), name)
    own = OWN_SCENARIOS / f"{name}.toml"
    return load_scenario(own if own.exists() else find(name), load())


def protocol_of(scenario):
    return load().with_defects(scenario.defects)


def profile_of(case):
    """Return a case's profile. Raises BadInput if its defects contradict each other."""
    scenario = scenario_named(case.scenario)
    protocol = protocol_of(scenario)
    return protocol.sound(protocol.profile(case.label, scenario.topology.adapter))


def bundled():
    """Return the names of the bundled scenarios that list their requests."""
    names = sorted(path.stem for path in SCENARIOS.rglob("*.toml"))
    return [name for name in names if scenario_named(name).requests is not None]


def with_needs(defect):
    """Return the names of a defect and of those that it needs beside it."""
    return [*defect.needs, defect.name]


def cases_of(name):
    """Return a scenario's cases: its own profile, that with each defect, and each other profile.

    Profiles with the same tables and values count once.
    """
    scenario = scenario_named(name)
    protocol = protocol_of(scenario)
    labels = [scenario.profile, REFERENCE]
    for defect in protocol.defects.values():
        labels.append(labelled(scenario.profile, [defect.name]))
        labels.append(labelled(scenario.profile, with_needs(defect)))
    labels += protocol.profiles
    labels += [expected.profile.name for expected in scenario.expectations]
    by_digest = {}
    for label in dict.fromkeys(labels):
        case = Case(name, label)
        try:
            by_digest.setdefault(profile_of(case).digest, case)
        except BadInput:
            continue
    return list(by_digest.values())


def may_be_small(name):
    """Return whether a scenario is worth a search: it has a few chunks and ranks."""
    scenario = scenario_named(name)
    chunk_tokens = scenario.topology.chunk_tokens
    chunks = sum(math.ceil(request.input_tokens / chunk_tokens) for request in scenario.requests)
    return chunks <= 3 and len(scenario.topology.ranks) <= 3 and not scenario.model.in_use
