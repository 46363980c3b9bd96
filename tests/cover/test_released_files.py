"""Traces and seed stores of release 0.1.0 still replay and resume, although titles and messages were reworded."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvpoll.cli import main
from kvpoll.sim.released import TITLES, as_recorded
from kvpoll.sim.scenario import find, load_scenario
from kvpoll.spec.protocol import load

RELEASED = Path(__file__).with_name("released")
RESUME = ["run", "decode-aborts", "--seeds", "3", "--jobs", "1", "--store"]


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return Path(shutil.copy(RELEASED / "decode-aborts-seeds.jsonl", tmp_path))


def test_a_trace_of_a_retitled_scenario_replays() -> None:
    assert load_scenario(find("decode-aborts"), load()).title != TITLES["decode-aborts"]
    assert main(["replay", str(RELEASED / "decode-aborts.jsonl")]) == 0


def test_only_the_recorded_digest_brings_the_old_title_back() -> None:
    scenario = load_scenario(find("decode-aborts"), load())
    assert as_recorded(scenario, "0123456789ab") is scenario


def test_a_released_store_resumes(store: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = store.read_bytes()
    assert main([*RESUME, str(store)]) == 0
    assert capsys.readouterr().out.startswith("2 seeds already in ")
    assert store.read_bytes().startswith(before) and store.read_bytes().count(b"\n") == 4


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        (b'"succeeded":', b'"succeeded":1', "simulator"),  # its seeds give another result now
        (b'"simulator":"', b'"simulator":"0', "simulator"),  # not a release
        (b'"scenario":"decode-aborts ', b'"scenario":"decode-aborts 0', "scenario"),
    ],
)
def test_a_store_of_other_runs_is_kept_but_not_counted(
    store: Path, capsys: pytest.CaptureFixture[str], old: bytes, new: bytes, key: str
) -> None:
    store.write_bytes(changed := store.read_bytes().replace(old, new, 1))
    assert main([*RESUME, str(store)]) == 0
    first = capsys.readouterr().out.splitlines()[0]
    assert "keeps 2 seeds from another" in first and key in first and store.read_bytes().startswith(changed)
