"""Decode reads from a healthy prefill while another one is paused, unreachable or dying."""

import time

import pytest
from support import libfabric
from support.fleet import Fleet
from support.host_soak import settled, until

pytestmark = [pytest.mark.engines, pytest.mark.long]


@pytest.fixture(params=["mooncake", *libfabric.IF_INSTALLED])
def fleet(request):
    """UCX does not read over TCP. Its reads are tested on the mock GPU."""
    with Fleet(request.param, options={"reads": True}) as fleet:
        yield fleet


@pytest.fixture
def ranks(fleet):
    healthy = fleet.add("prefill")
    sick = fleet.add("prefill")
    decode = fleet.add("decode", healthy)
    fleet.serve(healthy, decode)
    return healthy, sick, decode


def test_a_prefill_that_was_paused_is_read_again(fleet, ranks):
    healthy, sick, decode = ranks
    fleet.serve(sick, decode)
    sick.pause()
    until(lambda: len(decode.call("health")["paths"]) == 1, "the loss of the paused prefill")
    sick.resume()
    until(lambda: fleet.finish(decode, fleet.admit(sick, decode))["ok"], "its return")
    fleet.serve(healthy, decode)
    assert decode.call("ways") == {"reads"}
    settled(*ranks)


@pytest.mark.parametrize("contact", ["first", "later"])
def test_a_prefill_whose_library_is_silent_delays_no_other(fleet, ranks, contact):
    healthy, sick, decode = ranks
    if contact == "later":
        fleet.serve(sick, decode)
        time.sleep(1)  # An idle connection is tested before its next use.
    fleet.cut_library(sick)
    stuck = fleet.admit(sick, decode)
    until(sick.has_dropped, "decode's attempt")
    fleet.serve(healthy, decode, 20, 30)
    assert not fleet.outcomes(decode, stuck)
    assert decode.call("ways") == {"reads"}
    assert decode.call("health")["ok"]
    fleet.repair(sick)
    assert fleet.finish(decode, stuck) == {"ok": 1}
    settled(*ranks)


def test_a_prefill_that_dies_under_a_read_fails_no_request_of_another(fleet, ranks):
    healthy, sick, decode = ranks
    fleet.serve(sick, decode)
    decode.limit(50)
    [lost] = fleet.admit(sick, decode, pages=1200)
    [other] = fleet.admit(healthy, decode, pages=600)
    # Packed pages show only when the whole read has ended.
    until(lambda: decode.call("prefills_being_read") == 2, "both reads")
    sick.kill()
    assert fleet.finish(decode, [other]) == {"ok": 1}
    assert fleet.finish(decode, [lost]) == {"prefill_lost": 1}
    fleet.serve(healthy, decode, 5, 30)
    assert decode.call("ways") == {"reads"}
    settled(healthy, decode)
