"""Every race of a public report happens under its defect, and not under the reference."""

import json
from pathlib import Path

import pytest
from builders import race_list

from kvpoll.cli import main
from kvpoll.sim.campaigns.races import FIELD, choose
from kvpoll.sim.inputs.scenario import names_available
from kvpoll.sim.outcomes.results import deviations, unlisted


@pytest.mark.parametrize("name", names_available(FIELD))
def test_a_race_breaks_under_its_defect_and_holds_under_the_reference(name):
    cases = choose([name], None)
    outcomes = {}
    for case in cases:
        label = case.profile.name
        outcome = case.run(0)()
        assert deviations(outcome, case.expectation) == [], label
        assert unlisted(outcome, case.expectation) == [], label
        outcomes[label] = outcome
    assert outcomes["reference"].holds
    assert any(case.expectation.shows for case in cases)


def test_the_page_of_races_is_current():
    page = (Path(__file__).parents[2] / "docs" / "races.md").read_text(encoding="utf-8")
    assert page == race_list.refreshed(page), "run make docs"


@pytest.mark.parametrize(
    ("words", "found", "not_found"),
    [
        (["ABORT", "write"], "sglang-24527", "sglang-25125"),
        (["s1"], "sglang-38961", "sglang-24223"),
        (["sglang#21477"], "memory-late", "slow-server"),
    ],
)
def test_races_are_found_by_words_invariants_and_reports(words, found, not_found, capsys):
    assert main(["list", "races", *words, "--json"]) == 0
    races = {race["name"]: race for race in json.loads(capsys.readouterr().out)["races"]}
    assert races[found]["command"] == f"kvpoll reproduce {found}"
    assert not_found not in races


def test_reproduce_all_includes_the_field_races(capsys):
    profile = "reference+router-waits-for-both-legs"
    assert main(["reproduce", "--all", "--profile", profile, "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert [row["scenario"] for row in rows] == ["sglang-28651", "sglang-36033"]


def test_reproduce_all_refuses_the_name_of_a_scenario():
    assert main(["reproduce", "--all", "happy"]) == 2


@pytest.mark.slow
def test_a_profile_lists_the_races_that_its_release_has_not_fixed(capsys):
    def listed(profile):
        assert main(["list", "races", "--profile", profile, "--json"]) == 0
        return {race["name"] for race in json.loads(capsys.readouterr().out)["races"]}

    old = listed("sglang-0.5.23")
    new = listed("sglang-1.0.1")
    assert old - new == {"sglang-24159", "sglang-28651", "sglang-29725"}
    assert new < old
    assert "smg-2463" in new, "prefill reports an abort in 1.0.1, but still not a timeout"
    assert "sglang-21299" in listed("before-sglang-21299") - old
    assert listed("vllm-0.32") - listed("vllm-0.35") == {"vllm-21570-paused"}
