"""The simulated router causes no failure that a real one would not."""

import pytest

from kvpoll import sim
from kvpoll.testing import PartialDefectWarning


def scenario(fault, times, output_tokens=2, **topology):
    requests = [{"at_s": t, "input_tokens": 4000, "output_tokens": output_tokens} for t in times]
    workload = {"kind": "requests", "requests": requests}
    return {"format": 3, "topology": topology, "workload": workload, "fault": [fault]}


@pytest.mark.parametrize(
    "fault",
    [
        {"kind": "quick_restart", "target": "P0", "at_s": 6.003, "for_s": 4},
        {"kind": "rank_crash", "target": "P0", "at_s": 5, "for_s": 4},
        {"kind": "prefill_rejection", "share": 1, "after_s": 0.01},
        {"kind": "prefill_abort", "share": 1, "after_s": 0.01},
    ],
    ids=lambda fault: fault["kind"],
)
def test_no_router_waits_for_a_leg_that_it_never_sent(fault):
    with pytest.warns(PartialDefectWarning, match="can hide"):
        result = sim.run(
            scenario(fault, [6]), adapter="vllm", defects=["router-waits-for-both-legs"]
        )
    assert result.violations == ()
    assert sum(result.outcome.causes.values()) == 1


@pytest.mark.parametrize("output_tokens", [2, 300], ids=["has exited", "still drains"])
@pytest.mark.parametrize(("side", "engine"), [("prefill", "P0"), ("decode", "D0")])
def test_requests_avoid_an_engine_that_is_scaled_down(side, engine, output_tokens):
    def failures(**topology):
        drain = {"kind": "drain", "target": engine, "at_s": 2, "for_s": 10}
        result = sim.run(scenario(drain, [1, 3, 4, 5, 6], output_tokens, **topology))
        assert result.holds
        return sum(result.outcome.causes.values())

    two_engines = {side: {"count": 2}}
    assert failures(**two_engines) == 0
    assert failures(**two_engines, avoids_draining=False) == 2
    assert failures() == 4
