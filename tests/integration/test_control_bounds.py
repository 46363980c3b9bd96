"""The control plane's bounds: no table grows without end, and no call waits for a peer (R2)."""

from __future__ import annotations

import gc
import resource
import socket
import time
from collections.abc import Callable, Iterator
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
    making_raw_senders,
    numbered,
    port_of,
    read,
)
from support.raw_clients import has_ended
from support.waiting import until

from kvpoll.runtime.control.messages import (
    MESSAGE_BYTES_MAX,
    Goodbye,
    Missed,
    Ping,
)
from kvpoll.runtime.control.plane import CLOSE_BOUND_S, ControlPlane
from kvpoll.runtime.system.port_limits import CONTROL

planes = pytest.fixture(making_planes)
raw_senders = pytest.fixture(making_raw_senders)


# --- bounds ---------------------------------------------------------------------------------------


def test_ten_thousand_names_do_not_grow_the_table(planes: Any, raw_senders: Any) -> None:
    """R2: the table keeps the last 99 names, and the one that sends regularly."""
    plane = planes(senders_max=100, channels_max=1)
    sender = raw_senders(plane)
    for number in range(10_000):
        sender.send_message(numbered(number), serial=1, node=f"D{number}")
        if number % 50 == 0:
            sender.send_message(numbered(0), serial=number // 50 + 1, node="regular")
    read(plane, 10_200)

    # A repeated message is delivered only if its sender has been forgotten.
    sender.send_message(numbered(0), serial=200, node="regular")
    for number in reversed(range(9_900, 10_000)):
        sender.send_message(numbered(number), serial=1, node=f"D{number}")
    assert bodies(read(plane, 101)) == [numbered(9_900)]
    assert drops(plane) == {"duplicate": 100}
    assert plane.send(plane.endpoint, "P0", 0, Ping(1)), "the only channel is still free"


def test_the_sender_that_was_idle_longest_is_forgotten_first(planes: Any, raw_senders: Any) -> None:
    plane = planes(senders_max=3)
    sender = raw_senders(plane)
    for node, serial in [("A", 1), ("B", 2), ("C", 3), ("A", 2), ("D", 5)]:
        sender.send_message(Goodbye(), serial=serial, node=node)
    read(plane, 5)
    for node in "CADBC":  # B is new again, and takes the place of C
        sender.send_message(Goodbye(), serial=1, node=node)
    assert [envelope.node for envelope, _ in read(plane, 5)] == ["B", "C"]
    assert drops(plane) == {"duplicate": 3}


def test_memory_does_not_grow_with_traffic(planes: Any, raw_senders: Any) -> None:
    plane = planes(senders_max=50)
    sender = raw_senders(plane)

    def entries_after_traffic(offset: int) -> int:
        for number in range(offset, offset + 3000):
            sender.send_message(
                numbered(number, b"x"),
                serial=number + 1,
                node=f"D{number % 70}",
                endpoint="tcp://127.0.0.1:9",
            )
        read(plane, 3000)
        gc.collect()
        return len(plane._senders) + len(plane._channels)

    entries = entries_after_traffic(0)
    assert entries <= 60
    assert entries_after_traffic(3000) == entries
    assert entries_after_traffic(6000) == entries


def test_pings_from_anywhere_open_no_more_channels_than_allowed(
    planes: Any, raw_senders: Any
) -> None:
    """An answer to a ping needs a channel, but must not evict that of an active peer."""
    clock = Clock()
    plane = planes("P0", channels_max=4, clock=clock)
    friend = planes("D0")
    plane.send(friend.endpoint, "D0", 0, numbered(1))
    clock.now += 100
    friend.send(plane.endpoint, "P0", 0, numbered(1))
    read(plane, 1)
    sender = raw_senders(plane)
    for number in range(20):
        sender.send_message(
            Ping(number), serial=1, node=f"X{number}", endpoint=f"tcp://127.0.0.1:{number + 1}"
        )
    read(plane, 20, limit=1)  # One at a time, so that answers are dropped between the pings.
    assert plane.send(friend.endpoint, "D0", 0, numbered(2)), "its channel is still open"
    assert drops(plane) == {"too_many_peers": 17}


def test_a_turn_of_the_loop_is_short_however_much_a_peer_sends(
    planes: Any, raw_senders: Any
) -> None:
    """A peer that sent without pause made the requests of all others take 40 ms instead of one."""
    plane = planes()
    sender = raw_senders(plane)
    for number in range(2000):
        sender.send_message(numbered(number), serial=number + 1)
    while plane.received < 2000:
        assert plane.wait(PATIENCE_S)
        assert len(plane.receive()) < 64


def test_there_are_as_many_channels_as_files_allow() -> None:
    """With 1,024 live peers a further one was not answered, and health reported no problem."""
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


def test_the_oldest_idle_connections_are_closed_at_the_limit(planes: Any) -> None:
    """They used up the process's file descriptors: ZeroMQ gives each of them five seconds."""
    plane = planes()
    friend = planes("D0")
    address = ("127.0.0.1", port_of(plane.endpoint))
    friend.send(plane.endpoint, "P0", 0, Ping(1))
    assert bodies(read(plane, 1)) == [Ping(1)]
    with ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(address, PATIENCE_S))
            for _ in range(CONTROL.connections + 9)
        ]
        until(lambda: all(map(has_ended, clients[:9])), "the oldest are cut", pause=plane.wait)
        assert not any(map(has_ended, clients[9:]))
        friend.send(plane.endpoint, "P0", 0, Ping(2))
        assert bodies(read(plane, 1)) == [Ping(2)]


