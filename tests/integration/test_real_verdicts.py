"""A run on real processes blames the protocol only for what the protocol has done."""

import functools
import json
import signal

import pytest
import requests
from support.fault_cases import scenario_with
from support.markers import in_ci
from support.real_runs import run_real

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.harness.cluster.lag import Lags
from kvpoll.harness.cluster.launcher import Launcher, ServerNode
from kvpoll.harness.cluster.server import FaultyBootstrapServer
from kvpoll.sim.inputs.scenario import find
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.results import deviations
from kvpoll.spec.source import BadInput

FOUNDING_FAULTS = {
    # A scenario, and the profile of an engine that it breaks.
    "bootstrap-crash": "sglang-1.0.1",
    "late-start": "sglang-1.0.1",
    "pp-abort": "sglang-0.5.23",
}
RUNS = [
    (name, profile) for name, engine in FOUNDING_FAULTS.items() for profile in ("reference", engine)
]
INCONCLUSIVE_STATUS = 4


@functools.cache
def simulated(name, profile):
    return sim.run(name, profile=profile)


# -- the founding faults


@pytest.mark.parametrize(("name", "profile"), RUNS)
def test_a_founding_fault_breaks_only_the_engine(name, profile):
    result = simulated(name, profile)
    should_hold = profile == "reference"
    assert result.holds == should_hold
    assert result.deviations == []
    assert result.untested == []


@pytest.mark.parametrize(("name", "profile"), RUNS)
def test_a_founding_fault_names_a_small_scenario_to_explore(name, profile):
    story = simulated(name, profile).prepared.scenario.story
    _, _, small_scenario = story.partition("kvpoll explore ")
    assert find(small_scenario).parent.name == "small"


@pytest.mark.parametrize(("name", "profile"), RUNS)
def test_a_founding_fault_can_be_viewed(name, profile, tmp_path):
    assert main(["view", name, "--profile", profile, "--out", str(tmp_path / "page.html")]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("name", "profile"), in_ci(RUNS, ("late-start", "reference")))
def test_a_founding_fault_has_its_expected_outcome_on_real_processes(name, profile):
    outcome, _ = run_real(name, profile)
    expectation = simulated(name, profile).prepared.expectation
    assert deviations(outcome, expectation) == []


# -- the journal of a bootstrap server


def post_to_new_server(journal, route, body):
    """Start a server on this journal, send it one request, and stop it."""
    with FaultyBootstrapServer(port=0, is_open=True, journal=journal, on_hit=print) as server:
        return requests.post(f"http://{server.address}/{route}", json=body, timeout=10)


def register(journal, room, dp_rank):
    body = {"bootstrap_room": room, "dp_rank": dp_rank}
    assert post_to_new_server(journal, "register_dp_rank", body).ok


def dp_ranks(journal, rooms):
    return post_to_new_server(journal, "query_dp_ranks", {"bootstrap_rooms": rooms}).json()


def test_a_standby_server_has_the_tables_of_the_one_that_was_killed(tmp_path):
    journal = tmp_path / "journal"
    register(journal, room=7, dp_rank=1)
    # SIGKILL can leave an incomplete last record.
    record = journal.read_bytes()
    journal.write_bytes(record + record[:-5])
    register(journal, room=8, dp_rank=0)
    assert dp_ranks(journal, rooms=[7, 8]) == {"7": 1, "8": 0}


def test_a_server_whose_journal_was_deleted_starts_empty(tmp_path):
    journal = tmp_path / "journal"
    register(journal, room=7, dp_rank=1)
    register(journal, room=8, dp_rank=0)
    journal.unlink()
    assert dp_ranks(journal, rooms=[7, 8]) == {}


# -- the limits of the harness


@pytest.mark.slow
def test_an_error_of_the_harness_is_no_violation(monkeypatch):
    monkeypatch.setattr(ServerNode, "stop", lambda server: 1 / 0)
    with pytest.raises(BadInput, match="error in the harness: R: ZeroDivisionError"):
        run_real("bootstrap-crash")


@pytest.mark.slow
def test_faults_that_miss_are_reported_and_do_not_delay_the_run():
    scenario = scenario_with("pp_abort")
    at_probe = {"event": "Queued", "node": "D0", "rid": "probe0"}
    scenario["timing"]["real_speed"] = 10
    scenario["fault"] = [
        # No request lasts that long, even on a busy machine.
        {"kind": "pp_abort", "target": "P0", "stage": 1, "after_s": 1000},
        {"kind": "slow_link", "target": "P0", "for_s": 1, "factor": 5},
        {"kind": "rank_crash", "target": "P0", "trigger": at_probe},
    ]
    outcome, _ = run_real(scenario)
    assert outcome.unfired == ["pp_abort-0", "slow_link-1", "rank_crash-2"]
    assert outcome.holds
    assert outcome.succeeded == outcome.requests


