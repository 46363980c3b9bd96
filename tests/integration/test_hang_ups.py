"""A killed peer is detected by its closed connection. Heartbeats are an hour apart here.

A plane may not learn which connection a peer's first message came on, so each test starts with a
warm-up request.
"""

import pytest
from integration.endpoint_rank import ALL, LAYOUT, LIMIT_S, assert_served, published, start_rank
from support.endpoint_stage import PROTOCOL, REFERENCE
from support.waiting import until

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings

NUMBERS = {"heartbeat_interval_s": 3600, "heartbeat_retry_s": 0.2, "heartbeat_max_silent": 2}
"""Any two misses lose a peer, so a retry that wrongly counts as one is seen."""
QUICK = {"transport": "tcp", "numbers": NUMBERS}


@pytest.fixture
def server():
    with BootstrapServer(PROTOCOL, REFERENCE, port=0) as made:
        yield made


@pytest.fixture
def child(request, server):
    made = start_rank(request.param, server.address, **QUICK)
    yield made
    made.kill()


def cause_after_kill(child, transfer):
    child.kill()
    assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
    return transfer.failure.partition(":")[0]


@pytest.mark.parametrize("child", ["prefill"], indirect=True)
def test_decode_finds_a_killed_prefill(server, child):
    with DecodeEndpoint(Settings(LAYOUT, name="D", skip_checks=["prompt"], **QUICK)) as decode:
        assert_served(child, decode, server, 1)
        child.call("admit", 2)
        assert cause_after_kill(child, published(decode, server, 2)) == "prefill_lost"


@pytest.mark.parametrize("child", ["decode"], indirect=True)
def test_prefill_finds_a_killed_decode(server, child):
    with PrefillEndpoint(Settings(LAYOUT, bootstrap=server.address, **QUICK)) as prefill:
        prefill.admit(1).abort()
        child.call("admit", 1)
        child.call("publish", 1)
        assert child.call("end", 1)["free"]

        transfer = prefill.admit(2)
        child.call("admit", 2)
        child.call("publish", 2)
        assert transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        assert cause_after_kill(child, transfer) == "decode_lost"


def test_a_live_peer_that_closes_its_connection_is_not_lost(server):
    with (
        PrefillEndpoint(Settings(LAYOUT, bootstrap=server.address, **QUICK)) as prefill,
        DecodeEndpoint(Settings(LAYOUT, name="D", skip_checks=["prompt"], **QUICK)) as decode,
    ):
        plane = prefill.host.plane
        handle_hang_up = plane.on_hang_up
        hung_up_at_s = []

        def record_hang_up(address):
            handle_hang_up(address)
            hung_up_at_s.append(prefill.host.now)

        plane.on_hang_up = record_hang_up
        first = published(decode, server, 1)
        first.release()
        assert first.wait_pages_returned(LIMIT_S)
        sender = prefill.admit(2)
        receiver = published(decode, server, 2)
        assert sender.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput

        decode.do(decode.host.plane.retire, plane.endpoint)
        until(lambda: hung_up_at_s, "the hang-up")
        until(lambda: prefill.host.loop.has_reached(hung_up_at_s[0] + 1), "the retries")

        sender.send(list(ALL), last=True)
        assert receiver.wait(timeout_s=LIMIT_S) == KVPoll.Success, receiver.failure
        assert "peer_suspected" not in prefill.host.marks


def test_a_server_that_refuses_connections_has_a_limit_of_its_own(server):
    """With ``topology_attempts`` alone, decode would search for ten minutes."""
    numbers = {"topology_attempts": 6000, "topology_retry_s": 0.1, "topology_refused_attempts": 2}
    address = server.address
    server.close()
    with DecodeEndpoint(Settings(LAYOUT, name="D", numbers=numbers)) as decode:
        transfer = decode.admit(1, address)
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert transfer.failure.startswith("topology_refused")
