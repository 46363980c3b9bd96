"""``close`` comes at the worst moment, and still ends everything."""

from __future__ import annotations

import multiprocessing
import os
import pkgutil
import queue
import socket
import sys
import threading
import time
from contextlib import ExitStack
from typing import Any

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage
from support.manual_clock import ManualClock
from support.own_process import listening
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, KVPoll, Settings, TransferError
from kvpoll.runtime.system.own_host import has_ended

ORDERLY_LIMIT_S = 0.5
CLOSE_LIMIT_S = ORDERLY_LIMIT_S + 2.0


@pytest.fixture
def short_limits(monkeypatch):
    """``close`` gives up its orderly part sooner. It has as much time as usual to end
    the threads.
    """
    monkeypatch.setattr("kvpoll.runtime.api.rank_endpoint.ORDERLY_LIMIT_S", ORDERLY_LIMIT_S)
    monkeypatch.setattr("kvpoll.runtime.api.rank_endpoint.CLOSE_LIMIT_S", CLOSE_LIMIT_S)


def thread_of(endpoint: DecodeEndpoint) -> threading.Thread:
    found: queue.Queue[threading.Thread] = queue.Queue()
    endpoint.do(lambda: found.put(threading.current_thread()))
    return found.get(timeout=LIMIT_S)


class Interrupted(dict[Any, Any]):
    """A table whose first entry is interrupted by a call, as by a signal handler or
    another thread.
    """

    def __init__(self, call: Any) -> None:
        super().__init__()
        self.calls = [call]

    def __setitem__(self, *given: Any) -> None:
        if self.calls:
            self.calls.pop()()
        super().__setitem__(*given)


def within_limit(work: Any) -> None:
    """Run it in a thread that must end."""
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join(LIMIT_S)
    assert not thread.is_alive(), "it hangs"


def test_a_signal_handler_closes_while_its_thread_hands_over_pages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """SIGTERM came while a long prompt was published, and the handler waited for the lock that its
    own thread held.
    """
    with Stage() as stage:
        _, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        give = target._give

        def interrupted(pages: Any) -> None:
            stage.decode.close()
            give(pages)

        monkeypatch.setattr(target, "_give", interrupted)
        within_limit(lambda: target.publish([1, 2]))
        assert target.poll() == KVPoll.Failed and target.failure == "endpoint_closed"


