"""``kvpoll run --against`` reports what a change does, and a hunt passes what is known."""

import json
import shlex
from pathlib import Path

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.testing import UncheckedWarning

BUG = "pages-reused-at-once"
KNOWN = "reference+health-says-alive,serves-unregistered"
FLEET = {
    "format": 6,
    "title": "a small fleet",
    "topology": {"prefill": {"count": 2}},
    "workload": {"kind": "poisson", "rate_per_s": 4, "input_tokens": 2000, "output_tokens": 16},
    "timing": {"hostile_s": 15},
}
STUCK = {
    "format": 6,
    "title": "a write that never ends",
    "topology": {"transport": "nixl"},
    "timing": {"hostile_s": 400},
    "workload": {
        "kind": "requests",
        "requests": [{"at_s": 1.0, "input_tokens": 4000, "output_tokens": 4}],
    },
    "fault": [{"kind": "slow_link", "target": "P0", "factor": 10_000_000, "for_s": 390}],
}
RACE = ["run", "sglang-24772", "--profile", "before-sglang-24772"]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("fleet.toml").write_text(write(FLEET))


def reported(capsys, status, *words):
    assert main([*words, "--json"]) == status
    return json.loads(capsys.readouterr().out)


def invariants(differences):
    return {each["invariant"] for each in differences}


def test_only_a_new_violation_fails_and_its_commands_repeat_it(capsys):
    broken = reported(capsys, 1, *RACE, "--against", "after-sglang-24772")
    assert "S3" in invariants(broken["new"])
    assert main(shlex.split(broken["new"][0]["repeat"])[1:]) == 1
    assert main(shlex.split(broken["repeat"])[1:]) == 1
    assert "New violations:" in capsys.readouterr().out

    fixed = sim.compare("sglang-24772", profile="after-sglang-24772", against="before-sglang-24772")
    assert {each.invariant for each in fixed.gone} == invariants(broken["new"])
    assert "--profile before-sglang-24772" in fixed.gone[0].repeat
    assert [each.invariant for each in fixed.new] == [each["invariant"] for each in broken["gone"]]


def test_an_earlier_error_is_a_changed_result_and_no_failure():
    result = sim.compare(STUCK, against="reference", values={"waiting_timeout_s": 30})
    [change] = [each for each in result.results if each.is_changed]
    assert (change.result, change.before.requests, change.after.requests) == (
        "transfer_timeout",
        1,
        1,
    )
    assert (round(change.before.longest_s), round(change.after.longest_s)) == (120, 30)
    assert result.holds


def test_what_both_show_is_only_counted(capsys):
    words = ["run", "late-start", "--against", "sglang-1.0.1", "--set", "drain_timeout_s=31"]
    report = reported(capsys, 0, *words, "--seeds", "2", "--store", "seeds.jsonl")
    assert report["profile"] == "sglang-1.0.1+drain_timeout_s=31"
    assert [report[key] for key in ("new", "gone", "changed", "not_offered")] == [[]] * 4
    assert report["unchanged"] > 0
    assert reported(capsys, 0, *words, "--seeds", "2", "--store", "seeds.jsonl") == report


def test_a_setting_that_the_engine_lacks_is_marked(capsys):
    words = ["run", "late-start", "--against", "sglang-1.0.1", "--set", "register_attempts=50"]
    assert main([*words, "--json"]) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out)["not_offered"] == ["register_attempts"]
    assert "SGLang has no setting for register_attempts=50" in printed.err
    assert not sim.compare("happy", against="vllm-0.35", values={"kv_lease_s": 60}).not_offered
    assert not sim.compare(
        "happy", against="reference", values={"register_attempts": 9}
    ).not_offered


@pytest.mark.filterwarnings("ignore::kvpoll.testing.PartialDefectWarning")
def test_a_change_that_never_acts_has_no_verdict():
    with pytest.warns(UncheckedWarning, match="resend=no changed no event"):
        assert not sim.compare("happy", against="reference", values={"resend": "no"})


@pytest.mark.slow
def test_a_hunt_passes_what_the_baseline_shows_or_what_is_not_named(capsys):
    hunt = ["run", "fleet.toml", "--swarm", "--first", "--seeds", "16", "--defect", BUG]
    first = reported(capsys, 1, *hunt, "--profile", KNOWN)
    assert first["found"]["invariant"] != "S1"
    for options in (["--against", KNOWN], ["--profile", KNOWN, "--invariant", "S1"]):
        report = reported(capsys, 1, *hunt, *options)
        assert report["found"]["invariant"] == "S1"
        assert first["found"]["invariant"] in report["passed"]
        assert [each["name"] for each in report["found"]["causes"][0]["defects"]] == [BUG]


@pytest.mark.slow
def test_a_hunt_holds_if_only_the_baselines_violations_occur():
    result = sim.hunt(FLEET, against=KNOWN, values={"heartbeat_interval_s": 1.9}, seed=6, seeds=2)
    assert result.holds
    assert result.passed == ["O2"]


def test_a_hunt_for_an_invariant_that_checks_nothing_has_no_verdict():
    with pytest.warns(UncheckedWarning, match="S7 has checked nothing"):
        assert not sim.hunt(FLEET, only=["S7"], seeds=1)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--against", "reference"], "does not differ"),
        (["--against", "referense"], "unknown profile"),
        (["--against", ""], "--against is empty"),
        (["--against", "sglang-1.0.1", "--real"], "--against cannot be combined"),
        (["--invariant", "S1"], "add --swarm --first"),
        (["--swarm", "--first", "--invariant", "S99"], "unknown invariant"),
    ],
)
def test_bad_options_are_refused(words, message, capsys):
    assert main(["run", "fleet.toml", *words]) == 2
    assert message in capsys.readouterr().err
