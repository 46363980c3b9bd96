"""A violation that ``[[expect]]`` tolerates without listing it is shown, and keeps the verdict."""

import json
from pathlib import Path

import pytest
from support import processes

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.released import as_recorded
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.spec.protocol import load

LISTED = 'follows = ["L1", "L2", "L8", "L9", "L10", "O2"]'
TOLERANT = {
    "widened": 'follows = ["L1", "L2", "L8", "L10", "O2"]',
    "any": 'follows = ["L1", "L2", "L8", "L10", "O2", "*"]',
}
"""Two ways to tolerate L9."""


@pytest.fixture(params=TOLERANT)
def tolerant(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = find("late-start").read_text()
    assert LISTED in text
    Path("mine.kvpoll.toml").write_text(text.replace(LISTED, TOLERANT[request.param]))
    return "./mine.kvpoll.toml"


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


def test_a_trace_of_a_scenario_that_listed_only_the_wildcard_still_replays():
    scenario = load_scenario(find("sglang-30937"), load())
    assert as_recorded(scenario, "1316f73f0136").digest == "1316f73f0136"
