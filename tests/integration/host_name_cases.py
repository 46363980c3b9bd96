"""The cases of ``test_host_names.py``, which runs them in namespaces with a hosts file of their
own.
"""

from __future__ import annotations

import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, Stage

from kvpoll.harness.peer_check import PeerCheck
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, PrefillEndpoint, Settings
from kvpoll.runtime.control.messages import Ping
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
"""Where a process listens, and the name that it is known by. The IPv4 address of silent4.test drops
every packet.
"""


@contextmanager
def cluster(prefill: tuple[str, str], decode: tuple[str, str]) -> Iterator[Stage]:
    stage = Stage.__new__(Stage)
    common = {"layout": LAYOUT, "transport": "tcp", "secret": SECRET, "token": "token"}
    # a server is not told its name
    server_host = "::" if prefill == ("0.0.0.0", "six.test") else prefill[0]
    with BootstrapServer(PROTOCOL, REFERENCE, server_host, 0, "token") as server:
        stage.address, stage.rooms = f"{prefill[1]}:{server.port}", iter(range(1, 100))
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
    [*((each, each) for each in PLACES), (PLACES[0], PLACES[9]), (PLACES[9], PLACES[0])],
    ids=str,
)
def test_a_transfer(prefill: tuple[str, str], decode: tuple[str, str]) -> None:
    with cluster(prefill, decode) as stage:
        stage.served()
        stage.served()
        for endpoint in (stage.prefill, stage.decode):
            plane = endpoint.host.plane
            assert (plane.missed, sum(plane.dropped.values()), endpoint.health()["defects"]) == (
                0,
                0,
                [],
            )


@pytest.mark.parametrize("place", [PLACES[0], PLACES[2], PLACES[4], PLACES[8]], ids=str)
def test_doctor(place: tuple[str, str]) -> None:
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
def test_metrics(place: tuple[str, str]) -> None:
    with DecodeEndpoint(Settings(LAYOUT)) as endpoint:
        url = f"http://{place[1]}:{endpoint.serve_metrics(0, place[0])}/metrics"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            url, timeout=LIMIT_S
        ) as response:
            assert b"kvpoll_healthy" in response.read()


def test_the_tcp_transport_listens_on_a_name() -> None:
    with closing(
        TcpTransport("D", 1, lambda: None, lambda *life: None, host="six.test")
    ) as transport:
        transport.register([allocate(4096)])
        with socket.create_connection(("::1", transport._receiver.port), LIMIT_S) as connection:
            assert connection.family == socket.AF_INET6


def test_a_channel_follows_a_peer_that_restarts_in_the_other_family() -> None:
    port = 0
    with closing(ControlPlane("P", 1)) as near:
        for epoch, host in enumerate(("::1", "127.0.0.1", "::1")):
            with closing(ControlPlane("D", epoch, host, port, advertise="both.test")) as far:
                port, received = int(far.endpoint.rpartition(":")[2]), []
                for serial in range(int(LIMIT_S / 0.02)):
                    near.send(far.endpoint, "D", None, Ping(serial))
                    near.wait(0.02)
                    near.receive()
                    if received := far.receive():
                        break
                assert received and received[0][0].node == "P", host


def test_a_listener_on_all_of_ipv6_advertises_its_route_to_an_ipv4_name() -> None:
    assert (
        subprocess.run(
            ["ip", "-6", "route", "show", "default"], capture_output=True, check=True
        ).stdout
        == b""
    )
    assert advertised("::", None, "far4.test") == "10.9.0.1"
