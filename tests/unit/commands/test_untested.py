"""A run that has tested nothing says so, and one that has tested everything stays quiet."""

import json
import warnings
from pathlib import Path

import pytest
from support.expected_warnings import warns_if

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.spec.trace import EVENTS
from kvpoll.testing import UncheckedWarning, assert_holds

REQUEST = {"at_s": 1, "input_tokens": 512, "output_tokens": 2}
HEALTHY = {
    "format": 3,
    "title": "one request",
    "workload": {"kind": "requests", "requests": [REQUEST]},
    "timing": {"probes": 0},
}
CRASH = {"kind": "rank_crash", "target": "D0", "for_s": 5}
FIRING = HEALTHY | {"fault": [CRASH | {"at_s": 1}]}
LATE = HEALTHY | {"fault": [CRASH | {"at_s": 1}, CRASH | {"at_s": 60}]}
UNTRIGGERED = HEALTHY | {"fault": [CRASH | {"trigger": {"event": "Fenced"}}]}
EMPTY = HEALTHY | {"workload": {"kind": "requests", "requests": []}}
SEEDS = "run --seeds 2 --jobs 1"


@pytest.fixture
def kvpoll(tmp_path, monkeypatch, capsys):
    """Run a command in an empty folder. Return its status, and its output on one line."""
    monkeypatch.chdir(tmp_path)

    def run(command):
        status = main(command.split())
        return status, " ".join("".join(capsys.readouterr()).split())

    return run


@pytest.mark.parametrize(
    ("command", "scenario", "warning"),
    [
        ("run", LATE, "never fired: rank_crash on D0 at 60 s;"),
        ("run", UNTRIGGERED, "never fired: rank_crash on D0 with a trigger on Fenced;"),
        ("run", EMPTY, "there was no request"),
        (SEEDS, LATE, "never fired: rank_crash on D0 at 60 s;"),
        (SEEDS, EMPTY, "there was no request"),
        ("explore --states 1", HEALTHY, "the search is incomplete"),
        ("explore --invariant L2", HEALTHY, "no selected invariant"),
        ("explore", EMPTY, "there was no request"),
        ("explore", EMPTY | {"faults": {"write_fail": 1}}, "any interleaving: write_fail;"),
    ],
)
def test_what_was_not_tested_leaves_no_verdict(kvpoll, command, scenario, warning):
    Path("mine.toml").write_text(write(scenario))
    for option in ("", "--require-checked"):
        status, output = kvpoll(f"{command} ./mine.toml {option}")
        assert (status, warning in output) == (4, True)


@pytest.mark.parametrize(
    ("command", "scenario"),
    [
        ("run", FIRING),
        (SEEDS, FIRING),
        ("explore", HEALTHY),
        ("explore", HEALTHY | {"faults": {"write_fail": 1}}),
    ],
)
def test_a_run_that_has_tested_everything_passes(kvpoll, command, scenario):
    Path("mine.toml").write_text(write(scenario))
    assert kvpoll(f"{command} ./mine.toml --require-checked")[0] == 0


def test_a_trace_without_requests_is_named(kvpoll):
    for name, scenario in (("empty", EMPTY), ("healthy", HEALTHY)):
        with Path(f"{name}.jsonl").open("w") as file, warnings.catch_warnings(action="ignore"):
            sim.run(scenario, record=file)
    for command, expected in (("validate", 4), ("view", 0)):
        status, output = kvpoll(f"{command} empty.jsonl")
        assert (status, "no request to check" in output) == (expected, True)
    assert kvpoll("validate empty.jsonl --require-checked")[0] == 4
    assert kvpoll("validate healthy.jsonl --require-checked")[0] == 0
    assert kvpoll("validate healthy.jsonl --require-checked --invariant S5")[0] == 0
    assert kvpoll("validate healthy.jsonl --invariant L2")[0] == 4


@pytest.mark.usefixtures("kvpoll")
def test_the_library_names_a_fault_that_never_fired():
    name = "rank_crash on D0 at 60 s"
    with pytest.warns(UncheckedWarning, match=name):
        result = sim.run(LATE)
    assert result.unfired == [name]
    assert f"no verdict (your fault never fired: {name};" in repr(result)
    with pytest.raises(AssertionError, match=name):
        assert_holds(result)


@pytest.mark.parametrize(
    ("fields", "fires"),
    [
        ({"node": "P0"}, True),
        ({"node": "P0/dp1"}, True),
        ({"node": "P0/dp1/tp1", "target": "D0"}, True),
        ({"node": "P0/dp0"}, False),
    ],
)
def test_a_name_in_a_trigger_includes_its_ranks(fields, fires):
    scenario = HEALTHY | {
        "topology": {"prefill": {"dp": 2, "tp": 2}, "decode": {"tp": 2}},
        "workload": {"kind": "requests", "requests": [REQUEST | {"room": 7}]},
        "fault": [CRASH | {"trigger": {"event": "WritePosted", **fields}}],
    }
    with warns_if(not fires, "never fired"):
        assert (sim.run(scenario).unfired == []) == fires


def test_every_event_is_listed_with_its_fields(kvpoll):
    _, output = kvpoll("list events --json")
    fields = {row["event"]: row["fields"] for row in json.loads(output)["events"]}
    assert fields.keys() == EVENTS.keys()
    assert fields["GivenUp"] == ["t", "node", "pair", "cause"]


RAISING = """
from kvpoll.spec.invariants import Monitor
from kvpoll.testing import invariant

@invariant("A function.")
def function(event: "Resulted"):
    return event.cause < 1

@invariant("A class.")
class Class(Monitor):
    def on_resulted(self, event):
        return event.cause < 1
"""


@pytest.mark.parametrize("name", ["function", "Class"])
@pytest.mark.parametrize("command", ["run", SEEDS, "explore"])
def test_an_invariant_that_raises_is_named_with_its_event(kvpoll, command, name):
    Path("mine.toml").write_text(write(HEALTHY))
    Path("mine.py").write_text(RAISING)
    status, output = kvpoll(f"{command} ./mine.toml --check mine.py:{name}")
    assert status == 3
    assert f"your invariant {name} raised TypeError" in output
    assert "on Resulted(t=" in output
    assert "internal error" not in output
