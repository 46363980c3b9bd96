"""An unexpected exception in any thread fails the affected requests only, or turns health to not
ok.
"""

from __future__ import annotations

import itertools
import queue
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, REFERENCE, SOON, Stage, over
from support.manual_clock import ManualClock
from support.markers import quick
from support.own_process import listening
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, Settings
from kvpoll.runtime.bootstrap import client
from kvpoll.runtime.bootstrap.client import BootstrapClient, ask
from kvpoll.runtime.hosting.guard import Guard
from kvpoll.runtime.observability.trace_file import TraceFile
from kvpoll.runtime.system import threads
from kvpoll.runtime.transports.capabilities import Capabilities
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.shm import owner as shm_owner
from kvpoll.runtime.transports.shm import writer as shm_writer
from kvpoll.runtime.transports.tcp import owner as tcp_owner
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Peer

ERRORS = [MemoryError, SystemExit]


class Fault:
    """Makes a function raise in the threads whose names begin with ``thread``, ``times`` times."""

    def __init__(self, patch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
        self._patch, self._caplog = patch, caplog
        self.fired = 0

    def inject(
        self,
        owner: Any,
        name: str,
        thread: str,
        error: type[BaseException] = MemoryError,
        times: float = 1,
        when: Callable[..., bool] = lambda *arguments: True,
    ) -> None:
        real, self.times, self.text = getattr(owner, name), times, f"{error.__name__}: injected"

        def faulty(*arguments: Any, **named: Any) -> Any:
            if (
                self.fired < self.times
                and threading.current_thread().name.startswith(thread)
                and when(*arguments)
            ):
                self.fired += 1
                raise error("injected")
            return real(*arguments, **named)

        self._patch.setattr(owner, name, faulty)

    def assert_reported(self, defects: Callable[[], Any]) -> None:
        until(
            lambda: defects() and self.text in self._caplog.text,
            "the defect is reported and logged",
        )
        assert self.fired and list(defects()) == [self.text]

    def assert_survived(self, endpoint: Any) -> None:
        self.assert_reported(lambda: endpoint.health()["defects"])
        assert (endpoint.health()["ok"], endpoint.health()["broken_threads"]) == (True, [])


@pytest.fixture
def fault(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Fault:
    return Fault(monkeypatch, caplog)


def fails(stage: Stage, pages: tuple[int, ...] = (0, 1)) -> str:
    """Run a request that must fail on both sides and return its pages. Returns
    prefill's failure.
    """
    source, target = stage.ready(pages)
    source.send(pages, last=True)
    assert source.wait(timeout_s=LIMIT_S) == target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
    over(source, target)
    return str(source.failure)


def status_of(url: str) -> int | None:
    """None if the connection ends without a response."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            url, timeout=LIMIT_S
        ) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except OSError:
        return None


@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_every_thread_that_serves_a_request_reports_its_defects(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, start = [], threading.Thread.start
    monkeypatch.setattr(
        threading.Thread, "start", lambda thread: (started.append(thread), start(thread))
    )
    with Stage(transport=transport) as stage:
        stage.served()
        assert status_of(f"http://127.0.0.1:{stage.decode.serve_metrics(0)}/metrics") == 200
    assert (
        len(started) > 5
        and [thread.name for thread in started if not isinstance(thread, threads.Thread)] == []
    )


@pytest.mark.parametrize("recover", [None, lambda reason: [][0]])
def test_a_thread_that_cannot_recover_turns_health_to_not_ok(recover: Any) -> None:
    with DecodeEndpoint(Settings(LAYOUT)) as endpoint:
        endpoint.do(lambda: threads.Thread("new", lambda: 1 / 0, recover).start())
        until(lambda: not endpoint.health()["ok"], "health is not ok")
        assert endpoint.health()["broken_threads"] == ["new"]
        assert endpoint.health()["defects"][0] == "ZeroDivisionError: division by zero"


# -- the endpoint's thread


@pytest.mark.parametrize("error", ERRORS)
def test_the_endpoint_survives_an_exception_while_it_waits(
    fault: Fault, error: type[BaseException]
) -> None:
    with Stage(transport="tcp") as stage:
        fault.inject(stage.decode.host.plane, "wait", "kvpoll D", error)
        stage.served()
        fault.assert_survived(stage.decode)
        stage.served()


def test_health_is_not_ok_while_a_thread_fails_at_every_step(
    fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threads, "PAUSE_S", 0.005)
    with Stage(transport="tcp") as stage:
        fault.inject(stage.decode.host.loop, "turn", "kvpoll D", times=float("inf"))
        stage.decode.host.plane.wake()
        until(lambda: not stage.decode.health()["ok"], "health is not ok")
        assert stage.decode.health()["broken_threads"] == [f"kvpoll {stage.decode.node}"]
        fault.times = 0
        stage.served()
        fault.assert_survived(stage.decode)


def test_a_message_that_raises_fails_its_request(fault: Fault) -> None:
    with Stage(transport="tcp") as stage:
        fault.inject(
            stage.decode.rank,
            "receive",
            "kvpoll D",
            when=lambda message: type(message).__name__ == "Status",
        )
        source, target = stage.ready()
        source.send((0, 1), last=True)
        assert (target.wait(timeout_s=LIMIT_S), target.failure) == (KVPoll.Failed, "internal_error")
        over(source, target)
        fault.assert_survived(stage.decode)
        stage.served()


@pytest.mark.parametrize("name", ["_plan", "connect"])
def test_a_write_that_cannot_be_posted_returns_its_pages(fault: Fault, name: str) -> None:
    with Stage(transport="tcp") as stage:
        stage.served()
        fault.inject(stage.prefill.transport, name, "kvpoll ")
        assert "injected" in fails(stage)
        fault.assert_survived(stage.prefill)
        stage.served()


def test_a_poll_of_a_write_that_raises_fails_its_request(fault: Fault) -> None:
    with Stage(moving=False) as stage:
        source, target = stage.ready()
        source.send((0, 1), last=True)
        until(lambda: len(stage.prefill.host.writes), "the write is posted")
        fault.inject(stage.prefill.host.writes, "_poll_one", "kvpoll ")
        stage.moving = True  # only a write that has changed is polled
        assert (source.wait(timeout_s=LIMIT_S), source.failure) == (KVPoll.Failed, "internal_error")
        over(source, target)
        fault.assert_survived(stage.prefill)
        stage.served()


def test_the_closing_thread_closes_the_rest_after_an_exception(fault: Fault, tmp_path) -> None:
    before = listening()
    endpoint = DecodeEndpoint(Settings(LAYOUT, name="D", transport="tcp", trace=tmp_path / "trace"))
    endpoint.serve_metrics(0)
    fault.inject(TraceFile, "close", "kvpoll-close")
    endpoint.do(endpoint.close)
    fault.assert_reported(lambda: endpoint.health()["defects"])
    until(lambda: listening() <= before, "the end of all listeners")
    assert (endpoint.health()["ok"], endpoint.health()["state"]) == (False, "closed")
    endpoint._trace.close()


def test_health_is_not_ok_if_the_closing_thread_cannot_start(fault: Fault) -> None:
    endpoint = DecodeEndpoint(Settings(LAYOUT, name="D"))
    fault.inject(threads.Thread, "start", "kvpoll D", RuntimeError)
    endpoint.do(endpoint.close)
    fault.assert_reported(lambda: endpoint.health()["defects"])
    assert not endpoint.health()["ok"]
    endpoint._close()


# -- transports

WRITES = {
    "tcp: planning": ("tcp", Plan, "until_taken", "kvpoll-tcp-to-", "prefill"),
    "tcp: connecting": ("tcp", tcp, "resolve_all", "kvpoll-tcp-to-", "prefill"),
    "tcp: framing": ("tcp", tcp, "_frame_limits", "kvpoll-tcp-to-", "prefill"),
    "tcp: sending": ("tcp", Plan, "send", "kvpoll-tcp-to-", "prefill"),
    "tcp: checking": ("tcp", tcp.TcpPeer, "landed", "kvpoll-tcp-to-", "prefill"),
    "tcp: bookkeeping": ("tcp", PostedWrites, "hold", "kvpoll-tcp-to-", "prefill"),
    "tcp: accepting": ("tcp", tcp_owner.Lane, "__init__", "kvpoll-tcp-owner", "decode"),
    "tcp: starting a lane": ("tcp", threads.Thread, "start", "kvpoll-tcp-owner", "decode"),
    "tcp: greeting": ("tcp", tcp_owner.Receiver, "admit", "kvpoll-tcp-lane", "decode"),
    "tcp: receiving": ("tcp", Payload, "move", "kvpoll-tcp-lane", "decode"),
    "shm: planning": ("shm", Plan, "until_taken", "kvpoll-shm-to-", "prefill"),
    "shm: mapping": ("shm", shm_writer, "Mapping", "kvpoll-shm-to-", "prefill"),
    "shm: copying": ("shm", Plan, "copy_watching", "kvpoll-shm-to-", "prefill"),
    "shm: accepting": ("shm", shm_owner._Client, "__init__", "kvpoll-shm-owner", "decode"),
    "shm: greeting": ("shm", socket, "send_fds", "kvpoll-shm-owner", "decode"),
}


@pytest.mark.parametrize("error", quick(ERRORS, ERRORS[0]))
@pytest.mark.parametrize("place", WRITES)
def test_an_exception_in_a_transport_fails_one_request(
    fault: Fault, place: str, error: type[BaseException]
) -> None:
    transport, owner, name, thread, side = WRITES[place]
    with Stage(transport=transport) as stage:
        fault.inject(owner, name, thread, error)
        assert fails(stage).startswith("transfer_error")
        fault.assert_survived(getattr(stage, side))
        stage.served()


@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_an_idle_writer_thread_survives_an_exception(fault: Fault, transport: str) -> None:
    with Stage(transport=transport) as stage:
        stage.served()
        [peer] = stage.prefill.transport.peers
        fault.inject(peer, "_idle", f"kvpoll-{transport}-to-")
        peer.nudge()
        fault.assert_survived(stage.prefill)
        stage.served()


def test_the_second_connection_of_a_long_write_survives_an_exception(fault: Fault) -> None:
    layout, pages = (
        Layout((0, 1), pages=40, page_tokens=64, heads=16, head_dim=128, rows=2, weights="test"),
        tuple(range(40)),
    )
    assert layout.total_bytes > 2 * tcp.FRAME_BYTES
    with Stage(transport="tcp", layout=layout) as stage:
        stage.served()
        [peer] = stage.prefill.transport.peers
        first = peer.begin
        peer.begin = lambda *given: (
            until(lambda: fault.fired, "the other thread takes a frame"),
            first(*given),
        )[1]
        fault.inject(peer._second, "_send_whole", "kvpoll-tcp-to-")
        assert "injected" in fails(stage, pages)
        fault.assert_survived(stage.prefill)
        stage.served(pages)


def test_the_shm_owner_keeps_watching_a_writer_after_an_exception(fault: Fault) -> None:
    with Stage(transport="shm") as stage:
        stage.served()
        listener, life = stage.decode.transport._listener, (stage.prefill.node, stage.prefill.epoch)
        fault.inject(shm_owner, "accept", "kvpoll-shm-owner")
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as other:
            other.connect(listener.address)
            fault.assert_survived(stage.decode)
        stage.served()
        assert not listener.fence(*life), "the writer still has the memory"
        stage.prefill.close()
        until(lambda: listener.fence(*life), "its end is seen")


def test_a_part_that_an_engine_still_holds_keeps_its_pages_after_an_exception(fault: Fault) -> None:
    has_landed, writes = threading.Event(), PostedWrites(lambda: None)

    class Engine(Peer):
        def begin(self, part: Any, tag: Any) -> None: ...
        def landed(self, ticket: Any) -> bool:
            return has_landed.is_set()

    peer, defects = Engine("engine", "D", writes, None, iter, 2), threads.Defects("P")
    fault.inject(peer, "_idle", "engine", when=lambda: peer.holds > 0)
    first, second = (writes.add(Write(None, ["part"])) for _ in range(2))
    with defects.collecting():
        peer.submit(first)
    fault.assert_reported(lambda: defects.counts)
    until(lambda: not first.is_pending, "the write fails")
    peer.submit(second)
    until(lambda: peer.holds == 2, "the thread goes on")
    assert first.progress == ("failed", False, fault.text)
    has_landed.set()
    until(lambda: first.progress.drained and second.progress.state == "done", "both end")
    peer.end("over")
    assert peer.join(LIMIT_S)


@pytest.mark.parametrize("error", ERRORS)
def test_a_fence_that_raises_is_not_taken_as_proof(
    fault: Fault, error: type[BaseException]
) -> None:
    with DecodeEndpoint(Settings(LAYOUT)) as endpoint:

        class Fencing(SimpleNamespace):
            def capabilities(self) -> Capabilities:
                return Capabilities(fence=self)

        transport = Fencing(caps=endpoint.transport.caps, close_generation=abs)
        results = queue.Queue()
        guard = Guard(endpoint.host.loop, transport)
        fault.inject(transport, "close_generation", "kvpoll-fence", error)
        guard.close(0, results.put)
        assert (results.get(timeout=LIMIT_S), guard.closed_below) == (False, 0)
        fault.assert_survived(endpoint)
        guard.close(0, results.put)
        assert (results.get(timeout=LIMIT_S), guard.closed_below) == (True, 1)


# -- HTTP


@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("name", ["__init__", "__aenter__", "topology"])
def test_the_http_thread_survives_an_exception(
    fault: Fault, name: str, error: type[BaseException]
) -> None:
    with Stage(transport="tcp", numbers=SOON) as stage:
        is_decode = lambda *arguments: threads.current() is stage.decode.host.loop.defects  # noqa: E731
        fault.inject(BootstrapClient, name, "kvpoll http", error, when=is_decode)
        stage.served()
        fault.assert_survived(stage.decode)


def test_the_event_loop_of_the_http_thread_survives_an_exception(fault: Fault) -> None:
    with Stage(transport="tcp") as stage:
        loop = stage.decode.host.lookups.caller._loop
        fault.inject(loop, "_run_once", "kvpoll http")
        loop.call_soon_threadsafe(int)
        fault.assert_survived(stage.decode)
        stage.served()


def test_a_name_lookup_that_raises_fails_its_call_only(fault: Fault) -> None:
    with Stage(transport="tcp") as stage, stage.decode.host.loop.defects.collecting():
        fault.inject(client.socket, "getaddrinfo", "kvpoll http look-up")
        by_name = BootstrapClient(f"localhost:{stage.server.port}", REFERENCE)
        assert [ask(by_name, BootstrapClient.health).status for _ in range(2)] == ["refused", 200]
        fault.assert_survived(stage.decode)


def test_the_bootstrap_server_keeps_its_port_and_tables_when_its_event_loop_dies(
    fault: Fault,
) -> None:
    with Stage(transport="tcp") as stage:
        loop, epoch = stage.server._loop, stage.server.epoch
        fault.inject(loop, "_run_once", "bootstrap ")
        loop.call_soon_threadsafe(int)
        fault.assert_reported(lambda: stage.server.defects.counts)
        assert status_of(f"http://{stage.address}/ready") == 200
        assert (
            stage.server.epoch,
            stage.server.metrics.get_sample_value("kvpoll_bootstrap_defects"),
        ) == (epoch, 1)
        stage.served()
    assert status_of(f"http://{stage.address}/health") is None


def test_prefill_is_not_ok_while_its_bootstrap_server_fails(fault: Fault) -> None:
    with ManualClock() as clock, Stage(transport="tcp", numbers=SOON) as stage:
        fault.inject(stage.server.entries, "expire", "bootstrap ", times=float("inf"))
        assert status_of(f"http://{stage.address}/health") == 500
        fault.assert_reported(lambda: stage.server.defects.counts)
        clock.advance_until(lambda: stage.prefill.health()["bootstrap_down"], "prefill notices")
        assert not stage.prefill.health()["ok"]
        fault.times = 0
        clock.advance_until(lambda: stage.prefill.health()["ok"], "prefill is ok again")
        stage.served()
        stage.server.close()
        clock.advance_until(
            lambda: not stage.prefill.health()["ok"], "prefill notices that the server has ended"
        )
        assert (
            stage.prefill.health()["bootstrap_down"] and not stage.decode.health()["bootstrap_down"]
        )


@pytest.mark.parametrize("thread", ["kvpoll-metrics-server", "kvpoll-metrics-request"])
def test_the_metrics_server_survives_an_exception(fault: Fault, thread: str) -> None:
    with DecodeEndpoint(Settings(LAYOUT)) as endpoint:
        url = f"http://127.0.0.1:{endpoint.serve_metrics(0)}/metrics"
        owner, name, status = (
            (threads.Thread, "start", None)
            if "server" in thread
            else (endpoint, "last_status", 500)
        )
        fault.inject(owner, name, thread)
        assert list(map(status_of, itertools.repeat(url, 2))) == [status, 200]
        fault.assert_survived(endpoint)