def test_a_new_peer_is_answered_where_all_others_have_died(planes: Any) -> None:
    """Heartbeats to dead peers kept their channels busy, so after 1,024 no new peer got one."""
    clock = Clock()
    plane = planes("P0", channels_max=4, clock=clock)
    fresh = planes("D0")
    for _ in range(8):
        clock.now += 2
        for number in range(4):
            assert plane.send(f"tcp://127.0.0.1:{number + 1}", f"X{number}", None, Ping(1))
    assert plane.send(fresh.endpoint, "D0", 0, numbered(1))
    assert bodies(read(fresh, 1)) == [numbered(1)]


def test_the_least_active_channel_is_evicted_but_only_once_it_is_idle(planes: Any) -> None:
    clock = Clock()
    plane = planes("P0", channels_max=2, clock=clock)
    first = planes("D0").endpoint
    second = planes("D1").endpoint
    third = planes("D2").endpoint
    assert plane.send(first, "D0", 0, numbered(1))
    clock.now += 1
    assert plane.send(second, "D1", 0, numbered(1))
    assert not plane.send(third, "D2", 0, numbered(1))
    assert drops(plane) == {"too_many_peers": 1}

    clock.now += 9.5  # Only the first channel has now been idle for ten seconds.
    assert plane.send(third, "D2", 0, numbered(1))
    assert not plane.send(first, "D0", 0, numbered(2))
    assert plane.send(second, "D1", 0, numbered(2))
    assert plane.send(third, "D2", 0, numbered(2))


def test_a_reopened_channel_repeats_no_serial(planes: Any) -> None:
    plane = planes("P0", channels_max=1)
    others = [planes(f"D{n}") for n in range(3)]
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
def test_an_invalid_endpoint_is_refused(planes: Any, endpoint: str) -> None:
    plane = planes(channels_max=1)
    assert plane.send(endpoint, "D0", 0, Ping(1)) is False
    assert drops(plane) == {"unusable_endpoint": 1}
    assert plane.send(plane.endpoint, "P0", 0, Ping(1)), "the only channel is still free"


def test_what_cannot_be_encoded_is_counted_and_known_to_the_peer(planes: Any) -> None:
    plane = planes("P0")
    other = planes("D0")
    assert plane.send(other.endpoint, "D0", 0, numbered(0))
    assert plane.send(other.endpoint, "D0", 0, numbered(1, bytes(MESSAGE_BYTES_MAX))) is False
    assert plane.send(other.endpoint, "D0", 0, Ping(2**64)) is False
    assert plane.send(other.endpoint, "D0", 0, numbered(2))
    assert drops(plane) == {"unencodable": 2}
    assert bodies(read(other, 2)) == [numbered(0), Missed(2), numbered(2)]


def both_sockets(plane: ControlPlane) -> tuple[Any, Any]:
    """Return the socket that a plane receives on, and that of a new channel."""
    plane.send(plane.endpoint, "P0", 0, Ping(1))
    return plane._pull, plane._channels[plane.endpoint].socket


