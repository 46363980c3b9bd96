"""The cases that ``test_host_names.py`` runs in namespaces with their own hosts file."""

from __future__ import annotations

import itertools
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, Stage
from support.waiting import until

from kvpoll.harness.peer_check import PeerCheck
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, PrefillEndpoint, Settings
from kvpoll.runtime.control.messages import Envelope, Ping
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.system.addresses import Address, advertised
from kvpoll.runtime.transports.shm.memory import allocate
from kvpoll.runtime.transports.tcp import TcpTransport

SECRET = b"secret"
PLACES = [
    ("::1", "six.test"), ("::", "six.test"), ("0.0.0.0", "six.test"), ("six.test", "six.test"),
    ("::1", "both.test"), ("127.0.0.1", "both.test"), ("::", "both.test"), ("0.0.0.0", "both.test"),
    ("::", "four.test"), ("127.0.0.1", "four.test"), ("fd00::1", "silent4.test"),
]  # fmt: skip
"""Where a process listens, and the name that it is known by.

The IPv4 address of silent4.test drops every packet.
"""
ONLY_IPV6 = ("::1", "six.test")
ONLY_IPV4 = ("127.0.0.1", "four.test")


@contextmanager
def cluster(prefill: tuple[str, str], decode: tuple[str, str]) -> Iterator[Stage]:
    stage = Stage.__new__(Stage)
    common = {"layout": LAYOUT, "transport": "tcp", "secret": SECRET, "token": "token"}
    common |= {"allowed_prefills": ["*"], "skip_checks": ["prompt"]}
    # A server does not know its name, so it cannot choose the family from it.
    server_host = "::" if prefill == ("0.0.0.0", "six.test") else prefill[0]
    with BootstrapServer(PROTOCOL, REFERENCE, server_host, 0, "token") as server:
        stage.address = f"{prefill[1]}:{server.port}"
        stage.rooms = iter(range(1, 100))
        with (
            PrefillEndpoint(
                Settings(**common, bootstrap=stage.address, host=prefill[0], advertise=prefill[1])
            ) as stage.prefill,
            DecodeEndpoint(Settings(**common, host=decode[0], advertise=decode[1])) as stage.decode,
        ):
            stage.prefill.wait_registered(LIMIT_S)
            yield stage


@pytest.mark.parametrize(
    ("prefill", "decode"),
    [*((each, each) for each in PLACES), (ONLY_IPV6, ONLY_IPV4), (ONLY_IPV4, ONLY_IPV6)],
    ids=str,
)
def test_requests_are_served_and_no_message_is_lost(
    prefill: tuple[str, str], decode: tuple[str, str]
) -> None:
    with cluster(prefill, decode) as stage:
        stage.served()
        stage.served()
        for endpoint in (stage.prefill, stage.decode):
            plane = endpoint.host.plane
            assert plane.missed == 0
            assert sum(plane.dropped.values()) == 0
            assert endpoint.health()["defects"] == []


@pytest.mark.parametrize(
    "place",
    [("::1", "six.test"), ("0.0.0.0", "six.test"), ("::1", "both.test"), ("::", "four.test")],
    ids=str,
)
def test_every_step_of_doctor_passes(place: tuple[str, str]) -> None:
    with cluster(place, place) as stage:
        server = Address(place[1], int(stage.address.rpartition(":")[2]))
        for check in (PeerCheck(server, SECRET), PeerCheck(server, SECRET, *place)):
            steps = list(check.steps())
            assert [step.result for step in steps] == ["ok"] * 6, steps


@pytest.mark.parametrize(
    "place",
    [
        ("six.test", "six.test"),
        ("[::1]", "both.test"),
        ("::", "four.test"),
        ("foreign4.test", "six.test"),
    ],
    ids=str,
)
def test_metrics_are_served_under_the_name(place: tuple[str, str]) -> None:
    host, name = place
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with DecodeEndpoint(Settings(LAYOUT)) as endpoint:
        port = endpoint.serve_metrics(0, host)
        with without_proxy.open(f"http://{name}:{port}/metrics", timeout=LIMIT_S) as response:
            assert b"kvpoll_healthy" in response.read()


def test_the_tcp_transport_listens_on_a_name() -> None:
    with closing(
        TcpTransport("D", 1, lambda: None, lambda *instance: None, host="six.test")
    ) as transport:
        transport.register([allocate(4096)])
        with socket.create_connection(("::1", transport._receiver.port), LIMIT_S) as connection:
            assert connection.family == socket.AF_INET6


def ping_until_received(near: ControlPlane, far: ControlPlane) -> Envelope:
    """Return the envelope of the first ping that arrives."""
    serials = itertools.count()

    def ping(_: float) -> None:
        near.send(far.endpoint, "D", None, Ping(next(serials)))
        near.wait(0.02)
        near.receive()

    inbox = until(far.receive, f"a ping reaches epoch {far.epoch}", LIMIT_S, pause=ping)
    envelope, _ = inbox[0]
    return envelope


def test_a_channel_follows_a_peer_that_restarts_in_the_other_family() -> None:
    port = 0
    with closing(ControlPlane("P", 1)) as near:
        for epoch, host in enumerate(("::1", "127.0.0.1", "::1")):
            with closing(ControlPlane("D", epoch, host, port, advertise="both.test")) as far:
                port = int(far.endpoint.rpartition(":")[2])
                assert ping_until_received(near, far).node == "P"


def test_a_listener_on_all_of_ipv6_advertises_its_route_to_an_ipv4_name() -> None:
    default_routes = subprocess.check_output(["ip", "-6", "route", "show", "default"])
    assert default_routes == b""
    assert advertised("::", None, "far4.test") == "10.9.0.1"
