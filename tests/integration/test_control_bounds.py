"""The control plane's bounds: no table grows without end, and no call waits for a peer (R2)."""

from __future__ import annotations

import gc
import resource
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

import pytest
import zmq
from integration.control_stage import (
    CALL_BOUND_S,
    PATIENCE_S,
    Clock,
    bodies,
    drops,
    making_planes,
    making_strangers,
    numbered,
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
    MESSAGE_BYTES_MAX,
    Envelope,
    Goodbye,
    Missed,
    Ping,
    Pong,
    encode,
)
from kvpoll.runtime.control.plane import CLOSE_BOUND_S, ControlPlane
from kvpoll.runtime.control.socket_setup import configure_socket, key_pair
from kvpoll.runtime.system.port_limits import CONTROL

planes = pytest.fixture(making_planes)
strangers = pytest.fixture(making_strangers)


# --- bounds ---------------------------------------------------------------------------------------


def test_ten_thousand_names_do_not_grow_the_table(planes: Any, strangers: Any) -> None:
    """R2: the one that was silent for longest is forgotten first."""
    plane = planes(senders_max=100, channels_max=1)
    stranger = strangers(plane)
    for number in range(10_000):
        stranger.letter(numbered(number), serial=1, node=f"D{number}")
        if number % 50 == 0:
            stranger.letter(numbered(0), serial=number // 50 + 1, node="regular")
    read(plane, 10_200)
    stranger.letter(numbered(0), serial=200, node="regular")
    for number in reversed(range(9_900, 10_000)):
        stranger.letter(numbered(number), serial=1, node=f"D{number}")
    assert bodies(read(plane, 101)) == [numbered(9_900)], (
        "only a forgotten sender can repeat itself"
    )
    assert drops(plane) == {"duplicate": 100}
    assert plane.send(plane.endpoint, "P0", 0, Ping(1)), "the only channel is still free"


def test_whoever_was_silent_for_longest_is_forgotten_first(planes: Any, strangers: Any) -> None:
    plane = planes(senders_max=3)
    stranger = strangers(plane)
    for number, node in enumerate(("A", "B", "C", "A", "D"), start=1):
        stranger.letter(Goodbye(), serial=number if node != "A" else 1 + number // 4, node=node)
    read(plane, 5)
    for node in "CADBC":  # B is new again, and takes the place of C
        stranger.letter(Goodbye(), serial=1, node=node)
    assert [envelope.node for envelope, _ in read(plane, 5)] == ["B", "C"]
    assert drops(plane) == {"duplicate": 3}


def test_memory_does_not_grow_with_traffic(planes: Any, strangers: Any) -> None:
    plane = planes(senders_max=50)
    stranger = strangers(plane)

    def round_of(offset: int) -> int:
        for number in range(offset, offset + 3000):
            stranger.letter(
                numbered(number, b"x"),
                serial=number + 1,
                node=f"D{number % 70}",
                endpoint="tcp://127.0.0.1:9",
            )
        read(plane, 3000)
        gc.collect()
        return len(plane._senders) + len(plane._channels)

    assert round_of(0) == round_of(3000) == round_of(6000) <= 60


def test_pings_from_anywhere_open_no_more_channels_than_allowed(
    planes: Any, strangers: Any
) -> None:
    """An answer goes where the envelope says. It must not cost a peer its channel that was heard a
    moment ago.
    """
    clock = Clock()
    plane, friend = planes("P0", channels_max=4, clock=clock), planes("D0")
    plane.send(friend.endpoint, "D0", 0, numbered(1))
    clock.now += 100
    friend.send(plane.endpoint, "P0", 0, numbered(1))
    read(plane, 1)
    stranger = strangers(plane)
    for number in range(20):
        stranger.letter(
            Ping(number), serial=1, node=f"X{number}", endpoint=f"tcp://127.0.0.1:{number + 1}"
        )
    read(plane, 20, limit=1)  # One at a time, so that answers are dropped between the pings.
    assert plane.send(friend.endpoint, "D0", 0, numbered(2)), (
        "there would be no room to open its channel again"
    )
    assert drops(plane) == {"too_many_peers": 17}


def test_a_turn_of_the_loop_is_short_however_much_a_peer_says(planes: Any, strangers: Any) -> None:
    """One that spoke without end made the requests of all others take 40 ms instead of one."""
    plane = planes()
    stranger = strangers(plane)
    for number in range(2000):
        stranger.letter(numbered(number), serial=number + 1)
    while plane.received < 2000:
        assert plane.wait(PATIENCE_S) and len(plane.receive()) < 64


def test_there_are_as_many_channels_as_files_allow() -> None:
    """With 1,024 live peers a further one was not answered, and health said that all was well."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (4400, hard))
        with closing(ControlPlane("P0", 0)) as plane:
            for number in range(1100):
                assert plane.send(f"tcp://127.0.0.1:{number + 1}", f"D{number}", None, Ping(1))
            assert plane.used_up == []
            assert not plane.send("tcp://127.0.0.1:2000", "D2000", None, Ping(1))
            assert plane.used_up == ["too_many_peers"]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_connections_that_say_nothing_make_room(planes: Any) -> None:
    """They took all files of the process: ZeroMQ gives each of them five seconds."""
    plane, friend = planes(), planes("D0")
    address = ("127.0.0.1", int(plane.endpoint.rpartition(":")[2]))
    friend.send(plane.endpoint, "P0", 0, Ping(1))
    assert bodies(read(plane, 1)) == [Ping(1)]
    with ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(address, PATIENCE_S))
            for _ in range(CONTROL.connections + 9)
        ]
        end_s = time.monotonic() + PATIENCE_S
        while not all(map(has_ended, clients[:9])):
            assert time.monotonic() < end_s
            plane.wait(0.01)
        assert not any(map(has_ended, clients[9:]))
        friend.send(plane.endpoint, "P0", 0, Ping(2))
        assert bodies(read(plane, 1)) == [Ping(2)]


def test_a_new_peer_is_answered_where_all_others_have_died(planes: Any) -> None:
    """They were asked for ever whether they live, so no channel was idle, and a rank that had
    outlived 1,024 of them could speak to nobody new.
    """
    clock = Clock()
    plane, fresh = planes("P0", channels_max=4, clock=clock), planes("D0")
    for _ in range(8):
        clock.now += 2
        for number in range(4):
            assert plane.send(f"tcp://127.0.0.1:{number + 1}", f"X{number}", None, Ping(1))
    assert plane.send(fresh.endpoint, "D0", 0, numbered(1))
    assert bodies(read(fresh, 1)) == [numbered(1)]


def test_the_quietest_channel_makes_room_but_no_busy_one(planes: Any) -> None:
    clock = Clock()
    plane, others = planes("P0", channels_max=2, clock=clock), [planes(f"D{n}") for n in range(3)]
    first, second, third = (other.endpoint for other in others)
    assert plane.send(first, "D0", 0, numbered(1))
    clock.now += 1
    assert plane.send(second, "D1", 0, numbered(1))
    assert not plane.send(third, "D2", 0, numbered(1))
    assert drops(plane) == {"too_many_peers": 1}
    clock.now += 9.5
    assert plane.send(third, "D2", 0, numbered(1))
    assert not plane.send(first, "D0", 0, numbered(2))
    assert plane.send(second, "D1", 0, numbered(2)) and plane.send(third, "D2", 0, numbered(2))


def test_a_channel_forgotten_altogether_goes_on_above_all_serials(planes: Any) -> None:
    plane, others = planes("P0", channels_max=1), [planes(f"D{n}") for n in range(3)]
    for number in range(4):
        for other in others:
            plane.send(other.endpoint, other.node, 0, numbered(number))
            assert numbered(number) in bodies(read(other, 1))
            plane.retire(other.endpoint)
    assert [drops(other) for other in others] == [{}, {}, {}]


@pytest.mark.parametrize(
    "endpoint",
    [
        "",
        "tcp://",
        "ipc:///tmp/x",
        "inproc://x",
        "tcp://*:1",
        "tcp://127.0.0.1",
        "tcp://127.0.0.1:0",
        "tcp://127.0.0.1:65536",
    ],
)
def test_an_endpoint_that_is_none_is_refused(planes: Any, endpoint: str) -> None:
    plane = planes(channels_max=1)
    assert plane.send(endpoint, "D0", 0, Ping(1)) is False
    assert drops(plane) == {"unusable_endpoint": 1}
    assert plane.send(plane.endpoint, "P0", 0, Ping(1)), "the only channel is still free"


def test_what_cannot_be_encoded_is_counted_and_known_to_the_peer(planes: Any) -> None:
    plane, other = planes("P0"), planes("D0")
    assert plane.send(other.endpoint, "D0", 0, numbered(0))
    assert plane.send(other.endpoint, "D0", 0, numbered(1, bytes(MESSAGE_BYTES_MAX))) is False
    assert plane.send(other.endpoint, "D0", 0, Ping(2**64)) is False
    assert plane.send(other.endpoint, "D0", 0, numbered(2))
    assert drops(plane) == {"unencodable": 2}
    assert bodies(read(other, 2)) == [numbered(0), Missed(2), numbered(2)]


def test_a_silent_connection_is_found_by_tcp_and_by_zmtp(planes: Any) -> None:
    """A host that lost its power closes nothing; its sockets would stay for ever."""
    plane = planes()
    plane.send(plane.endpoint, "P0", 0, Ping(1))
    for each in (plane._pull, plane._channels[plane.endpoint].socket):
        assert each.getsockopt(zmq.TCP_KEEPALIVE) == 1
        assert each.getsockopt(zmq.HEARTBEAT_IVL) == 10_000 < each.getsockopt(zmq.HEARTBEAT_TIMEOUT)
        assert each.getsockopt(zmq.LINGER) == 0
    assert (
        plane._pull.getsockopt(zmq.RCVHWM)
        == plane._channels[plane.endpoint].socket.getsockopt(zmq.SNDHWM)
        == 4096
    )


# --- nobody waits ---------------------------------------------------------------------------


def slowest_s(call: Callable[[], Any], times: int) -> float:
    worst = 0.0
    for _ in range(times):
        begun = time.monotonic()
        call()
        worst = max(worst, time.monotonic() - begun)
    return worst


def deaf_tcp() -> tuple[socket.socket, str]:
    """Listens, and the kernel accepts; nobody ever reads."""
    listener = socket.create_server(("127.0.0.1", 0))
    return listener, f"tcp://127.0.0.1:{listener.getsockname()[1]}"


def nobody() -> str:
    """An endpoint at which nobody listens: the port was free a moment ago."""
    listener, endpoint = deaf_tcp()
    listener.close()
    return endpoint


@pytest.mark.parametrize("kind", ["absent", "deaf", "never reads"])
def test_a_peer_that_does_not_read_costs_its_own_messages_only(planes: Any, kind: str) -> None:
    plane, friend = planes("P0", queue_messages=50), planes("D0")
    listener, endpoint = deaf_tcp()
    if kind == "never reads":
        # it answers the handshake, then nobody calls receive
        endpoint = planes("D1", queue_messages=50).endpoint
    if kind == "absent":
        endpoint = nobody()
    payload = numbered(0, bytes(200_000))
    assert slowest_s(lambda: plane.send(endpoint, "D1", 0, payload), 400) < CALL_BOUND_S
    assert drops(plane).get("queue_full", 0) >= 200
    assert list(drops(plane)) == ["queue_full"]
    assert plane.send(friend.endpoint, "D0", 0, Ping(1))
    assert bodies(read(friend, 1)) == [Ping(1)]
    assert slowest_s(plane.close, 1) < CLOSE_BOUND_S
    listener.close()


def test_a_lingering_close_is_bounded_too(planes: Any) -> None:
    plane = planes()
    plane.send(nobody(), "D0", 0, Goodbye())
    assert slowest_s(lambda: plane.close(linger_s=60), 1) < CLOSE_BOUND_S


def test_a_name_that_does_not_resolve_makes_nobody_wait(planes: Any) -> None:
    plane = planes()
    endpoint = "tcp://no-such-host.invalid:1"
    assert slowest_s(lambda: plane.send(endpoint, "D0", 0, Ping(1)), 5) < CALL_BOUND_S
    assert slowest_s(plane.receive, 5) < CALL_BOUND_S
    assert slowest_s(plane.close, 1) < CLOSE_BOUND_S


def test_what_was_dropped_at_a_full_queue_is_noticed_when_it_moves(planes: Any) -> None:
    plane, other = planes("P0", queue_messages=5), planes("D0", queue_messages=5)
    number = 0
    while plane.dropped["queue_full"] < 10:
        number += 1
        plane.send(other.endpoint, "D0", 0, numbered(number, bytes(500_000)))
    inbox = read(other, plane.sent)
    while not plane.send(other.endpoint, "D0", 0, numbered(0)):
        time.sleep(0.01)
    inbox += read(other, 1)
    assert any(isinstance(message, Missed) for message in bodies(inbox))
    assert other.missed == plane.dropped["queue_full"]
    assert any(isinstance(message, Missed) for message in bodies(read(plane, 1)))


def test_a_stranger_cannot_leave_an_unfinished_message_in_memory(planes: Any) -> None:
    """ZeroMQ keeps frames until the last one of their message has come, and 512 MiB of them were
    resident.
    """
    plane = planes(secret=b"of the cluster")
    host, port = plane.endpoint.removeprefix("tcp://").split(":")
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
    ready = b"\x05READY\x0bSocket-Type\x00\x00\x00\x04PUSH"
    more_follows = b"\x03" + (1 << 20).to_bytes(8, "big") + bytes(1 << 20)
    with (
        socket.create_connection((host, int(port)), PATIENCE_S) as stranger,
        pytest.raises(ConnectionError),
    ):
        stranger.sendall(greeting + b"\x04" + bytes([len(ready)]) + ready)
        for _ in range(64):
            stranger.sendall(more_follows)


# --- the handshake --------------------------------------------------------------------------------

SECRET = b"of the cluster"
CURVE_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
LONG_COMMAND = CURVE_GREETING + b"\x06" + (60 << 20).to_bytes(8, "big")


def plane_with_timeout(
    planes: Any, monkeypatch: pytest.MonkeyPatch, request_s: float
) -> tuple[ControlPlane, int]:
    """Return a plane that gives a handshake this long, and its port."""
    monkeypatch.setattr(
        "kvpoll.runtime.control.plane.CONTROL", CONTROL._replace(request_s=request_s)
    )
    plane = planes(secret=SECRET)
    return plane, int(plane.endpoint.rpartition(":")[2])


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
        assert bodies(until(plane.receive, "the message arrives", pause=plane.wait)) == [message]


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


def test_peers_that_have_passed_make_room_for_the_rest_of_their_fleet(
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
