"""Every scenario that came with a release from 64d13b9 on still does what it says, and the scenario
formats are told apart.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from support.release_source import COMMITS, unpacked

from kvpoll import sim
from kvpoll.sim.inputs.scenario import SCENARIOS, Expectation, find, load_scenario, names_available
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.outcomes.results import deviations
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

PROTOCOL = load()
CHANGED = ["field/sglang-12779", "field/trtllm-17665"]
"""Those that today's ranks would repair."""

STRICTER = ("S1", "S9", "L8", "L9", "L10", "L11", "L12", "R3", "O2")
"""The invariants that detect more than they did in some release, whose files cannot list them."""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpacked("64d13b9", tmp_path_factory.mktemp("release")) / "sim" / "scenarios"


def upgraded(expected: Expectation, outcome: Outcome) -> Expectation:
    """Follow the changelog: list the stricter invariants, and drop an S4 that the reference caused."""
    if not expected.violates:
        return expected
    added = [name for name in STRICTER if name in outcome.violations]
    follows_s4 = "S4" in outcome.violations or "S4" in expected.shows
    kept = [name for name in expected.violates if name != "S4" or follows_s4]
    return replace(expected, violates=(*kept, *added))


def surprises(path: Path) -> list[str]:
    scenario = load_scenario(path, PROTOCOL)
    found = [
        (said, Run(PROTOCOL, scenario, said.profile, faults=scenario.schedule(0))())
        for said in scenario.expectations
    ]
    return [
        f"{path.stem}, {said.profile.name}: {each}"
        for said, outcome in found
        for each in deviations(outcome, upgraded(said, outcome))
    ]


@pytest.mark.slow
@pytest.mark.long
def test_every_bundled_scenario_of_a_release_meets_its_expectations(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """A file that several releases share runs once, and one that is still bundled runs in
    ``verification/``.
    """
    distinct = {}
    for commit in COMMITS:
        paths = sorted(
            (unpacked(commit, tmp_path_factory.mktemp("release")) / "sim" / "scenarios").rglob(
                "*.toml"
            )
        )
        assert len(paths) > 120
        distinct |= {path.read_bytes(): path for path in paths}
    for name in (*names_available(), *names_available("engines"), *names_available("field")):
        if name != "main":
            distinct.pop(find(name).read_bytes(), None)
    assert [each for path in distinct.values() for each in surprises(path)] == []


@pytest.mark.parametrize("name", CHANGED)
def test_a_race_that_needs_an_unnoticed_loss_reproduces_unless_the_file_has_format_3(
    released: Path, name: str
) -> None:
    path, today = released / f"{name}.toml", released.parent / "today.toml"
    assert surprises(path) == []
    today.write_text("format = 3\n" + path.read_text())
    assert any("was expected to break and did not" in each for each in surprises(today))


def test_a_migrated_scenario_keeps_its_meaning_when_it_is_written_again(released: Path) -> None:
    scenario = load_scenario(released / "field/trtllm-17665.toml", PROTOCOL)
    document = document_of(Run(PROTOCOL, scenario, PROTOCOL.profile("reference")))
    assert document["format"] == 6 and not read(document, PROTOCOL).topology.numbers_messages
    assert scenario.as_adapter("vllm").topology.numbers_messages


@pytest.mark.parametrize("number", [2, 7, "3", 3.0])
def test_another_format_is_refused(number: object) -> None:
    with pytest.raises(BadInput, match=r"unknown scenario format .* reads format = 3"):
        sim.run({"format": number, "workload": {"kind": "synthetic"}})


def test_todays_scenarios_name_their_format() -> None:
    assert [
        path.name for path in SCENARIOS.rglob("*.toml") if "format = 6\n" not in path.read_text()
    ] == []
