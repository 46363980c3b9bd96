"""Endpoints whose peer is paused, killed or restarted in the middle of a write.

One side is a child process. The other runs in the test's process, which can read its memory. The
writer is slowed down, so that a write lasts long enough to be interrupted.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from integration.endpoint_rank import (
    ALL,
    LAYOUT,
    LIMIT_S,
    NUMBERS,
    PAGES,
    POOL_BYTES,
    UNTOUCHED,
    WRITTEN,
    assert_served,
    count,
    fill,
    published,
    start_rank,
)
from support.manual_clock import ManualClock
from support.slow_transports import SLOW as SLOWED
from support.waiting import until

from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.runtime.hosting import host
from kvpoll.spec.protocol import load

SLOW = {"bytes_per_s": 4 << 20}
PATIENT = {**NUMBERS, "heartbeat_interval_s": 3.0}
"""For a writer that will be paused. It must not give up on decode first, on a busy machine."""
NIXL = pytest.param("nixl", marks=[pytest.mark.engines, pytest.mark.ci])


@pytest.fixture
def server() -> Iterator[BootstrapServer]:
    protocol = load()
    with BootstrapServer(protocol, protocol.profile("reference"), port=0) as made:
        yield made


StartChild = Callable[..., Worker]


@pytest.fixture
def start_child(server: BootstrapServer) -> Iterator[StartChild]:
    """Starts ranks that use the server, and kills them after the test."""
    address = server.address
    with ExitStack() as cleanup:

        def start(role: str, **settings: Any) -> Worker:
            child = start_rank(role, address, **settings)
            cleanup.callback(child.kill)
            return child

        yield start


def pause_mid_write(
    child: Worker, decode: DecodeEndpoint, server: BootstrapServer, room: int
) -> Any:
    """Start a request, pause prefill in the middle of its write, and return decode's transfer."""
    fill(decode.pool, ALL, UNTOUCHED)
    child.call("admit", room)
    transfer = published(decode, server, room)
    assert child.call("send", room) == KVPoll.WaitingForInput
    until(lambda: count(decode.pool, ALL, WRITTEN), "the first bytes")
    child.pause()
    written = count(decode.pool, ALL, WRITTEN)
    assert written < POOL_BYTES, "some bytes are still to come"
    return transfer


def let_pass(clock: ManualClock, duration_s: float) -> None:
    """Advance the clock no faster than the wall clock, on which the other process runs."""
    time.sleep(duration_s)
    clock.advance(duration_s)


@pytest.mark.parametrize("end", [signal.SIGCONT, signal.SIGKILL])
def test_shm_keeps_the_pages_of_a_paused_writer_until_it_has_settled_or_died(
    server: BootstrapServer, start_child: StartChild, end: signal.Signals
) -> None:
    """The writer places the bytes itself, so decode cannot keep it out."""
    child = start_child("prefill", options=SLOW, numbers=PATIENT)
    settings = Settings(LAYOUT, name="D", numbers=NUMBERS, monitored=True, skip_checks=["prompt"])
    with ManualClock() as clock, DecodeEndpoint(settings) as decode:
        transfer = pause_mid_write(child, decode, server, 1)
        transfer.abort("client left")
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert transfer.failure == "client left"
        transfer.release()

        # Neither the drain timeout nor missed heartbeats show that the writer has stopped.
        clock.advance(1.5)
        assert not transfer.has_returned_pages
        assert not transfer.is_over
        assert decode.health()["quarantined_pages"] == PAGES
        assert f'kvpoll_pages_quarantined{{node="D"}} {PAGES}.0' in decode.metrics.text().decode()
        assert not decode.drain(0.1)

        child.signal(end)
        until(
            lambda: transfer.has_returned_pages,
            "the pages are free",
            pause=partial(let_pass, clock),
        )
        fill(decode.pool, ALL, UNTOUCHED)
        if end == signal.SIGCONT:
            ended = child.call("end", 1)
            assert ended["poll"] == KVPoll.Failed
            assert ended["free"]
        assert count(decode.pool, ALL, UNTOUCHED) == POOL_BYTES, "no byte arrives in free pages"

        until(lambda: transfer.is_over, "the transfer is over", pause=partial(let_pass, clock))
        assert decode.health()["quarantined_pages"] == 0
        assert decode.violations == []


def test_tcp_frees_the_pages_of_a_paused_writer_and_later_of_a_killed_one(
    server: BootstrapServer, start_child: StartChild
) -> None:
    """Decode places the bytes, so it can refuse what the writer sends later."""
    child = start_child("prefill", transport="tcp", options=SLOW, numbers=PATIENT)
    settings = Settings(
        LAYOUT, name="D", transport="tcp", numbers=NUMBERS, monitored=True, skip_checks=["prompt"]
    )
    with DecodeEndpoint(settings) as decode:
        transfer = pause_mid_write(child, decode, server, 1)
        transfer.abort("client left")
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        transfer.release()
        assert transfer.wait_pages_returned(LIMIT_S), "the writer is fenced"

        # The pages get a new owner before the writer resumes.
        fill(decode.pool, ALL, UNTOUCHED)
        child.resume()
        ended = child.call("end", 1)
        assert ended["poll"] == KVPoll.Failed
        assert ended["free"]
        assert count(decode.pool, ALL, UNTOUCHED) == POOL_BYTES
        assert_served(child, decode, server, 3)

        # The writer's death fails a transfer without an abort.
        transfer = pause_mid_write(child, decode, server, 4)
        child.kill()
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        transfer.release()
        assert transfer.wait_pages_returned(LIMIT_S)
        assert decode.health()["quarantined_pages"] == 0
        assert decode.violations == []


