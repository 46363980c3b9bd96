"""A decode is killed while a request waits for its memory, behind a router that cancels nothing."""

import pytest

from kvpoll import sim
from kvpoll.statemachine.prefill.sender import Sender

PATIENT_ROUTER = """
title = "the router goes on waiting after a leg has failed"

[router]
LegFailed = [
  "- Waiting -> Answered because detail: AnswerClient(failed), CancelLeg(other_leg)",
  "+ Waiting ignored",
]
"""

SCENARIO = {
    "title": "the second request waits for the first one's pages",
    "topology": {"adapter": "sglang", "decode": {"kv_pages": 12}},
    "workload": {
        "kind": "requests",
        "requests": [
            {"at_s": 1.0, "input_tokens": 4000, "output_tokens": 2000},
            {"at_s": 1.5, "input_tokens": 4000, "output_tokens": 16},
        ],
    },
    "timing": {"hostile_s": 110},
    "fault": [{"kind": "rank_crash", "target": "D0", "at_s": 4, "for_s": 100}],
}


@pytest.fixture
def broken(tmp_path):
    defect = tmp_path / "patient-router.toml"
    defect.write_text(PATIENT_ROUTER)
    return lambda: [each.invariant for each in sim.run(SCENARIO, defects=[defect]).violations]


def test_prefill_fails_the_request_in_time(broken):
    # This router never answers its client, which breaks L1.
    assert "L9" not in broken()


def test_control_a_prefill_that_waits_for_its_timeout_stalls(broken, monkeypatch):
    monkeypatch.setattr(Sender, "_lose_waiter", lambda *arguments: None)
    assert "L9" in broken()
