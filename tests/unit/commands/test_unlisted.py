"""A violation that ``[[expect]]`` does not list fails, unless a "*" tolerates it."""

import json
from pathlib import Path

import pytest
from support import processes

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import find

LISTED = 'follows = ["L1", "L2", "L8", "L9", "L10", "O2"]'


def write_without_l9(follows):
    text = find("late-start").read_text()
    assert LISTED in text
    Path("mine.kvpoll.toml").write_text(text.replace(LISTED, follows))
    return "./mine.kvpoll.toml"


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def tolerant():
    return write_without_l9('follows = ["L1", "L2", "L8", "L10", "O2", "*"]')


def test_without_a_wildcard_it_fails_reproduce_and_the_plugin(capsys):
    strict = write_without_l9('follows = ["L1", "L2", "L8", "L10", "O2"]')
    assert main(["reproduce", strict]) == 1
    assert "broke and was not expected to" in capsys.readouterr().out
    command = processes.python("-m", "pytest", "-p", "kvpoll.testing.plugin", strict)
    assert "L9 (no-stall) is violated" in processes.run(command, status=1, forked=True).stdout


def test_reproduce_shows_it_and_fails_only_on_request(tolerant, capsys):
    assert main(["reproduce", tolerant]) == 0
    printed = capsys.readouterr().out
    assert "a request stalled although both sides were up and connected (L9)" in printed
    assert "exactly as expected" not in printed
    assert main(["reproduce", tolerant, "--require-checked"]) == 1
    assert "also broke L9" in capsys.readouterr().err


def test_a_scenario_that_lists_everything_passes_the_strict_check(capsys):
    assert main(["reproduce", "late-start", "--require-checked"]) == 0
    printed = capsys.readouterr()
    assert "exactly as expected" in printed.out
    assert printed.err == ""


def test_run_shows_it(tolerant, capsys):
    main(["run", tolerant, "--profile", "sglang-1.0.1"])
    printed = capsys.readouterr().out
    assert "but it does not list L9" in printed
    assert "exactly as" not in printed


def test_it_is_no_deviation_for_a_program(tolerant, capsys):
    main(["run", tolerant, "--profile", "sglang-1.0.1", "--json"])
    result = json.loads(capsys.readouterr().out)
    assert (result["as_expected"], result["deviations"], result["unlisted"]) == (True, [], ["L9"])
    assert sim.run(tolerant, profile="sglang-1.0.1").unlisted == ["L9"]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "status"), [([], 0), (["--kvpoll-require-checked"], 1)])
def test_the_pytest_plugin_shows_it_and_fails_only_on_request(tolerant, options, status):
    strict = ["-W", "error::kvpoll.testing.UncheckedWarning"]
    command = processes.python(
        "-m", "pytest", "-p", "kvpoll.testing.plugin", tolerant, *strict, *options
    )
    assert "also broke L9" in processes.run(command, status=status).stdout
