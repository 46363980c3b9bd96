"""The client: typed answers from a good server, and a plain word for everything that a bad one or a
network does.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support import processes
from support.bootstrap_stage import (
    HURRIED,
    REFERENCE,
    SGLANG,
    WAIT_S,
    Client,
    answering,
    rank,
    server,
)
from support.waiting import until

from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime.bootstrap.client import SERVERS_MAX, BootstrapClient, Caller, Reply
from kvpoll.runtime.bootstrap.rows import Coordinate, Endpoint, Topology
from kvpoll.spec.source import BadInput


def ok(body: str, *headers: str) -> bytes:
    lines = [
        "HTTP/1.1 200 OK",
        f"Content-Length: {len(body)}",
        "Connection: close",
        *headers,
        "",
        body,
    ]
    return "\r\n".join(lines).encode()


# -- a good server


def test_a_rank_registers_is_found_and_leaves() -> None:
    info = rank(0, 1, process_epoch=4, rank_name="P0/tp0", node="host-a", prefill_http_port=30080)
    with server() as target:
        mine = Client(target.address)
        assert mine.topology() == Reply(
            503, "Prefill server not fully registered yet (0 workers registered)."
        )
        assert mine.health() == mine.register(info) == Reply(200, target.epoch)
        assert mine.topology() == Reply(
            200,
            Topology(
                1, 1, 1, 1, 16, "bfloat16", True, prefill_http_port=30080, server_epoch=target.epoch
            ),
        )
        assert mine.endpoint(0, 0, 0, 0) == Reply(
            200, Endpoint("127.0.0.1", 30000, 4, "P0/tp0", "host-a")
        )
        assert mine.endpoint(0, 0, 1, 0) == Reply(
            404, "Bootstrap info not found for dp0/pp0/cp0/tp1"
        )
        place = Coordinate(0, 0, 0, 0)
        assert mine.unregister(place, 3).status == mine.unregister(place).status == 409
        assert mine.unregister(place, 4) == Reply(200, target.epoch)
        assert mine.topology().status == 503


def test_dp_ranks_are_filed_under_the_key_that_the_machines_use() -> None:
    with server() as target:
        mine = Client(target.address)
        assert (
            mine.register_dp_rank((7, 0), 1).status
            == mine.register_dp_rank((7, 1), 2).status
            == 200
        )
        assert mine.query_dp_ranks([(7, 0), (7, 1), (8, 0)]) == Reply(200, {(7, 0): 1, (7, 1): 2})
        assert mine.query_dp_ranks([7]) == Reply(200, {})
        assert mine.query_dp_ranks([]) == Reply(200, {})
    with server(SGLANG) as target:
        mine = Client(target.address, SGLANG)
        mine.register_dp_rank(7, 1)
        mine.register_dp_rank(7, 2)
        assert mine.query_dp_ranks([7]) == Reply(200, {7: 2})


def test_it_carries_the_token_where_it_has_one() -> None:
    with server(token="secret") as target:
        stranger = Client(target.address)
        assert stranger.register(rank()) == Reply(
            401, "this request needs the server's bearer token"
        )
        mine = Client(target.address, token="secret")
        assert mine.register(rank()).status == mine.register_dp_rank(1, 0).status == 200


def test_a_restarted_server_is_another_life(monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy of the environment is not asked."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    with server() as target:
        mine = Client(target.address)
        first = mine.health()
        port = target.port
        target.close()
        assert mine.health() == Reply("refused")
        with server() as target:
            pass
        successor = server()
        successor.port = port
        with successor:
            second = mine.health()
    assert first.status == second.status == 200
    assert second.body > first.body


# -- bad servers and networks


def test_nobody_listens() -> None:
    address = f"127.0.0.1:{free_port()}"
    mine = Client(address)
    assert {mine.health(), mine.register(rank()), mine.topology()} == {Reply("refused")}
    mine = Client("no-such-host.invalid:8998")
    assert mine.health() == Reply("refused")


def test_a_server_that_never_answers_is_a_timeout() -> None:
    with answering() as address:
        mine = Client(address, HURRIED)
        assert mine.topology() == Reply("timeout")


def test_a_server_that_stops_in_its_answer_is_a_timeout() -> None:
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{"
    with answering(head, b"}", gap_s=WAIT_S) as address:
        mine = Client(address, HURRIED)
        assert mine.topology() == Reply("timeout")


def test_an_answer_that_drips_is_a_timeout_of_the_whole() -> None:
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n{"
    with answering(head, *[b" "] * 100, gap_s=0.1) as address:
        mine = Client(address, HURRIED)
        assert mine.topology() == Reply("timeout")


def test_a_server_that_hangs_up_is_refused() -> None:
    with answering(b"") as address:
        mine = Client(address)
        assert mine.health() == Reply("refused")


@pytest.mark.parametrize(
    "answer",
    [
        b"220 mail.example.org ESMTP\r\n",
        ok("hello"),
        ok("[]"),
        ok('{"attn_tp_size": 0, "attn_cp_size": 1, "dp_size": 1, "pp_size": 1}'),
        ok('{"attn_tp_size": true, "attn_cp_size": 1, "dp_size": 1, "pp_size": 1}'),
        ok('{"attn_tp_size": 1, "attn_cp_size": 1, "dp_size": 1, "pp_size": 1, "page_size": "16"}'),
        ok("[" * 100_000),
        ok("\x1f\x8b no gzip", "Content-Encoding: gzip"),
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        ok('{"attn_tp_size": 1, "attn_cp_size": 1, "dp_size": 1, "pp_size": 1}' + " " * (5 << 20)),
    ],
)
def test_what_is_no_answer_of_a_bootstrap_server_is_told(answer: bytes) -> None:
    with answering(answer) as address:
        mine = Client(address)
        reply = mine.topology()
        assert reply.status in (502, "refused")
        if reply.status == 502:
            assert (
                reply.body.startswith("not a bootstrap server response: ") and len(reply.body) < 400
            )


@pytest.mark.parametrize(
    "body", ["{}", '{"rank_ip": 1, "rank_port": 1}', '{"rank_ip": "a", "rank_port": "1"}', "[1]"]
)
def test_a_malformed_endpoint_is_told(body: str) -> None:
    with answering(ok(body)) as address:
        mine = Client(address)
        assert mine.endpoint(0, 0, 0, 0).status == 502


@pytest.mark.parametrize("body", ["[]", '{"x": 1}', '{"1": "2"}', '{"1/x": 2}'])
def test_a_malformed_table_of_dp_ranks_is_told(body: str) -> None:
    with answering(ok(body)) as address:
        mine = Client(address)
        assert mine.query_dp_ranks([1]).status == 502


def test_a_redirect_is_not_followed() -> None:
    away = b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:9/\r\nContent-Length: 0\r\n\r\n"
    with answering(away) as address:
        mine = Client(address)
        assert mine.health().status == 302


def test_a_server_with_a_nonsense_epoch_of_a_rank_is_told(caplog, monkeypatch) -> None:
    monkeypatch.setattr("kvpoll.runtime.bootstrap.client._logged_s", {})
    with answering(ok('{"rank_ip": "a", "rank_port": 1, "process_epoch": "4"}')) as address:
        mine = Client(address)
        reply = mine.endpoint(0, 0, 0, 0)
        assert reply.status == 502 and "process_epoch" in caplog.text


def test_fields_of_a_newer_server_are_passed_over() -> None:
    told = '{"attn_tp_size": 1, "attn_cp_size": 1, "dp_size": 1, "pp_size": 1, "page_size": null, "new": {"a": 1}}'
    with answering(ok(told, "X-Kvpoll-Epoch: nonsense")) as address:
        mine = Client(address)
        assert mine.topology() == Reply(200, Topology(1, 1, 1, 1, None, None))
        assert mine.health() == Reply(200, None)


@pytest.mark.parametrize(
    "address",
    [
        "",
        "8998",
        ":8998",
        "host",
        "host:",
        "host:0",
        "host:65536",
        "host:x",
        "a b:1",
        "::1",
        "u@h:1",
        "h/p:1",
    ],
)
def test_what_is_no_address_is_bad_input(address: str) -> None:
    with pytest.raises(BadInput, match=r"HOST:PORT|brackets"):
        BootstrapClient(address, REFERENCE)


def test_an_address_may_be_written_as_a_url() -> None:
    assert BootstrapClient("http://127.0.0.1:8998/", REFERENCE).address == "127.0.0.1:8998"
    assert BootstrapClient("[::1]:8998", REFERENCE).address == "[::1]:8998"


# -- calls that nobody waits for


class Scheduler:
    """A loop that only takes what was posted to it."""

    def __init__(self) -> None:
        self.posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.replies: list[tuple[str, Reply]] = []

    def hear(self, name: str) -> Callable[[Reply], None]:
        return lambda reply: self.replies.append((name, reply))

    def turn(self) -> None:
        self.posted.get(timeout=WAIT_S)()


@pytest.fixture
def scheduler() -> Scheduler:
    return Scheduler()


@pytest.fixture
def caller(scheduler: Scheduler) -> Iterator[Caller]:
    made = Caller(scheduler.posted.put, lambda address: BootstrapClient(address, REFERENCE))
    yield made
    made.close()


def test_the_reply_comes_back_on_the_schedulers_own_turn(
    scheduler: Scheduler, caller: Caller
) -> None:
    with server() as target:
        assert caller.submit(target.address, BootstrapClient.health, scheduler.hear("health"))
        until(lambda: not scheduler.posted.empty(), "the reply")
        assert scheduler.replies == []
        scheduler.turn()
        assert scheduler.replies == [("health", Reply(200, target.epoch))]


def test_a_hung_server_delays_only_the_calls_to_itself(
    scheduler: Scheduler, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that never answers costs its own queue, which is bounded, and nothing else."""
    monkeypatch.setattr("kvpoll.runtime.bootstrap.client.CALLS_MAX", 3)
    release, called = asyncio.Event(), []

    async def hang(client: BootstrapClient) -> Reply:
        called.append(client.address)
        await release.wait()
        return Reply("timeout")

    assert [caller.submit("hung:1", hang, scheduler.hear("hung")) for _ in range(5)] == [
        True
    ] * 4 + [False]
    assert caller.submit(
        "other:1", lambda client: asyncio.sleep(0, Reply(200)), scheduler.hear("other")
    )
    scheduler.turn()
    assert scheduler.replies == [("other", Reply(200))]
    for port in range(2, 2 * SERVERS_MAX):
        assert caller.submit(f"hung:{port}", hang, scheduler.hear("hung"))
    until(lambda: len(called) >= SERVERS_MAX, "as many calls as may be")
    assert len(set(called)) == caller._unknown.count == SERVERS_MAX
    caller._loop.call_soon_threadsafe(release.set)
    for _ in range(4 + 2 * SERVERS_MAX - 2):
        scheduler.turn()
    until(lambda: not caller._lines, "nothing being kept of a server that nobody asks")


