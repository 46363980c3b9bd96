"""What a client without the token can take from the bootstrap server, and that real clients stay
unaffected.
"""

from __future__ import annotations

import asyncio
import gc
import json
import socket
import time
import tracemalloc
from collections.abc import Iterator
from typing import Any

import pytest
from support.bootstrap_stage import REFERENCE, WAIT_S, Client, ask, rank, server
from support.endpoint_stage import LAYOUT
from support.raw_clients import RawClients, has_ended, read_to_end, trickle_until_ended
from support.waiting import until

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings, Sizes
from kvpoll.runtime.bootstrap import connections
from kvpoll.runtime.bootstrap import server as bootstrap
from kvpoll.runtime.bootstrap.rows import query_token
from kvpoll.runtime.system.port_limits import BOOTSTRAP

TOKEN = "t0ken"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
HEALTH = b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n"
HEALTH_WITH_TOKEN = b"GET /health HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer t0ken\r\n\r\n"
METRICS = b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n"
QUERY = b"POST /query_dp_ranks HTTP/1.1\r\nHost: a\r\n"
OK = b"HTTP/1.1 200"


@pytest.fixture
def target() -> Iterator[BootstrapServer]:
    """A server on which no timeout passes, and which no client may bring to record a defect."""
    with server(REFERENCE.with_values({"http_timeout_s": 3600}), token=TOKEN) as made:
        yield made
    assert not made.defects.counts


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> Iterator[BootstrapServer]:
    monkeypatch.setattr(bootstrap, "BOOTSTRAP", BOOTSTRAP._replace(request_s=0.3, silent_s=1))
    with server(REFERENCE.with_values({"http_timeout_s": 0.1}), token=TOKEN) as made:
        yield made


@pytest.mark.parametrize("token", [TOKEN, query_token(TOKEN)])
def test_only_a_query_with_a_token_claims_an_entry(target: BootstrapServer, token: str) -> None:
    Client(target.address, token=TOKEN).register_dp_rank(7, 1)
    for wrong in (None, "wrong"):
        assert Client(target.address, token=wrong).query_dp_ranks([(7, 0)], 1).body == {(7, 0): 1}
    decode = Client(target.address, token=token)
    assert decode.query_dp_ranks([(7, 0)], 2).body == {(7, 0): 1}
    assert decode.query_dp_ranks([(7, 0)], 3).body == {}


def test_the_query_token_registers_nothing(target: BootstrapServer) -> None:
    decode = Client(target.address, token=query_token(TOKEN))
    assert decode.register(rank()).status == decode.register_dp_rank(7, 1).status == 401


def test_a_decode_with_default_settings_claims_its_entry() -> None:
    with BootstrapServer(port=0) as target:
        given = {
            "bootstrap": target.address,
            "sizes": Sizes(dp=2),
            "follows_room": False,
            "epoch": 7,
        }
        with (
            PrefillEndpoint(Settings(LAYOUT, dp=0, **given)) as first,
            PrefillEndpoint(Settings(LAYOUT, dp=1, **given)) as second,
            DecodeEndpoint(Settings(LAYOUT)) as decode,
        ):
            first.wait_registered(WAIT_S)
            second.wait_registered(WAIT_S)
            with second.admit(room=4), decode.admit(room=4, bootstrap=target.address) as transfer:
                assert (
                    transfer.wait(KVPoll.WaitingForInput, timeout_s=WAIT_S)
                    == KVPoll.WaitingForInput
                )
                assert Client(target.address).query_dp_ranks([4]).body == {}


@pytest.mark.parametrize(
    ("headers", "bytes_max", "rooms_max"),
    [
        ({}, BOOTSTRAP.request_bytes, bootstrap.UNAUTHENTICATED_QUERY_ROOMS_MAX),
        (BEARER, bootstrap.BODY_BYTES_MAX, bootstrap.QUERY_ROOMS_MAX),
    ],
)
def test_the_size_of_a_query(
    target: BootstrapServer, headers: Any, bytes_max: int, rooms_max: int
) -> None:
    def status(rooms: int, body_bytes: int) -> int:
        body = json.dumps({"bootstrap_rooms": [1] * rooms}).ljust(body_bytes)
        return ask(target, "POST", "/query_dp_ranks", data=body, headers=headers).status_code

    assert status(rooms=rooms_max, body_bytes=bytes_max) == 200
    assert status(rooms=rooms_max + 1, body_bytes=bytes_max) == 413
    assert status(rooms=rooms_max, body_bytes=bytes_max + 1) == 413


def test_unfinished_bodies_make_room_and_evict_no_rank(target: BootstrapServer) -> None:
    with RawClients(target.port) as clients:
        registered = clients.connect(HEALTH_WITH_TOKEN)
        assert registered.recv(4096).startswith(OK)
        held = [
            clients.connect(QUERY + b"Content-Length: 9\r\n\r\n{")
            for _ in range(BOOTSTRAP.connections + 8)
        ]
        until(lambda: all(map(has_ended, held[:8])), "the oldest make room")
        assert not any(map(has_ended, [registered, *held[8:]]))
        assert ask(target, "GET", "/health").status_code == 200


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_a_refused_body_is_freed_without_the_garbage_collector(
    target: BootstrapServer, missing_bytes: int
) -> None:
    size = BOOTSTRAP.request_bytes
    request = QUERY + b"Content-Length: %d\r\n\r\n" % size + bytes(size - missing_bytes)
    with RawClients(target.port) as clients:
        gc.disable()
        clients.callback(gc.enable)
        tracemalloc.start()
        clients.callback(tracemalloc.stop)
        for _ in range(16):
            connection = clients.connect(request)
            connection.shutdown(socket.SHUT_WR)
            read_to_end(connection)
        kept_bytes, _ = tracemalloc.get_traced_memory()
    assert kept_bytes < 4 * size


