"""The invariants notice each way in which a failover, or a retry in its place, can go wrong."""

import random
from contextlib import nullcontext

import pytest
from support import waivers
from support.generated_runs import run_drawn
from support.histories import DEPLOYMENTS, Deployment, histories
from support.history_scenarios import ROOM, known_limits, scenario_of
from support.waivers import beyond_history_limits, pinned_waits

from kvpoll import sim
from kvpoll.sim.hooks import PrefillHooks
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.spec import trace

REMOVED_ROWS = {
    "the next request gets the rejected prompt's KV": (
        "prefill drain decode2 prefill2",
        Deployment("neither", "plain"),
        {"NewUsePublished": ["- Waiting if contests_failover: RequireDigest, Defer, Contest"]},
        "S5",
    ),
    "a higher number does not end the wait": (
        "prefill drain pause prefill2 decode2",
        Deployment("numbers", "plain"),
        {"NumberSeen": ["- Numbered: EndEarlierFailover", "+ Numbered ignored"]},
        "L11",
    ),
    "a new request does not end the wait": (
        "prefill drain pause prefill2 decode2",
        Deployment("digest", "plain"),
        {"RequestInterrupted": ["- Waiting: EndFailover", "+ Waiting ignored"]},
        "L11",
    ),
    "the draining replica keeps the DP entry": (
        "prefill drain failover",
        Deployment("digest", "same-dp"),
        {"RejectionHeld": ["- Waiting: ListForFailover", "+ Waiting ignored"]},
        "L8",
    ),
    "a retry gets the DP entry that was meant for a failover": (
        "prefill drain timeout decode2 prefill2",
        Deployment("digest", "other-dp"),
        {"RejectionPaired": ["- Paired: ListForLateLeg", "+ Paired ignored"]},
        "L11",
    ),
    "a late leg waits for a request": (
        "prefill drain timeout failover",
        Deployment("digest", "plain"),
        {
            "NewUsePublished": [
                "- Paired if follows_rejection, not rank_drains -> Doubted: Defer, AwaitRetry"
            ]
        },
        "L2",
    ),
}


def broken(result):
    return {each.invariant for each in result.violations}


@pytest.mark.parametrize("title", REMOVED_ROWS)
def test_an_invariant_fails_without_each_decision(title):
    history, deployment, rows, invariant = REMOVED_ROWS[title]
    scenario = scenario_of(history.split(), deployment)
    scenario["defect"] = {"removed": {"title": title, "attempt": rows}}
    assert not broken(sim.run(scenario))
    assert invariant in broken(sim.run(scenario, profile="reference+removed"))


@pytest.mark.parametrize("routing", ["plain", "prefill-first"])
def test_a_prefill_that_does_not_wait_fails_a_healthy_request(routing):
    scenario = scenario_of(("prefill", "drain", "failover"), Deployment("numbers", routing))
    assert "L8" in broken(sim.run(scenario, values={"failover_wait_s": 0}))


@pytest.mark.parametrize("deployment", DEPLOYMENTS, ids="/".join)
def test_the_reference_holds_in_a_sample_of_histories(deployment):
    possible = list(filter(deployment.allows, histories()))
    for history in random.Random("/".join(deployment)).sample(possible, 6):
        events = []
        run_drawn(scenario_of(history, deployment), events=events)
        assert beyond_history_limits(history, deployment, events) == [], history


def test_a_longer_wait_or_a_leak_is_not_waived_with_the_known_wait():
    case = (("prefill", "prefill2", "decode2"), Deployment("numbers", "prefill-first"))

    class Leaks(PrefillHooks):
        def free(self, pair, pages):
            if pair[0] != ROOM:
                super().free(pair, pages)

    def beyond(**plan):
        events = []
        result = run_drawn(scenario_of(*case), events=events, **plan)
        assert broken(result) == known_limits(*case) == {"L12", "R1"}
        return beyond_history_limits(*case, events)

    assert beyond() == []
    assert beyond(changes=["bootstrap_timeout_s=140"]) == ["Released on P0 came only at 143 s"]
    [leak] = beyond(hooks=[Leaks])
    assert "left on an idle node" in leak


def test_a_wait_is_waived_only_in_the_histories_that_are_known_to_have_one(monkeypatch):
    case = min(pinned_waits())
    events = []
    run_drawn(scenario_of(*case), events=events)
    assert beyond_history_limits(*case, events) == []
    monkeypatch.setattr(waivers, "pinned_waits", set)
    assert beyond_history_limits(*case, events)


@pytest.mark.parametrize("history", ["prefill", "prefill prefill2 decode2"])
@pytest.mark.parametrize("adapter", [None, "vllm"])
def test_pages_whose_decode_leg_is_lost_are_freed_by_the_bootstrap_timeout(history, adapter):
    scenario = scenario_of(history.split(), Deployment("numbers", "prefill-first"))
    events = []
    # Without an adapter prefill refuses the retry, so the router never sends its late decode leg.
    is_retry_refused = adapter is None and "prefill2" in history
    unsent = pytest.warns(UncheckedWarning, match="never fired: router_lag on R at 3.349")
    with unsent if is_retry_refused else nullcontext():
        values = {"bootstrap_timeout_s": 150}
        result = sim.run(scenario, adapter=adapter, events=events, values=values)
    computed, released = [
        event
        for event in events
        if isinstance(event, trace.Computed | trace.Released) and event.incarnation.room == ROOM
    ]
    assert released.pages == computed.pages
    assert released.t - computed.t == pytest.approx(150)
    assert broken(result) == {"L12", "R1"}


@pytest.mark.parametrize(
    ("identity", "invariants"), [("numbers", set()), ("digest", set()), ("neither", {"S5"})]
)
def test_only_a_number_or_a_digest_distinguishes_a_late_prefill_leg_from_a_retry(
    identity, invariants
):
    deployment = Deployment(identity, "plain")
    retry = scenario_of(("drain", "timeout", "prefill2", "decode2"), deployment)
    # The rejection answers the first client before it would give up.
    retry["fault"] = [fault for fault in retry["fault"] if fault["kind"] != "client_abort"]
    assert sim.run(retry).outcome.causes == {"endpoint_draining": 1}

    history = ("drain", "timeout", "prefill", "prefill2", "decode2")
    late = sim.run(scenario_of(history, deployment))
    assert broken(late) == invariants
    assert known_limits(history, deployment) == invariants


@pytest.mark.parametrize("identity", ["numbers", "digest"])
@pytest.mark.parametrize("silent_rank", ["D1/tp0", "D1/tp1"])
def test_a_tp_group_takes_over_from_one_with_an_unreachable_rank(silent_rank, identity):
    scenario = scenario_of(("prefill", "drain", "failover"), Deployment(identity, "plain"))
    scenario["topology"]["decode"]["tp"] = 2
    scenario["fault"].append({"kind": "partition", "target": silent_rank, "peer": "P0", "at_s": 3})
    result = sim.run(scenario)
    assert not broken(result)
    assert not result.outcome.causes


def test_a_failover_into_a_room_that_another_attempt_has_taken_is_no_needless_failure():
    history = ("prefill2", "drain", "failover", "pause", "decode2")
    scenario = scenario_of(history, Deployment("numbers", "plain"))
    # The rejection answers the first client before it would give up.
    scenario["fault"] = [fault for fault in scenario["fault"] if fault["kind"] != "client_abort"]
    result = sim.run(scenario)
    assert result.outcome.causes == {"room_in_use": 1}
    assert not broken(result)
