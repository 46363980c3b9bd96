"""A defect that makes the ranks recurse gives a verdict or bad input, never an internal error."""

import pytest
from support.endpoint_stage import Stage
from support.waiting import until

from kvpoll import sim
from kvpoll.runtime.api import rank_endpoint
from kvpoll.sim.simulator import defect_errors
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

ONE_ABORT = {
    "format": 3,
    "workload": {
        "kind": "requests",
        "requests": [{"at_s": 1, "input_tokens": 4000, "output_tokens": 2}],
    },
    "timing": {"hostile_s": 5, "probes": 0},
    "fault": [{"kind": "abort_storm", "share": 1, "after_s": 0.1, "at_s": 0, "for_s": 5}],
}


def defect_file(folder, role, fact, row):
    path = folder / "mine.toml"
    path.write_text(f'title = "mine"\n[{role}]\n{fact} = ["+ {row}"]\n')
    return [str(path)]


@pytest.mark.parametrize("role", ["sender", "receiver"])
def test_an_illegal_abort_breaks_containment_in_a_run(tmp_path, role):
    states = ", ".join(load().roles[role].states)
    defects = defect_file(tmp_path, role, "AbortRequested", f"{states} illegal")
    result = sim.run(ONE_ABORT, defects=defects)
    assert "S10" in [violation.invariant for violation in result.violations]


@pytest.mark.parametrize("role", ["sender", "receiver"])
def test_an_illegal_abort_breaks_containment_in_a_search(tmp_path, role):
    defects = defect_file(tmp_path, role, "AbortRequested", "Bootstrapping illegal")
    result = sim.explore("one-room-small", defects=defects, only=["S10"], first=True)
    assert [each.violation.invariant for each in result.counterexamples] == ["S10"]


def test_a_row_that_deletes_a_room_in_use_gives_a_verdict(tmp_path):
    defects = defect_file(tmp_path, "receiver", "MetadataSent", "WaitingForInput -> Absent")
    assert not sim.run(ONE_ABORT, defects=defects).holds


def test_an_illegal_abort_leaves_an_endpoint_serving(tmp_path, monkeypatch):
    files = defect_file(tmp_path, "receiver", "AbortRequested", "WaitingForInput illegal")
    monkeypatch.setattr(rank_endpoint, "load", lambda: load().with_files(files))
    with Stage(profile="reference+mine", monitored=True) as stage:
        _, target = stage.ready(room=77)
        target.abort()
        until(lambda: stage.decode.violations)
        stage.served(pages=(2, 3))
        assert [each.invariant for each in stage.decode.violations] == ["S10"]
        assert target.failure is None


def test_a_message_that_is_deferred_and_resumed_without_end_is_bad_input(tmp_path, monkeypatch):
    monkeypatch.setattr(defect_errors, "CALLS_AT_ONCE_MAX", 1000)
    states = ", ".join(load().roles["attempt"].states)
    defects = defect_file(tmp_path, "attempt", "NewUsePublished", f"{states}: Defer, Resume")
    scenario = ONE_ABORT | {"topology": {"counts_attempts": False}, "fault": []}
    with pytest.raises(BadInput, match=r"mine\.toml:2: with these rows, a fact causes itself"):
        sim.run(scenario, defects=defects)


def test_the_count_of_calls_leaves_a_run_with_harmless_rows_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(defect_errors, "CALLS_AT_ONCE_MAX", 20)
    defects = defect_file(
        tmp_path, "sender", "pairs", "Success with Exposed -> Released: ReleasePages"
    )
    result = sim.run("happy", defects=defects)
    assert result.holds
    assert result.outcome.events > 100


def test_rows_that_lead_a_scheduler_to_an_illegal_fact_are_bad_input(tmp_path):
    row = "Transferring -> Success: uncount_write, NotifyDecode(Success)"
    defects = defect_file(tmp_path, "sender", "WriteCompleted", row)
    with pytest.raises(BadInput, match=r"mine\.toml:2: .* TransferAgreed is illegal"):
        sim.explore("chunks", defects=defects)


def test_a_recursion_without_rows_of_a_user_stays_an_internal_error():
    profile = load().profile("sglang-0.5.23")
    with pytest.raises(RecursionError), defect_errors.blaming_rows(profile):
        raise RecursionError