@pytest.mark.parametrize("busy_s", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_fleet_that_connects_at_once_is_served(target: BootstrapServer, busy_s: float) -> None:
    with RawClients(target.port) as clients:
        fleet = [clients.connect() for _ in range(2 * BOOTSTRAP.connections)]
        time.sleep(busy_s)  # The kernel's timer decides when a silent connection is accepted.
        for connection in fleet:
            connection.sendall(HEALTH)
        assert all(connection.recv(4096).startswith(OK) for connection in fleet)


def test_connections_with_the_token_are_limited_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "AUTHENTICATED_MAX", 2)
    with server(token=TOKEN) as target, RawClients(target.port) as clients:
        ranks = [clients.connect(HEALTH_WITH_TOKEN) for _ in range(3)]
        assert until(lambda: sum(map(has_ended, ranks))) == 1


def test_only_the_token_gets_any_number_of_responses(target: BootstrapServer) -> None:
    with RawClients(target.port) as clients:
        assert read_to_end(clients.connect(HEALTH * 100)).count(OK) == connections.REQUESTS_MAX
        last = b"GET /health HTTP/1.0\r\n\r\n"
        assert read_to_end(clients.connect(HEALTH_WITH_TOKEN * 300 + last)).count(OK) == 300


def test_long_headers_are_not_read(hurried: BootstrapServer) -> None:
    def request(size: int) -> bytes:
        head = (
            b"GET /health HTTP/1.1\r\nHost: a\r\n" + (b"A: " + b"a" * 4000 + b"\r\n") * 4 + b"B: "
        )
        return head.ljust(size - 4, b"b") + b"\r\n\r\n"

    with RawClients(hurried.port) as clients:
        assert read_to_end(clients.connect(request(connections.HEAD_BYTES_MAX))).startswith(OK)
        assert read_to_end(clients.connect(request(connections.HEAD_BYTES_MAX + 1))) == b""


def test_a_slow_request_ends_sooner_than_an_idle_connection(
    hurried: BootstrapServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with RawClients(hurried.port) as clients:
        idle = clients.connect(HEALTH)
        trickle_until_ended(clients.connect(b"GET /"))
        assert not has_ended(idle)
        monkeypatch.setattr(connections, "IDLE_S", 0.05)
        idle.sendall(HEALTH)
        assert OK in read_to_end(idle)


def test_long_requests_are_read_in_turns(
    target: BootstrapServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "LONG_READ_INTERVAL_S", 3600)
    with RawClients(target.port) as clients:
        clients.connect(QUERY + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\n \r\n" * 1000)
        (waiting,) = until(
            lambda: list(target._connections.waiting_readers), "it waits for its turn"
        )
        assert Client(target.address).query_dp_ranks(list(range(1000))).status == 200
        assert (
            waiting._allowed_bytes == connections.HEAD_BYTES_MAX - 2 * connections.HEAD_READ_BYTES
        )


def test_costly_requests_wait_for_each_other_and_delay_no_others(target: BootstrapServer) -> None:
    lock = target._connections.costly_work
    asyncio.run_coroutine_threadsafe(lock.acquire(), target._loop).result(WAIT_S)
    rooms = json.dumps({"bootstrap_rooms": list(range(1000))}).encode()
    with RawClients(target.port) as clients:
        query = clients.connect(QUERY + b"Content-Length: %d\r\n\r\n" % len(rooms) + rooms)
        scrape = clients.connect(METRICS)
        clients.connect(HEALTH * 2)
        until(lambda: len(lock._waiters or ()) == 3, "these and the pipelined request wait")
        assert Client(target.address).query_dp_ranks([1]).status == 200
        assert ask(target, "POST", "/query_dp_ranks", data=rooms, headers=BEARER).status_code == 200
        scrape.close()
        until(lambda: len(lock._waiters) == 2, "a client that has left waits no longer")
        target._loop.call_soon_threadsafe(lock.release)
        assert query.recv(4096).startswith(OK)


@pytest.mark.parametrize(
    "sent",
    [
        b"GET http://[ HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET http://a:99999999/ HTTP/1.1\r\nHost: a\r\n\r\n",
        b"CONNECT a:b HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /route?\xff=\xff HTTP/1.0\r\nAuthorization: \xff\r\n\r\n",
        QUERY + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{\r\nzz\r\n",
    ],
)
def test_a_malformed_request_is_no_defect(
    hurried: BootstrapServer, sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    with RawClients(hurried.port) as clients:
        assert OK not in read_to_end(clients.connect(sent))
    assert ask(hurried, "GET", "/health").status_code == 200
    assert not hurried.defects.counts
    assert "Traceback" not in caplog.text
