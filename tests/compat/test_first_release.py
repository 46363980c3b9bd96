"""Files of the first release, 324105f. `pin_324105f.py` had that release write them."""

import gzip
import json
import shlex
import shutil
import sqlite3
import tomllib
from pathlib import Path

import pytest
from snapshot import run_json
from support.markers import quick

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.migrations.stores import JSON_COLUMNS
from kvpoll.spec.migrations.rules import RULES
from kvpoll.spec.migrations.spec_files import SpecFile
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import read_trace

RELEASE = Path(__file__).with_name("324105f")
RECORDED = json.loads((RELEASE / "recorded.json").read_text())
BREAKING = ["sglang-24772", "--profile", "before-sglang-24772"]
SCHEDULE = "one-room-small-before-sglang-24772-S3"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(RELEASE / "files", tmp_path / "files"))
    spec = gzip.decompress(Path("kvpoll.toml.gz").read_bytes()).decode()
    Path("kvpoll.toml").write_text(spec)
    for before, after in RECORDED["edits"]:
        spec = spec.replace(before, after)
    Path("edited.toml").write_text(spec)


def broken(printed):
    return sorted(each["invariant"] for each in printed["violations"])


@pytest.mark.parametrize("name", RECORDED["traces"])
def test_a_trace_is_validated_to_its_end_with_the_same_verdict(name):
    then, (_, now) = RECORDED["traces"][name], run_json("validate", name)
    assert (now["lines"], now["steps"], now["unexplained"]) == (then["lines"], then["steps"], 0), (
        now["first"]
    )
    assert set(broken(now)) >= set(then["breaks"]) and bool(broken(now)) == bool(then["breaks"])


def test_a_trace_is_read_whole_and_can_be_shrunk():
    stored = [json.loads(line) for line in Path("breaks.jsonl").read_text().splitlines()[1:]]
    with Path("breaks.jsonl").open() as file:
        events = list(read_trace(file, "breaks.jsonl")[1])
    remaining = iter((event.t, type(event).__name__) for event in events)
    assert all((each["t"], each["event"]) in remaining for each in stored)
    unable = sum(each.get("able") is False for each in stored)
    assert (
        sum(getattr(event, "mark", "") == "no request can finish" for event in events) == unable > 0
    )
    assert run_json("shrink", "breaks.jsonl")[1]["invariant"] == "S3"


def test_scenarios_with_labels_rules_and_bursts_run_as_they_expect():
    result = sim.run("bursts.toml", profile="with tombstones")
    profile = result.prepared.profile
    assert (
        "cleared-rooms-are-forgotten" not in [each.name for each in profile.defects]
        and profile["waiting_timeout_s"] == 50
    )
    assert result.holds and result.deviations == [] and result.outcome.requests > 4
    rows = run_json("reproduce", "./labels.toml", "--trace-dir", "traces")[1]["rows"]
    assert {row["label"]: row["verdict"] for row in rows}["reference (query)"] == "holds"
    assert len(list(Path("traces").iterdir())) == len(rows)
    assert "S3" in broken(run_json("run", "./shrunk.toml", "--profile", "before-sglang-24772")[1])


def test_every_released_rule_has_every_released_value():
    for rule, entry in tomllib.loads(Path("kvpoll.toml").read_text())["rule"].items():
        for value in entry.get("values", [1]):
            for base in ("reference", "sglang-0.5.23"):
                profile = load().profile(f"{base}+{rule}={value}")
                assert load().profile(profile.name).digest == profile.digest
                if RULES.get(rule, {}).get(value) and rule != "page_count":
                    assert RULES[rule][value] in [each.name for each in profile.defects]


MODELS = sorted(path.name for path in (RELEASE / "files" / "models").iterdir())


@pytest.mark.parametrize("model", quick(MODELS, *MODELS[::4]))
def test_a_model_converts_to_a_scenario_that_is_explored(model):
    [command] = run_json("convert", f"models/{model}")[1].values()
    assert command == f"kvpoll explore ./converted/{model}"
    with pytest.warns(UserWarning, match="the search is incomplete"):
        old, new = (sim.explore(f"{folder}/{model}", depth=2) for folder in ("models", "converted"))
    assert not old.violations and old.states == new.states > 2


def test_a_counterexample_says_what_replaces_its_moves_and_that_finds_it_again(capsys):
    assert main(["run", f"{SCHEDULE}.toml"]) == 2
    assert (
        f"`kvpoll explore {SCHEDULE}.toml` finds this counterexample again"
        in capsys.readouterr().err
    )
    found = run_json(
        "explore",
        f"{SCHEDULE}.toml",
        "--invariant",
        "S3",
        "--first",
        "--states",
        "5000",
    )[1]
    assert list(found["broken"]) == ["S3"] and "S3" in broken(
        run_json("run", found["broken"]["S3"]["scenario"])[1]
    )


