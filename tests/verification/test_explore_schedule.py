"""The explorer injects the fault that a file describes, and reports what it has not checked."""

import json

import pytest
from support.expected_warnings import warns_if
from support.markers import quick

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.testing import UncheckedWarning

REQUEST = {"at_s": 3, "input_tokens": 512, "output_tokens": 2}


def scenario(*faults, requests=(REQUEST,), **tables):
    workload = {"kind": "requests", "requests": list(requests)}
    return {"format": 3, "title": "a test", "workload": workload, "fault": list(faults), **tables}


def broken(result):
    return {violation.invariant for violation in result.violations}


FOUNDING = {
    "bootstrap-crash": ("sglang-1.0.1", "L4"),
    "late-start": ("sglang-1.0.1", "L4"),
    "pp-abort": ("sglang-0.5.23", "L2"),
}


@pytest.mark.parametrize("name", quick(FOUNDING, "bootstrap-crash", "late-start"))
def test_a_founding_fault_breaks_as_it_does_in_a_run(name, tmp_path):
    profile, invariant = FOUNDING[name]
    saved = sim.explore(name, profile=profile).save(invariant, tmp_path)
    assert invariant in broken(sim.run(saved))


@pytest.mark.parametrize("name", quick(FOUNDING, "bootstrap-crash"))
def test_the_reference_survives_a_founding_fault(name):
    result = sim.explore(name)
    assert result.complete
    assert result.holds
    assert result.untested == []


@pytest.mark.parametrize(("for_s", "gives_up"), [(8, False), (20, True)])
def test_only_a_long_outage_outlasts_the_registrations(for_s, gives_up):
    late = {"kind": "bootstrap_late", "target": "B0", "for_s": for_s}
    result = sim.explore(scenario(late), profile="sglang-1.0.1")
    assert ("L4" in broken(result)) == gives_up


def test_a_late_server_of_a_budget_outlasts_ranks_that_give_up():
    result = sim.explore(scenario(faults={"bootstrap_late": 1}), profile="sglang-1.0.1")
    assert "L4" in broken(result)


def test_the_first_start_of_a_late_server_is_no_restart():
    """A rank would register twice, which a server that counts PUTs takes for two ranks."""
    late = scenario(faults={"bootstrap_late": 1}, topology={"prefill": {"tp": 2}})
    profile = "reference+ready-after-enough-puts"
    with pytest.warns(UncheckedWarning, match="O2 was selected, but not checked: whether decode"):
        result = sim.explore(late, profile=profile, only=["O2"], first=True)
    assert result.complete
    assert broken(result) == set()


def test_the_counterexample_of_a_late_server_starts_the_others(tmp_path):
    late = {"kind": "bootstrap_late", "target": "B1", "for_s": 20}
    two_engines = scenario(late, topology={"prefill": {"count": 2}})
    result = sim.explore(two_engines, profile="sglang-1.0.1", only=["L4"], first=True)
    events = []
    sim.run(result.save("L4", tmp_path), events=events)
    held_back = [each.node for each in events if each.fits({"event": "FaultBegan"})]
    assert held_back == ["B1"]


@pytest.mark.slow
def test_a_lookup_that_lasts_until_its_room_expires_does_not_starve_the_probe(tmp_path):
    amnesia = scenario(faults={"bootstrap_amnesia": 1})
    result = sim.explore(amnesia, defects=["server-restart-is-unnoticed"])
    assert broken(result) == {"L4", "O2"}
    assert result.save("L4", tmp_path)
    assert result.save("O2", tmp_path)


def test_a_client_that_leaves_is_explored():
    leaving = scenario(requests=[REQUEST | {"leaves_at_s": 4}], timing={"probes": 0})
    result = sim.explore(leaving, defects=["pages-reused-at-once"])
    [example] = [each for each in result.counterexamples if each.violation.invariant == "S1"]
    assert "a client leaves: r0" in example.steps


def test_a_fault_that_its_target_never_meets_has_not_fired():
    unused = {"kind": "write_fail", "target": "P1", "share": 1.0}
    two_engines = scenario(unused, topology={"prefill": {"count": 2}}, timing={"probes": 0})
    with pytest.warns(UncheckedWarning, match="never fired"):
        assert sim.explore(two_engines).unfired == ["write_fail"]


@pytest.mark.parametrize(("for_s", "is_checked"), [(1, True), (45, False)])
def test_a_wait_that_outlasts_the_retries_leaves_their_invariants_unchecked(for_s, is_checked):
    pause = {"kind": "scheduler_pause", "target": "D0", "at_s": 2, "for_s": for_s}
    with warns_if(not is_checked, "can outlast"):
        result = sim.explore(scenario(pause, timing={"hostile_s": 60, "probes": 1}))
    assert result.complete
    assert ("L4" not in result.unchecked) == is_checked
    assert (result.untested == []) == is_checked
    assert "S1" not in result.unchecked


def test_an_incomplete_search_does_not_print_holds(tmp_path, capsys):
    path = tmp_path / "one.toml"
    path.write_text(write(scenario()))
    command = ["explore", str(path), "--states", "5"]
    assert main(command) == 4
    assert "holds" not in capsys.readouterr().out.replace(str(path), "")
    assert main([*command, "--json"]) == 4
    printed = json.loads(capsys.readouterr().out)
    assert printed["verdict"] == "inconclusive"
    assert printed["complete"] is False


def test_a_defect_names_what_it_needs(capsys):
    command = [
        "run",
        "sglang-25125",
        "--profile",
        "reference",
        "--defect",
        "one-attempt-to-register",
    ]
    assert main(command) == 0
    assert "serves-unregistered" in capsys.readouterr().err
    assert main([*command, "--defect", "serves-unregistered", "--defect", "health-says-alive"]) == 1
    assert "can hide" not in capsys.readouterr().err
