"""A decode is killed while a request waits for its memory, and no router tells prefill."""

import pytest

from kvpoll import sim
from kvpoll.statemachine.prefill.waiters import LostWaiters

PATIENT_ROUTER = """
title = "the router goes on waiting after a leg has failed"

[router]
LegFailed = [
  "- Waiting -> Answered because detail: AnswerClient(failed), CancelLeg(other_leg)",
  "+ Waiting ignored",
]
"""


def waiting(adapter, *faults, killed_s=4):
    return {
        "title": "the second request waits for the first one's pages",
        "topology": {"adapter": adapter, "decode": {"kv_pages": 12}},
        "workload": {
            "kind": "requests",
            "requests": [
                {"at_s": 1.0, "input_tokens": 4000, "output_tokens": 2000},
                {"at_s": 1.5, "input_tokens": 4000, "output_tokens": 16},
            ],
        },
        "timing": {"hostile_s": 130},
        "fault": [{"kind": "rank_crash", "target": "D0", "at_s": killed_s, "for_s": 120}, *faults],
    }


LATE_LEG = {"kind": "leg_delay", "target": "P0", "at_s": 1.4, "delay_s": 8}
# Each with the step without which prefill waits for its timeout.
CASES = {
    "both legs at once": (waiting("sglang"), "lose"),
    "prefill first": (waiting("vllm"), "lose"),
    "prefill reads the request after the kill": (waiting("sglang", LATE_LEG), "opened"),
}


@pytest.fixture
def broken(tmp_path):
    defect = tmp_path / "patient-router.toml"
    defect.write_text(PATIENT_ROUTER)
    return lambda scenario: [
        each.invariant for each in sim.run(scenario, defects=[defect]).violations
    ]


@pytest.mark.parametrize("case", CASES)
def test_prefill_fails_the_request_in_time_and_stalls_without_the_rule(case, broken, monkeypatch):
    scenario, step = CASES[case]
    # This router never answers its client, which breaks L1.
    assert "L9" not in broken(scenario)
    monkeypatch.setattr(LostWaiters, step, lambda *arguments: None)
    assert "L9" in broken(scenario)
