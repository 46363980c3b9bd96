"""The reference is not blamed for the set-up of a run: a fault's target, or a request's time."""

import pytest
from support import fault_cases
from support.generated_runs import run_sample
from support.markers import quick

from kvpoll import sim
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput

PREFILL = {"count": 2, "tp": 2, "pp": 2, "dp": 2}
DECODE = {"tp": 2, "pp": 2, "dp": 2}
TARGETS = [
    "*", "R", "B0",
    "P0", "P0/dp1", "P0/dp1/pp1", "P0/dp1/pp1/tp1",
    "D0", "D0/dp1", "D0/dp1/pp1", "D0/dp1/pp1/tp1",
]  # fmt: skip
WITHOUT_GROUPS = ("engine_call", "cache_eviction", "preemption")
"""These faults need replicas of one rank."""


def request_at(at_s, **keys):
    return {"at_s": at_s, "input_tokens": 2000, "output_tokens": 2, **keys}


def aimed_at(target, kind, **parameters):
    """Return a scenario in which requests on every replica are under way during the fault."""
    scenario = fault_cases.scenario_with(kind)
    scenario["profile"] = "reference"
    sizes = {"tp": 1, "pp": 1} if kind in WITHOUT_GROUPS else {}
    scenario["topology"]["prefill"] |= PREFILL | sizes
    scenario["topology"]["decode"] = DECODE | sizes
    # Engines take turns, and the room selects prefill's replica.
    scenario["workload"]["requests"] = [
        request_at(3 + number / 10, room=100 * (number + 1) + number // 2) for number in range(8)
    ]
    if kind == "room_reuse":  # It leaves a room alone that the scenario has chosen.
        for request in scenario["workload"]["requests"]:
            del request["room"]
    (fault,) = scenario["fault"]
    fault |= {"target": target, **parameters}
    if "peer" in fault and target.startswith("D"):
        fault["peer"] = "P0"
    return scenario


@pytest.mark.parametrize(
    "kind", quick(fault_cases.kinds_of("run"), "pp_abort", "false_suspicion", "stale_resume")
)
def test_the_reference_holds_on_every_target_that_a_fault_accepts(kind):
    results = {}
    for target in TARGETS:
        if kind in WITHOUT_GROUPS and "/pp" in target:
            continue
        try:
            results[target] = run_sample(aimed_at(target, kind))
        except BadInput as error:
            assert "as its target" in str(error)
    assert any(result.faults_fired[0] for result in results.values())
    assert {target: each.violations for target, each in results.items() if each.violations} == {}


@pytest.mark.parametrize(
    ("kind", "target", "parameters"),
    [
        ("pp_abort", "P0/dp1", {}),
        ("pp_abort", "P0/dp1/pp1", {"stage": 1}),
        ("dp_override", "P0/dp1", {}),
        ("prefill_rejection", "P1", {}),
        ("prefill_abort", "P0/dp0", {"after_s": 0.05}),
        ("decode_abort", "D0/dp1", {"after_s": 0.05}),
    ],
)
def test_a_fault_of_requests_fails_only_those_on_its_target(kind, target, parameters):
    events = []
    prepared = sim.run(aimed_at(target, kind, **parameters)).prepared
    prepared.run(0, collect=events)()
    on_target = {
        admitted.rid
        for admitted in fault_cases.of_type(trace.Admitted, events)
        if any(trace.covers(target, rank) for rank in (*admitted.prefill, *admitted.decode))
    }
    failed = {result.rid for result in fault_cases.of_type(trace.Resulted, events) if not result.ok}
    assert failed
    assert failed <= on_target


def with_requests_at(*times_s, **keys):
    return {
        "format": 3,
        "title": "does it still serve later?",
        "topology": {"prefill": PREFILL, "decode": DECODE},
        "workload": {"kind": "requests", "requests": [request_at(at_s) for at_s in times_s]},
        **keys,
    }


@pytest.mark.parametrize("adapter", [None, "sglang", "vllm"])
@pytest.mark.parametrize("times_s", [(1, 360), (1, 495.9), (1, 400, 800, 1200)])
def test_a_late_request_is_served_and_leaks_nothing(times_s, adapter):
    result = sim.run(with_requests_at(*times_s), adapter=adapter)
    assert result.holds
    assert result.outcome.succeeded == len(times_s) + 4


def test_a_leak_of_a_late_request_is_still_found():
    scenario = with_requests_at(1, 360, profile="reference+rooms-stay")
    rows = ["- Retired if timer_is_tombstone -> Absent: forget", "+ Retired ignored"]
    scenario["defect"] = {"rooms-stay": {"title": "a leak", "sender": {"DeadlineReached": rows}}}
    assert "R1" in sim.run(scenario).outcome.violations


def test_a_run_without_late_requests_is_no_longer():
    assert sim.run(with_requests_at(1, 40)).outcome.simulated_s == pytest.approx(496)


@pytest.mark.parametrize(
    ("timing", "values"),
    [({"quiet_s": 0}, {}), ({"quiet_s": 10}, {}), ({}, {"tombstone_timeout_s": 900})],
)
def test_the_check_for_leaks_waits_for_the_tombstones(timing, values):
    assert sim.run(with_requests_at(1, timing=timing), values=values).holds