PREFILL_TRANSPORTS: dict[str, dict[str, Any]] = {
    "shm": {"transport": SLOWED["shm"], "options": SLOW},
    "tcp": {"transport": SLOWED["tcp"], "options": SLOW},
    "nixl": {"transport": "nixl"},
}


@pytest.mark.parametrize("transport", ["shm", "tcp", NIXL])
def test_prefill_gets_its_pages_back_from_a_killed_decode(
    server: BootstrapServer, start_child: StartChild, transport: str
) -> None:
    """NIXL never reports the end of a write to a dead process, so prefill kept those pages."""
    chosen = PREFILL_TRANSPORTS[transport]
    settings = Settings(LAYOUT, bootstrap=server.address, numbers=NUMBERS, monitored=True, **chosen)
    with PrefillEndpoint(settings) as prefill:
        prefill.wait_registered(LIMIT_S)
        child = start_child("decode", transport=transport)
        transfer = prefill.admit(1)
        child.call("admit", 1)
        child.call("publish", 1)
        assert transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput

        child.pause()
        transfer.send(list(ALL), last=True)
        until(lambda: transfer.poll() == KVPoll.Transferring, "the write")
        assert not transfer.has_returned_pages

        child.kill()
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert transfer.failure.startswith(("decode_lost", "transfer_error"))
        transfer.release()
        assert transfer.wait_pages_returned(LIMIT_S)
        assert prefill.health()["ok"]
        assert prefill.violations == []


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_restarted_prefill_serves_a_request_that_arrived_while_it_was_down(
    server: BootstrapServer,
    start_child: StartChild,
    transport: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If decode had not seen the exit, such a request went to the dead process and timed out."""
    monkeypatch.setattr(host, "has_ended", lambda *process: False)  # As on another host.
    first = start_child("prefill", transport=transport, options=SLOW)
    numbers = {**NUMBERS, "heartbeat_interval_s": 1.0}  # The successor may wait for a core, too.
    settings = Settings(
        LAYOUT,
        name="D",
        transport=transport,
        numbers=numbers,
        monitored=True,
        skip_checks=["prompt"],
    )
    with DecodeEndpoint(settings) as decode:
        transfer = pause_mid_write(first, decode, server, 1)
        first.kill()
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert transfer.failure == "prefill_lost"
        assert transfer.wait_pages_returned(LIMIT_S)
        transfer.release()

        early = decode.admit(3, server.address)
        early.wait(KVPoll.WaitingForInput, timeout_s=0.5)
        second = start_child("prefill", transport=transport)
        second.call("admit", 3)
        assert early.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        early.publish(list(ALL))
        second.call("send", 3)
        assert early.wait(timeout_s=LIMIT_S) == KVPoll.Success, early.failure
        early.release()

        assert_served(second, decode, server, 2)
        assert second.call("close")
        assert decode.drain(LIMIT_S)
        assert decode.violations == []


@pytest.mark.slow
def test_a_successor_does_not_free_the_pages_of_a_prefill_that_is_only_paused(
    server: BootstrapServer, start_child: StartChild
) -> None:
    """A restart does not prove that the old process has stopped writing.

    Decode once assumed so, and 4 of 8 MiB arrived in free pages. It also forgot the name by which
    it knew both processes when the successor left, so the pages never came back.
    """
    first = start_child("prefill", options=SLOW, numbers=PATIENT)
    server.host = "localhost"  # Decode knows the server by another name than the prefills do.
    numbers = {**NUMBERS, "heartbeat_interval_s": 1.0, "heartbeat_max_silent": 5}
    with DecodeEndpoint(
        Settings(LAYOUT, name="D", numbers=numbers, monitored=True, skip_checks=["prompt"])
    ) as decode:
        transfer = pause_mid_write(first, decode, server, 1)
        first_epoch = decode.host.true_epoch(server.address)
        second = start_child("prefill")
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert transfer.failure == "prefill_lost"
        transfer.release()

        later = decode.admit(2, server.address)
        second.call("admit", 2)
        until(lambda: decode.host.true_epoch(server.address) > first_epoch, "the successor's epoch")
        assert not transfer.wait_pages_returned(1.5), "the successor's answers settle nothing"

        assert second.call("close")
        until(lambda: later.poll() == KVPoll.Failed, "the successor's goodbye")
        first.kill()
        assert transfer.wait_pages_returned(LIMIT_S)
        assert decode.violations == []


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", NIXL])
def test_pages_come_back_from_a_killed_prefill_that_has_no_successor(
    server: BootstrapServer, start_child: StartChild, transport: str
) -> None:
    """Prefill knows the pages but has not written yet, so no transport reports its death.

    There is no fence, and decode is made to require no grant. So only prefill's exit can free the
    pages.
    """
    child = start_child("prefill", transport=transport)
    options = {"fence": False} if transport == "nixl" else {}
    settings = Settings(
        LAYOUT,
        name="D",
        transport=transport,
        options=options,
        numbers=NUMBERS,
        monitored=True,
        skip_checks=["prompt"],
    )
    with ManualClock() as clock, DecodeEndpoint(settings) as decode:
        decode.host.write_guard = ""
        child.call("admit", 1)
        transfer = published(decode, server, 1)
        assert child.call("await_pages", 1) == KVPoll.WaitingForInput

        child.pause()
        clock.advance_until(lambda: transfer.poll() == KVPoll.Failed, "the heartbeats time out")
        assert transfer.failure == "prefill_lost"
        transfer.release()
        clock.advance(1.5)
        assert not transfer.has_returned_pages, "prefill may still resume and write"

        child.kill()
        until(
            lambda: transfer.has_returned_pages, "the exit is seen", pause=partial(let_pass, clock)
        )
        assert decode.violations == []
