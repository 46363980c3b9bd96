"""Files and command lines of the first release, 324105f. `pin_324105f.py` had that release write
the files.
"""

import gzip
import json
import shlex
import shutil
import sqlite3
import tomllib
import urllib.request
from http.client import HTTPConnection
from pathlib import Path

import pytest
from snapshot import run_json
from support import processes
from support.markers import quick
from support.waiting import until

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.compat.spec_files import SpecFile
from kvpoll.spec.protocol import load
from kvpoll.spec.rule_migration import RULES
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


# --- stored files ---------------------------------------------------------------------------------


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
        "--max-states",
        "5000",
        "--no-symmetry",
        "--workers",
        "2",
    )[1]
    assert list(found["broken"]) == ["S3"] and "S3" in broken(
        run_json("run", found["broken"]["S3"]["scenario"])[1]
    )


def test_an_edited_spec_gives_the_releases_result():
    assert run_json("run", "./late.toml", "--spec", "kvpoll.toml")[1]["verdict"] == "holds"
    status, now = run_json("run", "./late.toml", "--spec", "edited.toml")
    assert status == 1 and broken(now) == broken(RECORDED["edited"])
    assert now["failed_by_first_cause"] == RECORDED["edited"]["failed_by_first_cause"]
    options = run_json("convert", "edited.toml")[1]
    assert broken(
        run_json("run", "./late.toml", *shlex.split(options["--profile reference"]))[1]
    ) == broken(now)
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


def test_a_campaign_store_keeps_and_labels_its_results_and_takes_new_ones():
    def rows():
        return (
            sqlite3.connect("campaign.sqlite")
            .execute("SELECT * FROM runs ORDER BY campaign, seed")
            .fetchall()
        )

    before, status_and_summary = rows(), run_json("campaign", "--summary")
    for then, now in zip(
        RECORDED["summary"]["campaigns"], status_and_summary[1]["campaigns"], strict=True
    ):
        listed = ("by_fault", "by_first_cause", "by_invariant", "never_drawn", "never_fired")
        assert {key: now[key] for key in then if key not in listed} == {
            key: then[key] for key in then if key not in listed
        }
        assert not now["current"] and {each["invariant"] for each in now["by_invariant"]} == {
            each["invariant"] for each in then["by_invariant"]
        }
    command = [
        "campaign",
        *BREAKING,
        "--faults",
        "scenario",
        "--seeds",
        "2",
        "--workers",
        "1",
        "--backend",
        "joblib",
    ]
    status, printed = run_json(*command)
    assert (
        status == 1
        and printed.keys() >= set(RECORDED["campaign_keys"])
        and printed["runs"][0]["invariant"] == "S3"
    )
    assert [(each["seeds"], "simulator" in each["differs_in"]) for each in printed["earlier"]] == [
        (2, True),
        (3, True),
    ]
    assert rows()[:5] == before and len(rows()) == 7
    assert run_json(*command) == (status, printed) and len(rows()) == 7


def test_a_seed_folder_keeps_and_labels_its_results_and_takes_new_ones():
    path = Path("seeds/results.jsonl")
    before = path.read_text()
    for _ in range(2):
        status, printed = run_json("run", *BREAKING, "--seeds", "1", "--out", "seeds")
        assert (status, printed["broken"], [each["broken"] for each in printed["earlier"]]) == (
            1,
            1,
            [2],
        )
        assert path.read_text().startswith(before) and path.read_text().count("\n") == 3
    old, _, new = map(json.loads, path.read_text().splitlines())
    assert new.keys() >= old.keys()


# --- names, subcommands and flags -----------------------------------------------------------------


def test_an_invariant_that_a_part_of_a_trace_cannot_show_gets_no_verdict(capsys):
    assert main(shlex.split("validate breaks.jsonl --invariant L2 --part")) == 4
    assert "no invariant broke" in capsys.readouterr().out


def test_validate_stops_after_so_many_findings():
    assert broken(
        run_json("validate", "breaks.jsonl", "--max-violations", "1", "--news-only")[1]
    ) == ["S3"]


def test_serve_enforces_the_limits_of_its_flags():
    command = processes.kvpoll(
        "serve", "--port", 0, "--json", "--max-query-rooms", 2, "--max-body-bytes", 99
    )
    statuses = []
    with processes.Process(command, forked=True) as server:
        connection = HTTPConnection("127.0.0.1", json.loads(server.read_line())["port"])
        for rooms in ([1, 2], [1, 2, 3], [10**17] * 9):
            connection.request("POST", "/query_dp_ranks", json.dumps({"bootstrap_rooms": rooms}))
            answer = connection.getresponse()
            statuses.append((answer.status, b"99 bytes" in answer.read()))
    assert statuses == [(200, False), (413, False), (413, True)]


@pytest.mark.slow
def test_up_with_the_released_flags_serves_metrics_and_draws_its_table():
    line = "up --prefill 1 --decode 1 --tp-decode 2 --requests 6 --rate 3 --kill decode0 --at 1 --no-restart --metrics 0 --picture up.svg --json"
    with processes.Process(processes.kvpoll(*line.split())) as up:
        until(lambda: "\n" in up.stderr, up.describe)
        url = up.stderr.splitlines()[0].split()[-1]

        def metrics_with_queues():
            text = (
                urllib.request.build_opener(urllib.request.ProxyHandler({}))
                .open(url)
                .read()
                .decode()
            )
            return text if "sglang:num_decode_transfer_queue_reqs" in text else None

        metrics = until(metrics_with_queues, up.describe, limit_s=120)
        printed = json.loads(up.finish(status=None, limit_s=300).stdout)
    assert 'kvpoll_process_up{node="D0/tp1"}' in metrics and "down" in Path("up.svg").read_text()
    assert (printed["verdict"], printed["requests"], printed["faults"][0]["for_s"]) == (
        "holds",
        8,
        None,
    )