def test_a_signal_handler_closes_while_its_thread_writes_a_log_line(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The endpoint's thread waited for the lock of that line, and the handler for the thread."""
    endpoint = DecodeEndpoint(Settings(LAYOUT))
    target = endpoint.admit(1, "127.0.0.1:9")
    until(lambda: endpoint.rank.rooms, "its room being open")
    lock, thread = caplog.handler.lock, thread_of(endpoint)
    assert lock is not None
    with lock:
        endpoint.close()
        assert not thread.is_alive() and target.failure == "endpoint_closed"
    assert "cause=endpoint_closed" in caplog.text, "it is said afterwards"


def test_close_ends_all_threads_beside_a_router_that_names_ever_new_engines() -> None:
    """Each had a thread and a client for good, and ``close`` returned while they ran."""
    threads = set(threading.enumerate())
    endpoint = DecodeEndpoint(Settings(LAYOUT))
    hundreds = threading.Event()
    thread = thread_of(endpoint)

    def route() -> None:
        for room in range(1, 1 << 40):
            endpoint.admit(room, f"127.0.{room >> 8 & 255}.{room & 255}:9")
            if room == 500:
                hundreds.set()
            if not thread.is_alive():
                return

    router = threading.Thread(target=route, daemon=True)
    router.start()
    assert hundreds.wait(LIMIT_S)
    endpoint.close()
    assert set(threading.enumerate()) - threads <= {router}
    router.join(LIMIT_S)
    assert not endpoint.transfers or {each.failure for each in endpoint.transfers.values()} == {
        "endpoint_closed"
    }


def test_close_ends_a_call_to_a_server_that_hangs() -> None:
    """Its thread and its socket stayed until the call's own time limit."""
    threads = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(LIMIT_S)
        endpoint = DecodeEndpoint(Settings(LAYOUT))
        endpoint.admit(1, f"127.0.0.1:{server.getsockname()[1]}")
        with server.accept()[0] as connection:
            connection.settimeout(LIMIT_S)
            assert connection.recv(65_536).startswith(b"GET /route")
            endpoint.close()
            assert set(threading.enumerate()) <= threads
            assert connection.recv(1) == b""


def test_nothing_is_admitted_while_the_endpoint_closes() -> None:
    """A request that came between the look and the entry was Bootstrapping for ever."""
    endpoint = DecodeEndpoint(Settings(LAYOUT))
    endpoint.client._arriving = Interrupted(endpoint.close)
    assert endpoint.admit(1, "127.0.0.1:9").failure == "endpoint_closed"
    assert not endpoint.transfers


def test_a_forked_child_is_told_and_its_parent_serves_on() -> None:
    """The child has the object and none of its threads: whatever it ordered was never done."""
    with Stage(transport="shm") as stage:
        stage.served()
        child = os.fork()
        if not child:
            told = 1
            try:
                stage.decode.do(print)
            except TransferError as error:
                told = 0 if "make endpoints after the fork" in str(error) else 2
            stage.decode.close()
            os._exit(told)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        stage.served()


def test_a_forked_child_keeps_no_port_of_its_parent() -> None:
    """While a worker lived, nobody could listen where its parent had, and peers went on talking to
    nobody.
    """
    forks = multiprocessing.get_context("fork")
    here, there = forks.Pipe()
    with ExitStack() as stack:
        with socket.create_server(("127.0.0.1", 0)) as engines_own, Stage(transport="tcp") as stage:
            control = int(stage.decode.host.plane.endpoint.rpartition(":")[2])
            ports = control, stage.server.port, stage.decode.serve_metrics(0)
            peer = stack.enter_context(socket.create_connection(("127.0.0.1", control), LIMIT_S))
            assert peer.recv(1), "ZeroMQ greets"
            child = forks.Process(
                target=lambda: (there.send(engines_own.getsockname()), there.recv())
            )
            child.start()
            stack.callback(child.join)
            stack.callback(child.kill)
            assert here.poll(LIMIT_S) and here.recv() == engines_own.getsockname()
            stage.served()
        for port in ports:
            socket.create_server(("127.0.0.1", port)).close()
        until(lambda: not peer.recv(100), "the end of the connection")


def test_a_callback_that_leaves_the_process_leaves_nothing_but_itself() -> None:
    """SystemExit and CancelledError are no Exception, and ended the endpoint's thread."""

    def leave(*told: Any) -> None:
        sys.exit("a callback")

    with Stage() as stage:
        transfer = stage.decode.admit(77, stage.address, on_poll=leave)
        transfer.abort()
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        stage.decode.do(sys.exit, "an order")
        stage.served()
        assert (
            stage.decode.callback_errors == 1
            and stage.decode.host.loop.failed["SystemExit: an order"] == 1
        )


def test_close_ends_the_thread_although_a_request_cannot_be_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def raises(*order: Any) -> None:
        raise LookupError("a defect")

    endpoint = DecodeEndpoint(Settings(LAYOUT))
    thread, address = (
        thread_of(endpoint),
        ("127.0.0.1", int(endpoint.host.plane.endpoint.rpartition(":")[2])),
    )
    assert address in listening()
    transfer = endpoint.admit(1, "127.0.0.1:9")
    monkeypatch.setattr(endpoint.rank, "abort", raises)
    monkeypatch.setattr(endpoint.host, "close", raises)
    endpoint.close()
    endpoint.close()
    assert not thread.is_alive() and address not in listening()
    assert transfer.poll() == KVPoll.Failed


@pytest.mark.parametrize(
    "inside", ["kvpoll.runtime.system.wakeups.signal", "kvpoll.runtime.api.transfer.Transfer._give"]
)
def test_a_signal_handler_closes_all_of_it_whatever_call_it_has_interrupted(
    monkeypatch: pytest.MonkeyPatch, inside: str
) -> None:
    """The endpoint's thread waited for a lock of the interrupted call, and ``close`` for that
    thread, in vain.
    """
    real, caller, states = pkgutil.resolve_name(inside), threading.current_thread(), []

    def interrupted(*given: object) -> None:
        if threading.current_thread() is caller:
            monkeypatch.undo()
            stage.decode.close()
            states.append(stage.decode.health()["state"])
        real(*given)

    with Stage() as stage:
        _, target = stage.admit(
            on_poll=lambda end, poll: poll == KVPoll.Failed and (end.abort(), end.release())
        )
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        until(lambda: not stage.decode._plane._is_woken, "a loop that has to be woken")
        monkeypatch.setattr(inside, interrupted)
        target.publish([0])
    assert states == ["closed"]


def test_a_callback_may_close_its_endpoint() -> None:
    with Stage() as stage:
        _, target = stage.admit(on_poll=lambda end, poll: stage.decode.close())
        assert (
            target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and target.failure == "endpoint_closed"
        )
        until(
            lambda: not any(each.name.startswith("kvpoll D") for each in threading.enumerate()),
            "its threads ending",
        )
        assert stage.decode.callback_errors == 0


def test_a_request_that_reaches_the_rank_after_close_began_fails_as_closed() -> None:
    with DecodeEndpoint(Settings(LAYOUT)) as endpoint:
        may_go_on = threading.Event()
        endpoint.do(may_go_on.wait, LIMIT_S)
        endpoint.do(endpoint.rank.drain)  # as close does, here between admit's check and its turn
        transfer = endpoint.admit(1, "127.0.0.1:9")
        endpoint.client.is_closed = True
        may_go_on.set()
        transfer.wait(timeout_s=LIMIT_S)
        assert transfer.failure == "endpoint_closed"


@pytest.mark.parametrize("step", ["admit", "abort"])
def test_close_ends_the_thread_however_deep_the_queue_is(step, monkeypatch, short_limits):
    """Slow steps stand for a deep queue: opening or aborting all of it would take twice
    the limit.
    """
    endpoint = DecodeEndpoint(Settings(LAYOUT))
    thread, real, done, goodbyes, count = (
        thread_of(endpoint),
        getattr(endpoint.rank, step),
        [],
        [],
        2000,
    )

    def slow(*given):
        time.sleep(2 * CLOSE_LIMIT_S / count)
        done.append(real(*given))

    monkeypatch.setattr(endpoint.rank, step, slow)
    monkeypatch.setattr(endpoint.rank, "say_goodbye", lambda: goodbyes.append(True))
    transfers = [endpoint.admit(room + 1, "127.0.0.1:9") for room in range(count)]
    if step == "abort":
        thread_of(endpoint)
    endpoint.close()
    assert not thread.is_alive() and 0 < len(done) < count
    assert {transfer.failure for transfer in transfers} == {"endpoint_closed"}
    assert not goodbyes, "a rank with live rooms cannot promise that it writes no more"


def test_a_request_that_is_refused_during_close_is_logged_by_its_own_thread(caplog):
    """Otherwise a busy router decides how long ``close`` takes."""
    endpoint, may_go_on = DecodeEndpoint(Settings(LAYOUT)), threading.Event()
    endpoint.do(may_go_on.wait, LIMIT_S)
    closer = threading.Thread(target=endpoint.close)
    closer.start()
    until(lambda: endpoint.log._held is not None, "close waiting for the thread")
    endpoint.admit(1, "127.0.0.1:9")
    may_go_on.set()
    closer.join(LIMIT_S)
    assert [each.thread for each in caplog.records if "endpoint_closed" in each.message] == [
        threading.get_ident()
    ]


def test_a_closed_endpoint_keeps_nothing_of_the_requests_that_it_refuses():
    endpoint = DecodeEndpoint(Settings(LAYOUT))
    endpoint.close()
    before = len(endpoint.host.loop._posted)
    assert endpoint.admit(1, "127.0.0.1:9", on_poll=print).failure == "endpoint_closed"
    assert len(endpoint.host.loop._posted) == before


def test_pages_stay_quarantined_if_prefill_runs_out_of_time_to_abort_its_write(
    monkeypatch, short_limits
):
    with ManualClock() as clock, Stage(moving=False, numbers=SOON) as stage:
        stage.prefill.admit(99)  # its abort takes all the time
        source, target = stage.ready()
        source.send([0, 1], last=True)
        until(lambda: source.poll() == KVPoll.Transferring, "the write being posted")
        stage.one_range()
        real, aborted = stage.prefill.rank.abort, []

        def slow(pair, cause):
            until(lambda: stage.prefill.host.loop.stopped, "close running out of time")
            aborted.append(pair[0])
            real(pair, cause)

        stop_writing = stage.prefill.transport.close
        monkeypatch.setattr(stage.prefill.rank, "abort", slow)
        # a write that cannot be interrupted
        monkeypatch.setattr(stage.prefill.transport, "close", lambda: None)
        stage.prefill.close()
        assert aborted == [99] and source.failure == "endpoint_closed"
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        clock.advance(0.5)
        assert (
            stage.fabric.under_way
            and not source.has_returned_pages
            and not target.has_returned_pages
        )
        assert not has_ended(stage.prefill.node, stage.prefill.epoch), (
            "decode would take that as proof of an exit"
        )
        stop_writing()
        clock.advance_until(lambda: target.has_returned_pages)