@pytest.mark.parametrize("ends", [{"peer": "R"}, {"target": "B0"}])
def test_a_link_that_real_processes_cannot_cut_is_refused(ends):
    scenario = scenario_with("partition")
    scenario["fault"][0] |= ends
    with pytest.raises(BadInput, match="with --real, partition cannot act on"):
        run_real(scenario)


# -- a machine that falls behind


@pytest.fixture
def starved_prefill(monkeypatch):
    """Prefill gets no CPU time from second 4 to 80, and the injector does not know it."""
    start = Launcher.start

    def start_and_starve(launcher, *arguments):
        start(launcher, *arguments)
        process = launcher.engine("P0").process
        launcher.after(4, process.signal, signal.SIGSTOP)
        launcher.after(80, process.signal, signal.SIGCONT)

    monkeypatch.setattr(Launcher, "start", start_and_starve)


@pytest.mark.slow
def test_a_missed_bound_on_a_starved_machine_is_inconclusive(starved_prefill, capsys):
    status = main(["run", "happy", "--real", "--json"])
    printed = capsys.readouterr()
    result = json.loads(printed.out)
    assert status == INCONCLUSIVE_STATUS
    assert result["verdict"] == "inconclusive"
    assert result["violations"] == []
    assert "L4" in [each["invariant"] for each in result["inconclusive"]]
    assert "repeat with --speed" in printed.err


@pytest.mark.slow
def test_a_safety_violation_counts_on_a_machine_that_has_fallen_behind(monkeypatch, capsys):
    monkeypatch.setattr(Lags, "any_before", lambda lags, t: True)
    assert main(["run", "sglang-24772", "--profile", "before-sglang-24772", "--real"]) == 1
    assert "S3" in capsys.readouterr().out


def test_a_lag_within_the_tolerance_does_not_count():
    lags = Lags(tolerance_s=2)
    lags.add("D0", due_t=1, late_s=1.5)
    assert not lags.any_before(100)


def test_an_injected_pause_does_not_count_as_a_lag():
    lags = Lags(tolerance_s=2)
    lags.resumed("P0", 20)
    lags.add("P0", due_t=5, late_s=15.5)
    assert not lags.any_before(100)


def test_a_lag_after_an_injected_pause_counts_from_when_it_began():
    lags = Lags(tolerance_s=2)
    lags.resumed("P0", 20)
    lags.add("P0", due_t=30, late_s=3)
    assert not lags.any_before(29)
    assert lags.any_before(31)


def lags_with_idle_phase():
    """Return the lags of a run at speed 1, whose idle phase begins at 10 s and has speed 50."""
    lags = Lags(tolerance_s=2)
    lags.begin_rest(10, speedup=50, tolerance_s=25)
    return lags


def lag_in_idle_phase():
    lags = lags_with_idle_phase()
    lags.add("launcher", due_t=500, late_s=100)
    return lags


def test_a_lag_in_the_idle_phase_counts():
    assert lag_in_idle_phase().any_before(600)


def test_a_lag_in_the_idle_phase_asks_for_no_lower_speed():
    assert lag_in_idle_phase().advice(speed=1, tolerance_s=2) == []


def test_a_lag_in_the_idle_phase_is_reported_in_wall_time():
    (advice,) = lag_in_idle_phase().advice_at_rest(speed=1)
    assert "launcher was blocked for 2.0 s of wall time" in advice


def test_a_lag_that_reaches_into_the_idle_phase_counts_only_up_to_it():
    lags = lags_with_idle_phase()
    lags.add("P0", due_t=6, late_s=4 + 100)
    (advice,) = lags.advice(speed=1, tolerance_s=2)
    assert "P0 fell 4.0 s behind" in advice


# -- the check for leaks


@pytest.mark.slow
def test_a_late_request_leaks_nothing_on_real_processes(tmp_path, capsys):
    last_arrival_s = 100
    quiet_s = 170
    arrivals = [
        {"at_s": at_s, "input_tokens": 512, "output_tokens": 2} for at_s in (1, last_arrival_s)
    ]
    scenario = {
        "format": 3,
        "title": "a late request",
        "workload": {"kind": "requests", "requests": arrivals},
        "timing": {"hostile_s": 2, "grace_s": 1, "probes": 0, "quiet_s": quiet_s},
    }
    path = tmp_path / "late.toml"
    path.write_text(write(scenario))
    main(["run", str(path), "--real", "--json"])
    result = json.loads(capsys.readouterr().out)
    assert result["violations"] == []
    assert result["requests"] == 2
    assert result["simulated_s"] >= last_arrival_s + quiet_s
