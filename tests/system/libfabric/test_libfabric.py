"""The conformance suite on NIXL's backend LIBFABRIC, and the limits that only that backend has."""

import threading
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from support import libfabric
from support.fleet import Fleet
from support.host_soak import settled, until

from kvpoll.harness.cluster.child import PRELOAD
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.nixl.libfabric import FabricAgent
from kvpoll.testing import TransportConformance

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not libfabric.FOLDER, reason="make test-libfabric installs the libraries"),
]

LAYOUT = Layout((0,), pages=4, page_tokens=16, heads=2, head_dim=64, rows=4, weights="test")
MORE_THAN_NIXLS_LIMIT = 300
NUMBERS = {
    "heartbeat_interval_s": 0.2,
    "heartbeat_max_silent": 100,
    "drain_timeout_s": 0.3,
    "tombstone_timeout_s": 4,
    "decode_tombstone_timeout_s": 2,
}


@pytest.fixture(autouse=True, scope="module")
def preloaded_torch():
    PRELOAD.append("torch")  # NIXL imports it, which would take seconds in every process.


class TestConformance(TransportConformance):
    big_bytes = 64 << 20
    quiet_s = 0.6
    limit_s = 45.0  # A connection test to a dead peer takes 30 s.

    def make(self, node, epoch, wake, on_death):
        libfabric.load()
        return make("nixl", node, epoch, wake, on_death, **libfabric.OPTIONS)


@pytest.mark.parametrize("release", ["oldest", "newest"])
def test_a_call_that_waits_for_a_dead_prefill_ends(monkeypatch, release):
    """The backend would repeat its attempt to connect forever, on a whole core."""
    monkeypatch.setenv("MOCK_NIXL", release)
    with Fleet("libfabric") as fleet:
        healthy = fleet.add("prefill")
        dying = fleet.add("prefill")
        decode = fleet.add("decode", healthy)
        fleet.serve(healthy, decode)
        threads = decode.call("usage")["threads"]
        fleet.cut_library(dying)
        rooms = fleet.admit(dying, decode)
        until(dying.has_dropped, "the first contact")
        dying.kill()
        assert fleet.finish(decode, rooms) == {"prefill_lost": 1}
        until(lambda: decode.call("generation"), "the replacement of decode's agents")
        fleet.serve(healthy, decode)
        until(lambda: decode.call("usage")["threads"] <= threads, "the end of the blocked thread")
        assert decode.call("ways") == {"reads"}
        settled(healthy, decode)


def test_healthy_prefills_share_one_reading_agent():
    with Fleet("libfabric") as fleet:
        prefills = [fleet.add("prefill") for _ in range(3)]
        decode = fleet.add("decode", prefills[0])
        fleet.serve(prefills[0], decode)
        ports = decode.call("ports")
        for prefill in prefills * 2:
            fleet.serve(prefill, decode)
        assert decode.call("ports") == ports


def settings(options=None, **more):
    options = libfabric.OPTIONS | {"tcp_fallback": False} | (options or {})
    return Settings(
        LAYOUT, transport="nixl", options=options, numbers=NUMBERS, skip_checks=["prompt"], **more
    )


def descriptors_and_threads():
    return sum(len(list(Path("/proc/self", kind).iterdir())) for kind in ("fd", "task"))


@contextmanager
def new_prefill():
    with (
        BootstrapServer(port=0) as server,
        PrefillEndpoint(settings(bootstrap=server.address)) as prefill,
    ):
        prefill.wait_registered(30)
        yield prefill


def hand_over(prefill, decode, room):
    with prefill.admit(room) as source, decode.admit(room, prefill.settings.bootstrap) as target:
        target.wait(KVPoll.WaitingForInput, timeout_s=30)
        target.publish([2])
        source.wait(KVPoll.WaitingForInput, timeout_s=30)
        prefill.pool.get(0, "k", 1)[:] = room % 256
        source.send([1], last=True, first_token=1)
        assert target.wait(timeout_s=30) == KVPoll.Success, target.describe()
        assert (decode.pool.get(0, "k", 2) == room % 256).all()


@pytest.mark.parametrize("options", [{}, {"fence": True}], ids=["reads", "writes"])
def test_the_first_request_waits_for_no_registration(monkeypatch, options):
    """Real NICs take seconds to register a large cache."""
    is_served = threading.Event()
    register = FabricAgent.register

    def register_afterwards(agent, regions):
        is_served.wait(60)
        register(agent, regions)

    libfabric.load()
    with DecodeEndpoint(settings(options)) as decode, new_prefill() as prefill:
        monkeypatch.setattr(FabricAgent, "register", register_afterwards)
        hand_over(prefill, decode, room=1)
        is_served.set()


@pytest.mark.parametrize("options", [{}, {"fence": True}], ids=["reads", "writes"])
def test_releases_that_cannot_connect_are_named(options):
    with Fleet("libfabric", options=options, TEST_LIMIT_S=2) as fleet:
        prefill = fleet.add("prefill")
        decode = fleet.add("decode", prefill, variables={"MOCK_NIXL": "previous"})
        (room,) = fleet.admit(prefill, decode)
        fleet.finish(decode, [room])
        reasons = f"{fleet.ended[room]} {decode.call('health')['paths']}"
        assert "NIXL 1.6.0 over LIBFABRIC" in reasons
        assert "NIXL 1.5.2 over LIBFABRIC" in reasons


def outlive_peers(new_peer, serve):
    """Serve one peer after the other. Then this process must hold less than with the first."""
    with new_peer() as peer:
        serve(peer, 1)
        with_first = descriptors_and_threads()
    for room in range(2, MORE_THAN_NIXLS_LIMIT):
        with new_peer() as peer:
            serve(peer, room)
    until(lambda: descriptors_and_threads() < with_first, descriptors_and_threads)


@pytest.mark.parametrize("options", [{}, {"fence": True}], ids=["reads", "writes"])
def test_decode_outlives_more_prefills_than_an_agent_takes(options):
    libfabric.load()
    with DecodeEndpoint(settings(options)) as decode:
        outlive_peers(new_prefill, lambda prefill, room: hand_over(prefill, decode, room))


def test_prefill_outlives_more_decodes_than_an_agent_takes():
    libfabric.load()
    with new_prefill() as prefill:
        outlive_peers(lambda: DecodeEndpoint(settings()), partial(hand_over, prefill))
        assert prefill.health()["ok"]
