"""A fault that never fires is listed as untested, and fails a test that requires it."""

import pytest

from kvpoll import sim
from kvpoll.testing import UncheckedWarning, assert_holds


def run(**fault):
    request = {"at_s": 6, "input_tokens": 512, "output_tokens": 2}
    workload = {"kind": "requests", "requests": [request]}
    return sim.run({"format": 3, "workload": workload, "fault": [fault]})


def test_a_fault_that_meets_no_request_is_reported():
    with pytest.warns(UncheckedWarning):
        result = run(kind="write_fail", target="P0", share=1, for_s=1)
    assert len(result.untested) == 1
    with pytest.raises(AssertionError):
        assert_holds(result, require_checked=True)


def test_a_late_leg_is_served():
    result = run(kind="router_lag", decode_s=1)
    assert_holds(result, require_checked=True)
    assert max(result.outcome.ttft_s) > 1
