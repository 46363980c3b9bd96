"""``kvpoll.sim`` and ``kvpoll.testing`` as a user's own repository sees them."""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest
from support import processes
from support.quick_and_slow import given_quick_and_slow

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Resulted, Stepped
from kvpoll.testing import InvariantViolated, assert_holds, invariant, strategies

MANUAL = (Path(__file__).parents[3] / "docs" / "library.md").read_text(encoding="utf-8")
EXAMPLES = re.findall(r"^```python\n(.*?)^```$", MANUAL, re.MULTILINE | re.DOTALL)
FOUND = """
from hypothesis import Phase, given, settings, strategies as st
from kvpoll import sim
from kvpoll.spec.trace import Computed
from kvpoll.testing import assert_holds, invariant

@invariant("Chunks have few pages.")
def short(event: Computed):
    assert len(event.pages) < 3

@settings(deadline=None, derandomize=True, phases=[Phase.generate, Phase.shrink])
@given(st.integers(1, 8))
def test_pages(pages):
    request = {"at_s": 1, "input_tokens": pages * 512, "output_tokens": 1}
    assert_holds(sim.run({"workload": {"kind": "requests", "requests": [request]}}, invariants=[short]))
"""
ONE = {
    "workload": {
        "kind": "requests",
        "requests": [{"at_s": 1, "input_tokens": 512, "output_tokens": 2}],
    },
    "timing": {"probes": 0},
}


@invariant("Decode never succeeds.")
def never_success(event: Stepped):
    return not (event.role == "receiver" and event.poll_after == "Success")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def printed(capsys, command):
    capsys.readouterr()
    status = main([*shlex.split(command)[1:], "--json"])
    return status, json.loads(capsys.readouterr().out)


def commands(report):
    return re.findall(r"^(?:E)?\s+(kvpoll (?:run|explore) .*)$", report, re.MULTILINE)


def test_a_run_is_what_its_command_prints(capsys):
    result = sim.run(
        "sglang-24772",
        profile="reference",
        defects=["set-up-overwrites-failed"],
        values={"waiting_timeout_s": 50},
        seed=3,
        progress=lambda *_: None,
    )
    timed = dict.fromkeys(("wall_s", "events_per_s", "simulated_per_real"))
    assert printed(capsys, result.repeat)[1] | timed == result.as_json() | timed


def test_a_failure_shows_the_invariant_the_steps_and_commands_that_repeat_it(capsys):
    with pytest.raises(InvariantViolated) as caught:
        assert_holds(sim.run("sglang-24772", profile="before-sglang-24772"))
    report = str(caught.value)
    assert "required: After Success or Failed no event changes" in report
    assert "from Failed to WaitingForInput" in report and "fault rank_crash begins" in report
    assert [
        printed(capsys, line)[1]["violations"][0]["invariant"] for line in commands(report)
    ] == ["S3", "S3"]


@pytest.mark.parametrize("check", [sim.run, sim.explore])
def test_an_own_invariant_on_a_dictionary_fails_with_commands_that_load_both(check, capsys):
    assert_holds(check(ONE))
    with pytest.raises(
        InvariantViolated, match="never_success is violated\n  required: Decode never succeeds"
    ) as caught:
        assert_holds(check(ONE, invariants=[never_success]))
    steps, whole = commands(str(caught.value))
    status, found = printed(capsys, steps)
    assert (status, found["as_expected"], [each["invariant"] for each in found["violations"]]) == (
        1,
        True,
        ["never_success"],
    )
    saved = next(word for word in shlex.split(steps) if word.endswith(".toml"))
    assert '"never_success breaks under reference"' in Path(saved).read_text()
    assert printed(capsys, whole)[0] == 1
    assert check(ONE).holds, "an invariant must not stay registered"


def test_an_exploration_that_hits_its_limit_does_not_pass():
    with pytest.warns(UserWarning, match="the search is incomplete"):
        result = sim.explore("one-room-small", states=20)
    with pytest.raises(AssertionError, match="no verdict"):
        assert_holds(result)


def test_a_trace_does_not_run_the_python_file_that_it_names(capsys):
    Path("mine.py").write_text(EXAMPLES[0] + "open('ran', 'w').close()\n")
    assert main(["run", "happy", "--check", "mine.py", "--record", "t.jsonl"]) == 0
    Path("ran").unlink()
    assert [main([verb, "t.jsonl"]) for verb in ("replay", "shrink")] == [2, 2] and not Path(
        "ran"
    ).exists()
    assert "if you trust that code, pass --check mine.py" in capsys.readouterr().err
    assert main(["replay", "t.jsonl", "--check", "mine.py"]) == 0


def test_mistakes_are_named():
    with pytest.raises(TypeError, match=r"'profil' .did you mean 'profile'"):
        sim.run("happy", profil="reference")
    with pytest.raises(BadInput, match=r"unknown faults 'swam' .did you mean 'swarm'"):
        sim.run("happy", faults="swam")
    with pytest.raises(TypeError, match="annotate the one parameter"):
        invariant("x")(lambda event: True)
    with pytest.raises(BadInput, match="two invariants are named 'S1'"):

        @invariant("x")
        def S1(event: Resulted): ...  # noqa: N802

        sim.run("happy", invariants=[S1])


@given_quick_and_slow(
    strategies.scenarios(topology=strategies.topologies(max_engines=2, max_tp=4)), examples=25
)
def test_every_generated_scenario_runs_all_its_requests(scenario):
    assert sim.run(scenario).outcome.requests >= len(scenario["workload"]["requests"]) + 4


@pytest.mark.slow
def test_a_users_repository_with_the_manuals_examples_and_the_plugin(capsys):
    for number, example in enumerate(EXAMPLES):
        Path(f"test_manual_{number}.py").write_text(
            example.replace("max_examples=20", "max_examples=3")
        )
    Path("test_found.py").write_text(FOUND)
    Path("pyproject.toml").write_text(
        re.search(r"```toml\n(\[tool.*?)```", MANUAL, re.DOTALL)[1].replace(
            "tests/my_invariants", "test_manual_3"
        )
    )
    race = sim.find("sglang-24772").read_text()
    Path("scenarios").mkdir()
    Path("scenarios/race.toml").write_text(race)
    Path("bad.kvpoll.toml").write_text(
        'profile = "before-sglang-24772"\n' + race.partition("[[expect]]")[0]
    )

    def run_pytest(*words):
        command = [
            sys.executable,
            "-P",
            "-m",
            "pytest",
            "-q",
            "-rA",
            "-p",
            "no:cacheprovider",
            *words,
        ]
        return processes.run(command, variables={"COLUMNS": 200}, status=None, forked=True).stdout

    out = run_pytest()
    assert sorted(re.findall(r"^FAILED (\S+)", out, re.MULTILINE)) == [
        "bad.kvpoll.toml::before-sglang-24772",
        "test_found.py::test_pages",
    ], out
    assert (
        out.count("PASSED scenarios/race.toml::") == race.count("[[expect]]")
        and out.count("PASSED test_manual") == 4
    )
    assert len(list(Path(".kvpoll").glob("scenario-*"))) == 2, (
        "only Hypothesis's smallest example is saved and shrunk"
    )
    assert [printed(capsys, line)[0] for line in set(commands(out))] == [1] * 4
    assert (
        "toml"
        not in run_pytest("--collect-only", "-o", "addopts=", "scenarios").partition(
            "warnings summary"
        )[0]
    )
