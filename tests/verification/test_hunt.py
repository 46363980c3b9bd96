"""``kvpoll run --swarm --first`` finds, shrinks and explains a violation that nobody has scripted."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.spec.source import BadInput

BUG = "pages-reused-at-once"
FLEET = {
    "format": 5,
    "title": "a small fleet",
    "topology": {"prefill": {"count": 2}},
    "workload": {"kind": "poisson", "rate_per_s": 4, "input_tokens": 2000, "output_tokens": 16},
    "timing": {"hostile_s": 15},
}
HUNT = ["run", "fleet.toml", "--swarm", "--first"]


@pytest.fixture(autouse=True)
def _fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("fleet.toml").write_text(write(FLEET))


def hunted(capsys: pytest.CaptureFixture[str], status: int, *options: str) -> Any:
    assert main([*HUNT, "--json", *options]) == status
    return json.loads(capsys.readouterr().out)


def test_it_stops_at_the_first_violation_and_writes_a_scenario_that_repeats_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    report = hunted(capsys, 1, "--defect", BUG, "--defect", "page-count-is-unchecked")
    *before, last = report["runs"]
    assert all(run["verdict"] == "holds" for run in before)
    found = report["found"]
    assert (found["seed"], found["invariant"]) == (last["seed"], "S1")
    assert found["before"]["faults"] > found["after"]["faults"] == 1
    assert [defect["name"] for defect in found["causes"][0]["defects"]] == [BUG]
    assert found["reference_holds"]
    assert main(shlex.split(report["repeat"])[1:]) == 1
    assert "exactly as" in capsys.readouterr().out


def test_the_library_finds_the_same_seed_with_any_number_of_jobs(tmp_path: Path) -> None:
    alone = sim.hunt(FLEET, defects=[BUG], folder=tmp_path / "found")
    together = sim.hunt(FLEET, defects=[BUG], jobs=3)
    assert not alone
    assert alone.found is not None
    assert together.found is not None
    assert alone.found.seed == together.found.seed
    assert alone.found.path.parent == tmp_path / "found"
    assert sim.run(alone.found.path).violations[0].invariant == alone.violations[0].invariant


def test_if_its_seeds_run_out_it_says_what_it_has_covered(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main([*HUNT, "--seeds", "3", "--jobs", "1", "--store", "seeds.jsonl"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "holds: no invariant broke in 3 runs" in text
    assert "none had the whole load" in text
    assert text.endswith("--swarm --first --seed 3")

    report = hunted(capsys, 0, "--seeds", "4", "--store", "seeds.jsonl")
    assert report["found"] is None
    assert report["covered"]["runs_with_whole_load"] == 1
    assert len(Path("seeds.jsonl").read_text().splitlines()) == 1 + 4, "no seed has run twice"


def test_trials_begin_short_and_thin_and_grow_to_the_whole_load() -> None:
    busy = FLEET | {"workload": {"kind": "synthetic"}, "timing": {"hostile_s": 600}}
    prepared = prepare(Plan("busy.toml", faults="swarm", hunts=True), text=write(busy))
    trials = [prepared.trial(seed) for seed in (0, 3, 15, 63)]
    load = prepared.whole_load
    assert [len(trial.arrivals) for trial in trials] == [len(load) // n for n in (64, 16, 4, 1)]
    assert trials[0].arrivals[-1].t <= 10
    assert trials[-1].arrivals == load


def test_a_race_that_needs_load_is_found_when_the_traffic_has_grown() -> None:
    crowd = {"kind": "poisson", "rate_per_s": 4, "input_tokens": 512, "output_tokens": 1000}
    scenario = FLEET | {"workload": crowd, "topology": {"decode": {"kv_pages": 60}}}
    prepared = prepare(
        Plan("crowd.toml", changes=["retraction=raises"], faults="swarm", hunts=True),
        text=write(scenario),
    )
    seed = next(seed for seed in range(64) if prepared.run(seed)().violations)
    assert prepared.trial(seed).has_whole_load


def test_it_raises_no_alarm_for_a_client_that_leaves_between_prefill_and_decode() -> None:
    scenario = FLEET | {
        "topology": {
            "adapter": "vllm",
            "prefill": {"count": 2},
            "decode": {"kv_pages": 30, "dp": 2},
        },
        "workload": {
            "kind": "poisson",
            "rate_per_s": 1,
            "input_tokens": 3000,
            "output_tokens": 1500,
        },
        "timing": {"hostile_s": 16},
    }
    prepared = prepare(Plan("vllm.toml", faults="swarm", hunts=True), text=write(scenario))
    assert prepared.run(131)().holds


def test_a_plain_swarm_keeps_its_workload_and_kinds_of_fault() -> None:
    prepared = prepare(Plan("fleet.toml", faults="swarm"))
    assert prepared.run(0).arrivals is None
    assert not any(fault.kind.hunt for seed in range(20) for fault in prepared.faults(seed))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["run", "fleet.toml", "--first"], "--first requires --swarm"),
        ([*HUNT, "--record", "x.jsonl"], "--first cannot be combined with --record"),
    ],
)
def test_bad_options_are_refused(
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    assert message in capsys.readouterr().err


def test_the_library_refuses_bad_options() -> None:
    with pytest.raises(BadInput, match="seeds must be 1 or more"):
        sim.hunt(FLEET, seeds=0)
    with pytest.raises(TypeError, match="takes no 'faults'"):
        sim.hunt(FLEET, faults="none")


def test_a_copy_of_main_draws_the_faults_of_main(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "scenarios", "main"]) == 0
    Path("mine.toml").write_text(capsys.readouterr().out)
    assert prepare(Plan("mine.toml")).faults(7) == prepare(Plan()).faults(7) != ()
    assert prepare(Plan("mine.toml", faults="none")).faults(7) == ()
