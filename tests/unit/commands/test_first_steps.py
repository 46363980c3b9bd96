"""What a new user tries first: the topics, a copy of a scenario, a search, a log and a defect."""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvpoll.cli import main
from kvpoll.commands.list import SECTIONS
from kvpoll.sim.inputs.scenario import find


@pytest.fixture
def kvpoll(tmp_path, monkeypatch, capsys):
    """Run a command in an empty folder, and return its status and both outputs."""
    monkeypatch.chdir(tmp_path)

    def run(*words):
        status = main(words)
        out, err = capsys.readouterr()
        return SimpleNamespace(status=status, out=out, err=err)

    return run


def test_list_without_a_topic_names_the_topics(kvpoll):
    lines = kvpoll("list").out.splitlines()
    assert [line.split()[0] for line in lines[1:10]] == ["races", *SECTIONS]
    assert len(lines) < 20
    assert list(json.loads(kvpoll("list", "--json").out)) == list(SECTIONS)


def test_a_printed_scenario_is_a_copy_that_runs(kvpoll):
    printed = kvpoll("list", "scenarios", "pp-abort").out
    assert printed == find("pp-abort").read_text()
    assert json.loads(kvpoll("list", "scenarios", "pp-abort", "--json").out)["text"] == printed
    Path("mine.toml").write_text(printed)
    assert kvpoll("reproduce", "mine.toml", "--profile", "reference").status == 0


def test_an_unknown_scenario_is_not_printed(kvpoll):
    result = kvpoll("list", "scenarios", "pp-abrt")
    assert (result.status, result.out) == (2, "")
    assert "did you mean 'pp-abort'" in result.err


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("", ["bootstrap-crash", "late-start", "pp-abort"]),
        ("bootstrap server crashes", ["bootstrap-crash"]),
        ("late server start", ["late-start"]),
        ("wrong tokens", []),
    ],
)
def test_the_search_for_races_offers_the_single_faults(kvpoll, words, offered):
    found = json.loads(kvpoll("list", "races", *words.split(), "--json").out)
    assert [each["name"] for each in found["scenarios"]] == offered
    printed = kvpoll("list", "races", *words.split()).out
    assert re.findall(r"(?m)^(bootstrap-crash|late-start|pp-abort): ", printed) == offered


def test_a_log_without_a_connector_names_the_flag(kvpoll):
    Path("decode.log").write_text(
        "WARNING 08-10 10:00:00 [core.py:367] Got kv_transfer_params, but no KVConnector found. "
        "Disabling KVTransfer for this request.\n"
    )
    assert "--kv-transfer-config" in kvpoll("list", "races", "decode.log").out


def test_a_defect_file_may_end_in_capitals(kvpoll):
    Path("mine.TOML").write_text('title = "mine"\nnumbers = { waiting_timeout_s = 30 }\n')
    found = json.loads(kvpoll("run", "happy", "--defect", "./mine.TOML", "--json").out)
    assert found["profile"] == "reference+mine"
