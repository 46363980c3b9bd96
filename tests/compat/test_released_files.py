"""Files that releases wrote still open whole, although the protocol and the simulator
have changed.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import load_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load

RELEASED = Path(__file__).with_name("released")
RESUME = ["run", "decode-aborts", "--seeds", "3", "--jobs", "1", "--store"]


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return Path(shutil.copy(RELEASED / "decode-aborts-seeds.jsonl", tmp_path))


def test_replay_of_a_released_trace_says_what_has_changed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["replay", str(RELEASED / "decode-aborts.jsonl")]) == 1
    printed = capsys.readouterr().out
    assert "since the recording: the scenario file has changed; the profile's state" in printed


def test_a_released_trace_is_validated_to_its_end(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["validate", str(RELEASED / "decode-aborts.jsonl")]) == 0
    assert (
        "explained by reference; no invariant broke (270 lines, 75 steps checked)"
        in capsys.readouterr().out
    )


def test_a_released_store_keeps_its_results_and_its_seeds_run_again(
    store: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = store.read_bytes()
    assert main([*RESUME, str(store)]) == 0
    first = capsys.readouterr().out.splitlines()[0]
    assert "keeps 2 seeds from another" in first and "simulator" in first
    after = store.read_bytes()
    assert after.startswith(before) and after.count(b"\n") == 3 + 4, (
        "a second header, and three new results"
    )
    assert main([*RESUME, str(store), "--json"]) == 0
    (earlier,) = json.loads(capsys.readouterr().out)["earlier"]
    assert earlier["runs"] == [json.loads(line) for line in before.splitlines()[1:]]
    assert store.read_bytes() == after


@pytest.mark.parametrize("key", ["simulator", "scenario"])
def test_a_store_of_other_runs_is_kept_but_not_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], key: str
) -> None:
    store = tmp_path / "seeds.jsonl"
    assert main([*RESUME, str(store)]) == 0
    header, *results = store.read_text().splitlines(keepends=True)
    identity = json.loads(header)
    store.write_text(
        changed := "".join([json.dumps(identity | {key: identity[key] + "0"}), "\n", *results])
    )
    capsys.readouterr()
    assert main([*RESUME, str(store)]) == 0
    assert (
        f"keeps 3 seeds from another {key} (" in capsys.readouterr().out
        and store.read_text().startswith(changed)
    )


@pytest.mark.parametrize(
    "path", sorted((RELEASED / "counterexamples").glob("*.toml")), ids=lambda path: path.stem
)
def test_a_released_counterexample_still_violates_its_invariant(path):
    """Release 0.4.0 wrote those with a reused room by `kvpoll explore --adapter sglang`, so the
    ranks count attempts.
    """
    protocol = load()
    scenario = load_scenario(path, protocol)
    assert (
        path.stem.rpartition("-")[2]
        in Run(protocol, scenario, protocol.profile(scenario.profile))().violations
    )