def test_an_edited_spec_gives_the_releases_result():
    unedited = run_json("convert", "kvpoll.toml")[1]
    assert all(old == new for old, new in unedited.items())
    options = shlex.split(run_json("convert", "edited.toml")[1]["--profile reference"])
    status, now = run_json("run", "./late.toml", *options)
    assert status == 1 and broken(now) == broken(RECORDED["edited"])
    assert now["failed_by_first_cause"] == RECORDED["edited"]["failed_by_first_cause"]
    mine = SpecFile("edited.toml").protocol().profile("mine")
    assert mine["waiting_timeout_s"] == 77 and "abort-undoes-success" in [
        each.name for each in mine.defects
    ]
    Path("edited.toml").write_text(
        Path("kvpoll.toml")
        .read_text()
        .replace('RivalOpened = ["Absent", "Retired"]', 'RivalOpened = ["Absent"]')
    )
    with pytest.raises(BadInput, match="cells of 'receiver' were edited, which is not converted"):
        SpecFile("edited.toml").protocol()


def test_a_trace_that_was_recorded_with_an_edited_spec_is_shrunk_with_its_edits():
    """Its header has the command line, in the order in which that release wrote it."""
    header, events = Path("breaks.jsonl").read_text().split("\n", 1)
    line = "kvpoll run ./late.toml --profile reference --spec edited.toml --seed 0"
    Path("own.jsonl").write_text(json.dumps(json.loads(header) | {"repeat": line}) + "\n" + events)
    invariant = broken(RECORDED["edited"])[0]
    assert run_json("run", "./late.toml")[1]["verdict"] == "holds"
    _, printed = run_json("shrink", "own.jsonl", "--invariant", invariant, "--out", "small.toml")
    assert printed["invariant"] == invariant
    assert invariant in broken(run_json("run", "./small.toml")[1])


def stored_in(command):
    """The campaign that a command of `convert` finds in its store."""
    _, printed = run_json(*shlex.split(command)[1:], "--jobs", "1")
    [earlier] = printed["earlier"]
    assert len(printed["runs"]) == earlier["seeds"], "the seeds run again"
    return earlier


def test_a_sqlite_store_converts_with_every_value():
    before = Path("campaign.sqlite").read_bytes()
    commands = run_json("convert", "campaign.sqlite")[1].values()
    database = sqlite3.connect("campaign.sqlite")
    database.row_factory = sqlite3.Row
    rows = database.execute("SELECT * FROM campaigns ORDER BY id").fetchall()
    for command, row, then in zip(commands, rows, RECORDED["summary"]["campaigns"], strict=True):
        now = stored_in(command)
        assert (now["seeds"], now["broken"]) == (then["seeds"], then["broken"])
        runs = database.execute("SELECT * FROM runs WHERE campaign = ?", [row["id"]]).fetchall()
        for old, new in zip([row, *runs], [now["identity"]["campaign"], *now["runs"]], strict=True):
            for fault in new.get("faults", ()):
                del fault["fired"]
            for key, value in dict(old).items():
                assert new[key] == (json.loads(value) if key in JSON_COLUMNS else value)
    assert Path("campaign.sqlite").read_bytes() == before


def test_a_seed_folder_converts_with_every_value():
    stored = [json.loads(line) for line in Path("seeds/results.jsonl").read_text().splitlines()]
    [command] = run_json("convert", "seeds")[1].values()
    for old, new in zip(stored, stored_in(command)["runs"], strict=True):
        violations = {each.pop("invariant"): each for each in new["violations"]}
        assert violations == {
            name: {"times": 1, **each} for name, each in old.pop("violations").items()
        }
        assert new.items() >= old.items()


@pytest.mark.parametrize("store", ["campaign.sqlite", "seeds"])
def test_run_leaves_an_old_store_to_convert_which_summarizes_it(store, capsys):
    before = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    assert main(["run", *BREAKING, "--seeds", "1", "--store", store]) == 2
    assert "`kvpoll convert`" in capsys.readouterr().err
    assert main(["convert", store]) == 0
    assert "every invariant holds in 0 of 2 seeds" in capsys.readouterr().out
    assert {path: path.read_bytes() for path in before} == before


def test_an_invariant_that_a_part_of_a_trace_cannot_show_gets_no_verdict(capsys):
    assert main(shlex.split("validate breaks.jsonl --invariant L2 --part")) == 4
    assert "no invariant broke" in capsys.readouterr().out


def test_validate_stops_after_so_many_findings():
    assert broken(
        run_json("validate", "breaks.jsonl", "--max-violations", "1", "--news-only")[1]
    ) == ["S3"]
