"""The control plane limits what unfinished handshakes cost, and still admits real peers."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from typing import Any

import pytest
import zmq
from integration.control_stage import (
    PATIENCE_S,
    bodies,
    drops,
    making_planes,
    numbered,
    port_of,
    read,
)
from support.raw_clients import RawClients, has_ended
from support.waiting import until

from kvpoll.runtime.control import socket_calls
from kvpoll.runtime.control.incoming import (
    HELLO_BYTES,
    HELLOS_MEMORY_BYTES,
    PLACES_A_PEER,
    UNFINISHED_HELLOS_MAX,
)
from kvpoll.runtime.control.messages import (
    Envelope,
    Pong,
    encode,
)
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.control.socket_setup import configure_socket, key_pair
from kvpoll.runtime.system.port_limits import CONTROL

planes = pytest.fixture(making_planes)

SECRET = b"of the cluster"
CURVE_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
LONG_COMMAND = CURVE_GREETING + b"\x06" + (60 << 20).to_bytes(8, "big")


def test_an_unauthenticated_client_cannot_leave_an_unfinished_message_in_memory(
    planes: Any,
) -> None:
    """ZeroMQ keeps frames until their message is complete, and 512 MiB of them were resident."""
    plane = planes(secret=SECRET)
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
    ready = b"\x05READY\x0bSocket-Type\x00\x00\x00\x04PUSH"
    more_follows = b"\x03" + (1 << 20).to_bytes(8, "big") + bytes(1 << 20)
    with (
        socket.create_connection(("127.0.0.1", port_of(plane.endpoint)), PATIENCE_S) as client,
        pytest.raises(ConnectionError),
    ):
        client.sendall(greeting + b"\x04" + bytes([len(ready)]) + ready)
        for _ in range(64):
            client.sendall(more_follows)


def plane_with_timeout(
    planes: Any, monkeypatch: pytest.MonkeyPatch, request_s: float
) -> tuple[ControlPlane, int]:
    """Return a plane that gives a handshake this long, and its port."""
    monkeypatch.setattr(
        "kvpoll.runtime.control.plane.CONTROL", CONTROL._replace(request_s=request_s)
    )
    plane = planes(secret=SECRET)
    return plane, port_of(plane.endpoint)


@pytest.mark.parametrize("hides_libzmq", [False, True])
def test_a_long_handshake_is_cut_while_the_loop_is_busy(
    planes: Any, monkeypatch: pytest.MonkeyPatch, hides_libzmq: bool
) -> None:
    """ZeroMQ buffered 64 MiB for each client without the secret. Nothing here calls the plane."""
    if hides_libzmq:
        monkeypatch.setattr(socket_calls, "_ZMQ_RECV", None)
    _, port = plane_with_timeout(planes, monkeypatch, request_s=3600)
    with RawClients(port) as clients:
        within = clients.connect(LONG_COMMAND.ljust(CONTROL.request_bytes))
        beyond = clients.connect(LONG_COMMAND.ljust(CONTROL.request_bytes + 1))
        until(lambda: has_ended(beyond), "the long handshake is cut")
        assert not has_ended(within)


def test_few_clients_may_announce_a_long_command(
    planes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, port = plane_with_timeout(planes, monkeypatch, request_s=3600)
    with RawClients(port) as clients:
        stalled = [clients.connect(LONG_COMMAND) for _ in range(UNFINISHED_HELLOS_MAX + 3)]
        until(lambda: all(map(has_ended, stalled[:3])), "the oldest are cut")
        assert not any(map(has_ended, stalled[3:]))


def test_a_slow_handshake_is_cut(planes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    _, port = plane_with_timeout(planes, monkeypatch, request_s=0.1)
    with RawClients(port) as clients:
        slow = clients.connect(CURVE_GREETING)
        assert until(lambda: has_ended(slow))


def test_a_new_peer_sends_a_long_first_message_to_a_full_port(
    planes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane, port = plane_with_timeout(planes, monkeypatch, request_s=3600)
    message = numbered(1, bytes(16 << 20))
    with RawClients(port) as clients:
        for _ in range(CONTROL.connections):
            clients.connect(CURVE_GREETING)
        planes("D0", secret=SECRET).send(plane.endpoint, "P0", 0, message)
        inbox = until(plane.receive, "the message arrives", pause=plane.wait)
        assert bodies(inbox) == [message]


def connect_fleet(plane: ControlPlane, size: int) -> None:
    """Let this many peers connect at once, and wait for a message from each."""
    keys = key_pair(SECRET)
    with zmq.Context() as context, ExitStack() as sockets:
        for number in range(size):
            peer = sockets.enter_context(context.socket(zmq.PUSH))
            configure_socket(peer, keys)
            peer.curve_serverkey = keys[0]
            peer.connect(plane.endpoint)
            envelope = Envelope(f"D{number}", 1, "tcp://127.0.0.1:1", 1, "P0", None)
            peer.send(encode(envelope, [Pong(1)]))
        assert len(read(plane, size)) == size


def test_a_fleet_that_connects_at_once_is_not_cut(
    planes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whole first commands that ZeroMQ had not answered yet counted as unfinished."""
    monkeypatch.setattr("kvpoll.runtime.control.incoming.UNFINISHED_HELLOS_MAX", 2)
    plane, _ = plane_with_timeout(planes, monkeypatch, request_s=3600)
    connect_fleet(plane, 200)
    plane.wait(0)
    assert drops(plane) == {}


def test_long_commands_that_look_like_a_fleet_are_cut_once_they_cost_memory(
    planes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, port = plane_with_timeout(planes, monkeypatch, request_s=3600)
    start = LONG_COMMAND.ljust(len(CURVE_GREETING) + HELLO_BYTES)
    with RawClients(port) as clients:
        stalled = [clients.connect(start) for _ in range(UNFINISHED_HELLOS_MAX + 3)]
        last = clients.connect(LONG_COMMAND.ljust(CONTROL.request_bytes + 1))
        until(lambda: has_ended(last), "all of them have been checked")
        # The commands themselves cost this much only with transparent huge pages.
        memory = b"x" * (2 * HELLOS_MEMORY_BYTES)
        until(lambda: all(map(has_ended, stalled[:3])), "the oldest are cut")
        del memory
        assert not any(map(has_ended, stalled[3:]))


def test_each_authenticated_peer_raises_the_limit_on_handshakes(
    planes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = CONTROL._replace(connections=4, request_s=3600)
    monkeypatch.setattr("kvpoll.runtime.control.incoming.CONTROL", limits)
    plane, port = plane_with_timeout(planes, monkeypatch, request_s=3600)
    connect_fleet(plane, 2)
    with RawClients(port) as clients:
        slow = [clients.connect(CURVE_GREETING) for _ in range(2 * PLACES_A_PEER + 1)]
        until(lambda: has_ended(slow[0]), "the one beyond the raised limit is cut")
        assert not any(map(has_ended, slow[1:]))