def test_a_name_whose_look_up_hangs_costs_one_thread_and_delays_no_other(
    scheduler: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    look_up, release, hung = socket.getaddrinfo, threading.Event(), []

    def slowly(host: str, *given: Any, **named: Any) -> Any:
        if host == "hung":
            hung.append(host)
            release.wait(WAIT_S)
        return look_up("127.0.0.1", *given, **named)

    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    caller = Caller(
        scheduler.posted.put,
        lambda at: BootstrapClient(at, HURRIED if at == "hung:9" else REFERENCE),
    )
    with server() as target, contextlib.closing(caller):
        for address in ("hung:9", "hung:9", f"other:{target.port}"):
            caller.submit(address, BootstrapClient.health, scheduler.hear(address))
            scheduler.turn()
    has_ended = not caller._thread.is_alive()
    release.set()
    assert [reply.status for _, reply in scheduler.replies] == ["timeout", "timeout", 200]
    assert has_ended and hung == ["hung"]


def test_a_rank_that_is_closed_at_exit_leaves_a_server_that_it_knows_by_name() -> None:
    """By then Python's thread pools take no work, and asyncio looks names up in one."""
    work = """
import atexit, sys
from kvpoll.runtime import Layout, PrefillEndpoint, Settings
prefill = PrefillEndpoint(Settings(Layout((0,), 1, 1, 1, 16), bootstrap=sys.argv[1]))
prefill.wait_registered(30)
atexit.register(prefill.close)
"""
    with server() as target:
        processes.run(processes.python("-c", work, f"localhost:{target.port}"), forked=True)
        assert not len(target.table)


def test_a_call_is_not_repeated_unasked(scheduler: Scheduler, caller: Caller) -> None:
    """SGLang's server counts every PUT as a rank."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_S)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        caller.submit(address, lambda client: client.register(rank()), scheduler.hear("put"))
        with listener.accept()[0] as connection:
            assert connection.recv(65_536).startswith(b"PUT")
        scheduler.turn()
    assert scheduler.replies == [("put", Reply("refused"))], "a second try would have met silence"


def test_closing_cancels_a_call(scheduler: Scheduler, caller: Caller) -> None:
    called: queue.Queue[threading.Thread] = queue.Queue()

    async def hang(client: BootstrapClient) -> Reply:
        called.put(threading.current_thread())
        return await asyncio.Future()

    caller.submit("a:1", hang, scheduler.hear("late"))
    thread = called.get(timeout=WAIT_S)
    caller.close()
    assert not thread.is_alive() and not caller.submit("a:1", hang, scheduler.hear("late"))
    assert scheduler.posted.empty(), "nobody hears of it"


def test_a_call_that_raises_is_no_answer_and_others_go_on(
    scheduler: Scheduler, caller: Caller
) -> None:
    async def fail(client: BootstrapClient) -> Reply:
        raise KeyError("a defect")

    for _ in range(2):
        caller.submit("a:1", fail, scheduler.hear("failed"))
        scheduler.turn()
    assert scheduler.replies == [("failed", Reply(502, "KeyError in the call"))] * 2
