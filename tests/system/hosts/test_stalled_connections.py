"""Prefill gives up on a NIXL decode whose data path drops packets, and must survive its repair."""

import subprocess
import time

import pytest
from support.fleet import Fleet
from support.host_engine import LAYOUT
from support.host_soak import until
from support.markers import in_ci

pytestmark = pytest.mark.engines

LARGE_PACKETS = "meta length > 300"
PATIENT = {"heartbeat_max_silent": 300, "heartbeat_max_failure": 300, "drain_timeout_s": 20}
"""Neither a lost heartbeat nor a fence ends the connections."""
RETRANSMISSION_S = 6
PAGES = 42
FAMILY = "UCX_TCP_AF_PRIO"
ENDED_WITHIN_S = 10
"""Left to UCX, the connections end about 15 s after their requests have failed."""


def fail_writes_to(fleet, prefill, sick):
    """Have prefill give up on writes that fill its sockets."""
    fleet.serve(prefill, sick)
    fleet.cut_data_path(sick, LARGE_PACKETS)
    stuck = fleet.admit(prefill, sick, LAYOUT.rows, PAGES)
    assert fleet.finish(sick, stuck) == {"transfer_error": LAYOUT.rows}


def data_connections(prefill, decode):
    """Return the local addresses of prefill's open connections to a decode's library."""
    number = decode.address.rpartition(".")[2]
    host = f"[fd00::{number}]" if decode.environment[FAMILY] == "inet6" else decode.address
    wanted = f"dst {host} and dport gt 8000 and sport gt 8000"
    command = [*prefill.enter, "ss", "-tnH", "state", "established", wanted]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return {line.split()[2] for line in lines}


def test_prefill_survives_a_socket_that_drains_just_when_decode_closes_it():
    """While prefill is paused, both events pile up, so UCX gets them in one poll."""
    with Fleet("nixl", numbers=PATIENT, LIMIT_S=1.0, LOST_AFTER_S=2.0) as fleet:
        prefill = fleet.add("prefill")
        sick = fleet.add("decode", prefill)
        fail_writes_to(fleet, prefill, sick)
        time.sleep(2.5)  # The library's parts outlast their requests.

        prefill.pause()
        fleet.repair(sick)
        time.sleep(RETRANSMISSION_S)
        sick.call("close")
        prefill.resume()

        fleet.serve(prefill, fleet.add("decode", prefill))


@pytest.mark.parametrize("family", ["inet", "inet6"])
def test_only_the_connections_to_the_sick_decode_are_ended(family):
    with Fleet("nixl", numbers=PATIENT, LIMIT_S=1.0, LOST_AFTER_S=2.0) as fleet:
        prefill = fleet.add("prefill", variables={FAMILY: family})
        same_ports = {FAMILY: family, "UCX_TCP_PORT_RANGE": "9000-9009"}
        healthy = fleet.add("decode", prefill, same_ports)
        sick = fleet.add("decode", prefill, same_ports)
        fleet.serve(prefill, healthy)
        before = data_connections(prefill, healthy)
        assert before

        fail_writes_to(fleet, prefill, sick)

        until(
            lambda: not data_connections(prefill, sick),
            "the end of the stalled connections",
            limit_s=ENDED_WITHIN_S,
        )
        assert data_connections(prefill, healthy) == before


@pytest.mark.parametrize("fence", in_ci([None, False], None), ids=["fence", "no fence"])
def test_a_connection_that_stays_stuck_delays_only_its_own_request(fence):
    """New connections work, as after a cut that has left the old one in TCP's long pauses."""
    options = {} if fence is None else {"fence": fence}
    with Fleet("nixl", options=options, LIMIT_S=1.0) as fleet:
        prefill = fleet.add("prefill", variables={FAMILY: "inet"})
        decode = fleet.add("decode", prefill, {FAMILY: "inet"})
        fleet.serve(prefill, decode)
        ports = ", ".join(each.rpartition(":")[2] for each in data_connections(prefill, decode))
        decode.drop(f"tcp sport {{ {ports} }} {LARGE_PACKETS}")

        # Prefill gets this request only when it has its pages back, as if its cache were full.
        waiting = {next(fleet.rooms): PAGES}
        decode.call("admit", waiting)
        assert fleet.finish(decode, fleet.admit(prefill, decode, 1, PAGES)) == {"transfer_error": 1}
        prefill.call("set_limits", {"LIMIT_S": 30.0})
        until(lambda: not prefill.call("account")["held"], "prefill's pages", limit_s=30)
        if fence is None:
            until(lambda: decode.call("account")["held"] == PAGES, "decode's pages", limit_s=30)

        prefill.call("admit", waiting)
        assert fleet.finish(decode, list(waiting)) == {"ok": 1}
        fleet.serve(prefill, decode, 3, PAGES)
        assert decode.has_dropped()
