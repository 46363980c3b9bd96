"""The faults ``leg_repeat`` and ``link_lag``, and what the invariants say about their runs."""

import pytest
from support.fault_cases import of_type

from kvpoll import sim
from kvpoll.spec import trace
from kvpoll.spec.invariants.watch import judge
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.testing import UncheckedWarning

TWO_OF_EACH = {"prefill": {"count": 2}, "decode": {"count": 2}}


def run(*faults, topology=TWO_OF_EACH, requests=({"at_s": 3},), hostile_s=250):
    listed = [{"input_tokens": 512, "output_tokens": 2, "room": 7} | each for each in requests]
    scenario = {
        "format": 3,
        "topology": topology,
        "workload": {"kind": "requests", "requests": listed},
        "timing": {"hostile_s": hostile_s, "probes": 0},
        "fault": list(faults),
    }
    events = []
    return sim.run(scenario, events=events), events


def repeat(**parameters):
    return {"kind": "leg_repeat", "at_s": 2, **parameters}


def sent(events, message):
    return [each for each in of_type(trace.Sent, events) if each.message == message]


def broken_in(events):
    protocol = load()
    return set(judge(events, protocol.bounds_of(protocol.profile("reference"))).first)


@pytest.mark.parametrize(
    ("side", "shift", "engines"),
    [
        ("decode", 0, ["D0"]),
        ("decode", 1, ["D1"]),
        ("prefill", 1, ["P1"]),
        ("both", 1, ["P1", "D1"]),
    ],
)
def test_a_copy_has_the_same_room_and_attempt(side, shift, engines):
    _, events = run(repeat(side=side, shift=shift, delay_s=5))
    legs = [(each.t, each.to, each.incarnation.pair) for each in sent(events, "Request")]
    assert legs == [(3, "P0", (7, 0)), (3, "D0", (7, 0)), *((8, to, (7, 0)) for to in engines)]


@pytest.mark.parametrize("counts_attempts", [True, False])
@pytest.mark.parametrize("delay_s", [0, 0.01, 5, 60, 200])
@pytest.mark.parametrize("shift", [0, 1])
@pytest.mark.parametrize("side", ["prefill", "decode", "both"])
def test_a_safe_repeat_is_not_blamed(side, shift, delay_s, counts_attempts):
    topology = TWO_OF_EACH | {"counts_attempts": counts_attempts}
    result, events = run(repeat(side=side, shift=shift, delay_s=delay_s), topology=topology)
    assert result.outcome.unfired == []
    assert result.holds, result.violations
    assert len(of_type(trace.Resulted, events)) == 1


def test_with_prefill_first_the_delay_counts_from_decodes_leg():
    _, events = run(
        repeat(delay_s=1, shift=1), topology=TWO_OF_EACH | {"dispatch": "prefill_first"}
    )
    prefill, decode, copy = sent(events, "Request")
    assert prefill.t < decode.t == pytest.approx(copy.t - 1)


def test_an_engine_refuses_an_attempt_that_it_still_has():
    topology = {"prefill": {"tp": 2, "pp": 2}, "decode": {"tp": 2}}
    result, _ = run(repeat(side="both", delay_s=0.005), topology=topology)
    assert result.outcome.marks["repeat_refused"] == 2
    assert result.holds and result.outcome.succeeded == 1


def test_only_the_copy_is_cancelled():
    result, events = run(repeat(side="prefill", shift=1, abort_s=0.5))
    assert [(each.t, each.to) for each in sent(events, "Cancel")] == [(3.5, "P1")]
    assert result.outcome.succeeded == 1


def test_a_copy_that_is_due_after_the_faults_has_not_fired():
    with pytest.warns(UncheckedWarning, match="never fired"):
        result, events = run(repeat(delay_s=20), hostile_s=10)
    assert result.outcome.unfired == ["leg_repeat-0"]
    assert len(sent(events, "Request")) == 2


def test_a_client_has_no_leg_to_repeat():
    with pytest.raises(BadInput, match="unknown side 'client'"):
        run(repeat(side="client"))


def test_a_copy_that_commits_without_its_kv_is_blamed():
    _, events = run(repeat(side="both", delay_s=200))
    _, copy = of_type(trace.Committed, events)
    emptied = copy._replace(contents={"P0": (None,)})
    assert broken_in(events) == set()
    assert broken_in([emptied if each is copy else each for each in events]) == {"S5"}


def test_a_repeat_excuses_a_reopened_room_only_after_its_tombstone():
    _, events = run(repeat(delay_s=60))
    steps = [each for each in of_type(trace.Stepped, events) if each.fact == "RequestOpened"]
    too_early = steps[-1]._replace(poll_before="Retired")
    assert "S4" not in broken_in(events)
    assert "S4" in broken_in([too_early if each is steps[-1] else each for each in events])
    assert "S4" in broken_in([each for each in events if not isinstance(each, trace.GivenUp)])


def test_a_repeat_excuses_neither_a_missing_commit_nor_an_invented_cause():
    _, events = run(repeat(shift=1, delay_s=0.01))
    (answer,) = of_type(trace.Resulted, events)
    invented = answer._replace(ok=False, cause="transfer_timeout")
    assert answer.ok and broken_in(events) == set()
    assert "S9" in broken_in([each for each in events if not isinstance(each, trace.Committed)])
    assert "S9" in broken_in([invented if each is answer else each for each in events])