def test_a_dead_connection_is_detected_by_tcp_and_by_zmtp(planes: Any) -> None:
    """A host that loses power closes nothing, so its connections would stay for ever."""
    for each in both_sockets(planes()):
        assert each.getsockopt(zmq.TCP_KEEPALIVE) == 1
        assert each.getsockopt(zmq.HEARTBEAT_IVL) == 10_000
        assert each.getsockopt(zmq.HEARTBEAT_TIMEOUT) > 10_000


def test_no_socket_lingers(planes: Any) -> None:
    for each in both_sockets(planes()):
        assert each.getsockopt(zmq.LINGER) == 0


def test_the_queues_at_both_ends_are_bounded(planes: Any) -> None:
    incoming, outgoing = both_sockets(planes())
    assert incoming.getsockopt(zmq.RCVHWM) == 4096
    assert outgoing.getsockopt(zmq.SNDHWM) == 4096


# --- no call blocks -------------------------------------------------------------------------------


def slowest_s(call: Callable[[], Any], times: int) -> float:
    worst = 0.0
    for _ in range(times):
        begun = time.monotonic()
        call()
        worst = max(worst, time.monotonic() - begun)
    return worst


def endpoint_of(listener: socket.socket) -> str:
    return f"tcp://127.0.0.1:{listener.getsockname()[1]}"


def unused_endpoint() -> str:
    """Return an endpoint whose port was free a moment ago."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return endpoint_of(listener)


@pytest.fixture(params=["absent", "no handshake", "never reads"])
def stuck_endpoint(request: pytest.FixtureRequest, planes: Any) -> Iterator[str]:
    """The endpoint of a peer that takes no messages."""
    if request.param == "absent":
        yield unused_endpoint()
    elif request.param == "no handshake":
        with socket.create_server(("127.0.0.1", 0)) as listener:
            yield endpoint_of(listener)
    else:
        yield planes("D1", queue_messages=50).endpoint


def test_a_peer_that_does_not_read_costs_its_own_messages_only(
    planes: Any, stuck_endpoint: str
) -> None:
    plane = planes("P0", queue_messages=50)
    friend = planes("D0")
    payload = numbered(0, bytes(200_000))
    assert slowest_s(lambda: plane.send(stuck_endpoint, "D1", 0, payload), 400) < CALL_BOUND_S
    assert drops(plane).get("queue_full", 0) >= 200
    assert list(drops(plane)) == ["queue_full"]
    assert plane.send(friend.endpoint, "D0", 0, Ping(1))
    assert bodies(read(friend, 1)) == [Ping(1)]
    assert slowest_s(plane.close, 1) < CLOSE_BOUND_S


def test_a_lingering_close_is_bounded_too(planes: Any) -> None:
    plane = planes()
    plane.send(unused_endpoint(), "D0", 0, Goodbye())
    assert slowest_s(lambda: plane.close(linger_s=60), 1) < CLOSE_BOUND_S


def test_a_name_that_does_not_resolve_blocks_no_call(planes: Any) -> None:
    plane = planes()
    endpoint = "tcp://no-such-host.invalid:1"
    assert slowest_s(lambda: plane.send(endpoint, "D0", 0, Ping(1)), 5) < CALL_BOUND_S
    assert slowest_s(plane.receive, 5) < CALL_BOUND_S
    assert slowest_s(plane.close, 1) < CLOSE_BOUND_S


def test_both_ends_learn_of_drops_at_a_full_queue_once_it_moves(planes: Any) -> None:
    plane = planes("P0", queue_messages=5)
    other = planes("D0", queue_messages=5)
    number = 0
    while plane.dropped["queue_full"] < 10:
        number += 1
        plane.send(other.endpoint, "D0", 0, numbered(number, bytes(500_000)))
    inbox = read(other, plane.sent)
    until(lambda: plane.send(other.endpoint, "D0", 0, numbered(0)), "the queue moves")
    inbox += read(other, 1)
    assert any(isinstance(message, Missed) for message in bodies(inbox))
    assert other.missed == plane.dropped["queue_full"]
    assert any(isinstance(message, Missed) for message in bodies(read(plane, 1)))
