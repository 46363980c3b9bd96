"""The rule by which a full port makes room, the manual's table of limits, and the limits of the
metrics ports.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.raw_clients import RawClients, has_ended, read_to_end, trickle_until_ended
from support.waiting import until

from kvpoll.runtime.observability import metrics_server
from kvpoll.runtime.observability.metrics_server import MetricsServer
from kvpoll.runtime.operations.readiness import Board
from kvpoll.runtime.system.addresses import Address
from kvpoll.runtime.system.port_limits import BOOTSTRAP, CONTROL, KIB, METRICS, TCP, ConnectionLimit
from kvpoll.runtime.system.threads import Defects

GET = b"GET / HTTP/1.0\r\n\r\n"
OK = b"HTTP/1.0 200"


def test_a_host_that_floods_a_port_evicts_only_itself() -> None:
    limit = ConnectionLimit(4)
    assert limit.add("peer", host="a") is None
    assert [limit.add(number, host="b") for number in range(6)] == [None, None, None, 0, 1, 2]


def test_among_many_hosts_the_oldest_connection_makes_room() -> None:
    limit = ConnectionLimit(4)
    assert [limit.add(number, host) for number, host in enumerate("abcdd")] == [
        None,
        None,
        None,
        None,
        0,
    ]


def test_the_manual_states_the_limits() -> None:
    manual = (Path(__file__).parents[3] / "docs/security.md").read_text(encoding="utf-8")
    for name, limits in {
        "Control": CONTROL,
        "Bootstrap": BOOTSTRAP,
        "`tcp`": TCP,
        "Metrics": METRICS,
    }.items():
        (row,) = [line for line in manual.splitlines() if line.startswith(f"| {name} | Without ")]
        connections, size, time = row.split(" | ")[2:5]
        assert connections.split(",")[0] == str(limits.connections)
        assert size.startswith(f"{limits.request_bytes // KIB} KiB")
        assert time.startswith(f"{limits.request_s:g} s")


def echo(request: dict[str, Any], start: Any) -> list[bytes]:
    body = request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
    start("200 OK", [])
    return [body]


@pytest.fixture
def clients(capfd: pytest.CaptureFixture[str]) -> Iterator[RawClients]:
    """Clients of a metrics server, which they must not bring to record a defect or to print
    anything.
    """
    defects = Defects("metrics")
    with (
        closing(MetricsServer(echo, "127.0.0.1", 0, defects)) as server,
        RawClients(server.port) as made,
    ):
        yield made
    assert not defects.counts
    assert capfd.readouterr().err == ""


def test_only_open_connections_count(clients: RawClients) -> None:
    """A slow scrape was ended by the 16th request after it, even if all those had long been
    answered.
    """
    slow = clients.connect(b"GET")
    for _ in range(METRICS.connections + 1):
        assert read_to_end(clients.connect(GET)).startswith(OK)
    assert not has_ended(slow)
    held = [clients.connect(b"GET") for _ in range(METRICS.connections)]
    until(lambda: has_ended(slow), "the oldest makes room")
    assert not any(map(has_ended, held))
    assert read_to_end(clients.connect(GET)).startswith(OK)


def test_the_size_of_a_request(clients: RawClients) -> None:
    def response(size: int) -> bytes:
        return read_to_end(
            clients.connect(b"GET / HTTP/1.0\r\nA: ".ljust(size - 4, b"a") + b"\r\n\r\n")
        )

    assert response(METRICS.request_bytes).startswith(OK)
    assert response(METRICS.request_bytes + 1) == b""


@pytest.mark.parametrize("start", [b"GET /", b"POST / HTTP/1.0\r\nContent-Length: 4096\r\n\r\n"])
def test_a_trickle_does_not_extend_the_time(
    clients: RawClients, monkeypatch: pytest.MonkeyPatch, start: bytes
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(metrics_server, "METRICS", METRICS._replace(request_s=0.1))
        trickle_until_ended(clients.connect(start))
    assert read_to_end(clients.connect(GET)).startswith(OK)


def test_requests_beyond_the_burst_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(metrics_server, "BURST_S", 4000)
    monkeypatch.setattr(metrics_server, "QUEUE_S", 10_000)
    server = MetricsServer(echo, "127.0.0.1", 0, None, requests_per_s=1 / 1000)
    monkeypatch.setattr(server._closed, "wait", pauses.append)
    with closing(server), RawClients(server.port) as clients:
        for must_pause in (False, True):
            assert all(read_to_end(clients.connect(GET)).startswith(OK) for _ in range(4))
            assert bool(pauses) == must_pause


def test_a_deeply_nested_report_is_refused() -> None:
    body = b'{"a":'.ljust(4096, b"[")
    with (
        closing(Board(Address("127.0.0.1", 0), "token")) as board,
        RawClients(board.port) as clients,
    ):
        report = clients.connect(b"POST /report HTTP/1.0\r\nContent-Length: 4096\r\n\r\n" + body)
        assert read_to_end(report).startswith(b"HTTP/1.0 400")