def test_only_the_named_link_lags_and_only_in_one_direction():
    lag = {"kind": "link_lag", "target": "D0/tp1", "peer": "P0/pp1", "at_s": 2, "delay_s": 0.5}
    result, events = run(lag, topology={"prefill": {"pp": 2}, "decode": {"tp": 2}})
    sent_t = {each.serial: each.t for each in of_type(trace.Sent, events)}
    late = [each for each in of_type(trace.Delivered, events) if each.t - sent_t[each.serial] > 0.1]
    assert {(each.sender, each.node) for each in late} == {("D0/tp1", "P0/pp1")}
    assert result.holds and result.outcome.succeeded == 1


def test_pages_keep_the_tag_of_another_prompt_in_a_run_with_mechanisms():
    (wrong,) = [
        each for each in sim.run("room-without-digest").violations if each.invariant == "S5"
    ]
    assert "found page 0 of another request" in wrong.text


def test_a_late_leg_that_meets_a_drain_fails_with_a_true_cause():
    result, events = run(
        {"kind": "router_lag", "at_s": 2, "prefill_s": 0.5},
        {"kind": "drain", "target": "P0", "at_s": 3.2, "for_s": 1},
        topology={"dispatch": "prefill_first", "prefill": {"tokens_per_s": 500}},
        requests=({"at_s": 3}, {"at_s": 3.1, "room": 8}),
    )
    assert [each.cause for each in of_type(trace.Resulted, events)] == ["endpoint_draining", None]
    assert result.holds, result.violations


def test_a_request_whose_kv_went_to_a_cancelled_copy_fails_with_a_true_cause():
    lag = {"kind": "link_lag", "at_s": 2, "for_s": 2}
    result, events = run(
        repeat(shift=1, delay_s=0.01, abort_s=0.3),
        lag | {"target": "D0", "peer": "P0", "delay_s": 0.7},
        lag | {"target": "P0", "peer": "D1", "delay_s": 0.4},
        topology={"counts_attempts": False, "decode": {"count": 2}},
    )
    assert [each.cause for each in of_type(trace.Resulted, events)] == ["never_opened"]
    assert "S9" not in result.outcome.violations


@pytest.mark.parametrize(
    ("cause", "is_refusal"),
    [("never_opened", True), ("epoch_conflict: D0 and D1 differ", True), ("decode_lost", False)],
)
def test_two_ranks_of_a_replica_may_be_refused_with_different_causes(cause, is_refusal):
    _, events = run(
        {"kind": "router_lag", "at_s": 3.005, "prefill_s": 1},
        {"kind": "router_lag", "at_s": 2, "prefill_s": 1},
        topology={"counts_attempts": False, "decode": {"count": 2, "tp": 2}},
        requests=({"at_s": 3}, {"at_s": 3.01}),
    )
    steps = [each for each in of_type(trace.Stepped, events) if each.node.startswith("D1")]
    first, second = [each for each in steps if each.poll_before != each.poll_after == "Failed"]
    answer = next(each for each in of_type(trace.Resulted, events) if each.rid == "r1")
    assert first.cause == second.cause == answer.cause == "room_in_use"
    changed = [each._replace(cause=cause) if each in (second, answer) else each for each in events]
    assert ("S9" not in broken_in(changed)) == is_refusal


def test_a_downtime_that_a_late_leg_has_missed_is_not_its_first_cause():
    result, events = run(
        {"kind": "router_lag", "at_s": 2, "prefill_s": 2.5},
        {"kind": "quick_restart", "target": "D0", "at_s": 2.9, "for_s": 0.2},
        topology={"dispatch": "prefill_first", "decode": {"count": 2}},
        requests=({"at_s": 3}, {"at_s": 3.01}),
    )
    assert [each.cause for each in of_type(trace.Resulted, events)] == [None, "room_in_use"]
    assert "S9" not in result.outcome.violations


def test_the_pages_of_a_copy_are_not_taken_for_those_of_the_rooms_next_request():
    result, events = run(
        repeat(shift=1, delay_s=0.002),
        {"kind": "router_lag", "at_s": 3.005, "prefill_s": 0.7},
        topology=TWO_OF_EACH | {"counts_attempts": False, "jitter": 0},
        requests=({"at_s": 3}, {"at_s": 3.012}),
    )
    announced = [each for each in of_type(trace.Stepped, events) if each.poll_after == "Announced"]
    assert ("P0", (7, 1)) in {(each.node, each.incarnation.pair) for each in announced}
    assert "S6" not in result.outcome.violations


def test_a_late_copy_gets_its_own_time_to_end():
    result, events = run(
        repeat(side="prefill", at_s=3.01, delay_s=127),
        topology={"counts_attempts": False, "prefill": {"tokens_per_s": 1000}},
        requests=({"at_s": 3}, {"at_s": 3.02}),
    )
    steps = of_type(trace.Stepped, events)
    assert any(each.t > 244 and each.poll_after == "Failed" for each in steps)
    assert "L1" not in result.outcome.violations
