"""Endpoints in processes that are really stopped, killed and started again, while bytes are really
under way.

One side is a child process, the other lives here, where its memory can be looked into. The writer
is slowed down, so that a write is long enough to be struck in its middle.
"""

from __future__ import annotations

import ast
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from integration.endpoint_rank import (
    ALL,
    LAYOUT,
    LIMIT_S,
    NUMBERS,
    PAGES,
    PREFILLS,
    UNTOUCHED,
    count,
    fill,
    published,
    served,
    start_rank,
)
from support import processes
from support.manual_clock import ManualClock
from support.slow_transports import SLOW as SLOWED
from support.waiting import until

from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.runtime.hosting import host
from kvpoll.spec.protocol import load
from kvpoll.statemachine.ranks.host import Path as DataPath

HERE = Path(__file__).parent
SLOW = {"bytes_per_s": 4 << 20}
PATIENT = {**NUMBERS, "heartbeat_interval_s": 3.0}
"""For a writer that is to be stopped in the middle: it must not give decode up before, when this
process waits for a core.
"""
NIXL = pytest.param("nixl", marks=[pytest.mark.engines, pytest.mark.ci])


@pytest.fixture
def server() -> Iterator[BootstrapServer]:
    protocol = load()
    with BootstrapServer(protocol, protocol.profile("reference"), port=0) as made:
        yield made


def struck(child: Worker, decode: DecodeEndpoint, server: BootstrapServer, room: int) -> Any:
    """A request whose writer is stopped in the middle of its write."""
    fill(decode.pool, ALL, UNTOUCHED)
    child.call("admit", room)
    transfer = published(decode, server, room)
    assert child.call("send", room) == KVPoll.WaitingForInput
    until(lambda: count(decode.pool, ALL, PREFILLS), "the first bytes")
    child.pause()
    written = count(decode.pool, ALL, PREFILLS)
    assert written < PAGES * LAYOUT.page_bytes * 2, "some bytes are still to come"
    return transfer


def let_pass(clock: ManualClock, duration_s: float) -> None:
    """Advance the clock no faster than the wall clock, on which the other process runs."""
    time.sleep(duration_s)
    clock.advance(duration_s)


@pytest.mark.parametrize("end", [signal.SIGCONT, signal.SIGKILL])
def test_pages_under_a_stopped_writer_are_kept_until_it_is_proven_quiet(
    server: BootstrapServer, end: signal.Signals
) -> None:
    """shm: the writer itself puts the bytes there, so nothing but its word, or its death, gives the
    pages back.
    """
    child = start_rank("prefill", server.address, options=SLOW, numbers=PATIENT)
    settings = Settings(LAYOUT, name="D", numbers=NUMBERS, monitored=True)
    try:
        with ManualClock() as clock, DecodeEndpoint(settings) as decode:
            transfer = struck(child, decode, server, 1)
            transfer.abort("client left")
            assert (
                transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
                and transfer.failure == "client left"
            )
            transfer.release()
            # Twice drain_timeout_s, and longer than suspicion takes: a timer is no proof.
            clock.advance(1.5)
            assert not transfer.pages_free and not transfer.is_over
            assert decode.health()["quarantined_pages"] == PAGES
            assert (
                f'kvpoll_pages_quarantined{{node="D"}} {PAGES}.0' in decode.metrics.text().decode()
            )
            assert not decode.drain(0.1)
            child.signal(end)
            until(lambda: transfer.pages_free, "the proof", pause=partial(let_pass, clock))
            fill(decode.pool, ALL, UNTOUCHED)
            if end == signal.SIGCONT:
                ended = child.call("end", 1)
                assert ended["free"] and ended["poll"] == KVPoll.Failed
            assert count(decode.pool, ALL, UNTOUCHED) == PAGES * LAYOUT.page_bytes * 2, (
                "no byte came after that"
            )
            until(lambda: transfer.is_over, "its end", pause=partial(let_pass, clock))
            assert decode.health()["quarantined_pages"] == 0 and decode.violations == []
    finally:
        child.kill()


def test_where_decode_places_the_bytes_its_refusal_is_the_proof(server: BootstrapServer) -> None:
    """tcp: the pages come back although the writer is stopped, are used again, and what it sends
    later changes nothing.
    """
    child = start_rank("prefill", server.address, transport="tcp", options=SLOW, numbers=PATIENT)
    settings = Settings(LAYOUT, name="D", transport="tcp", numbers=NUMBERS, monitored=True)
    try:
        with DecodeEndpoint(settings) as decode:
            transfer = struck(child, decode, server, 1)
            transfer.abort("client left")
            assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            transfer.release()
            assert transfer.wait_pages_free(LIMIT_S), "fenced"
            fill(decode.pool, ALL, UNTOUCHED)
            child.resume()
            ended = child.call("end", 1)
            assert ended["poll"] == KVPoll.Failed and ended["free"]
            assert count(decode.pool, ALL, UNTOUCHED) == PAGES * LAYOUT.page_bytes * 2
            served(child, decode, server, 3)
            transfer = struck(child, decode, server, 4)
            child.kill()
            assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed, (
                "nobody aborts; the writer is not there any more"
            )
            transfer.release()
            assert transfer.wait_pages_free(LIMIT_S)
            assert decode.violations == [] and decode.health()["quarantined_pages"] == 0
    finally:
        child.kill()


@pytest.mark.parametrize("transport", ["shm", "tcp", NIXL])
def test_prefill_has_its_pages_back_from_a_decode_that_was_killed(
    server: BootstrapServer, transport: str
) -> None:
    """NIXL never says that a write to a process that has ended is over, and prefill kept those
    pages for good.
    """
    slowed: dict[str, Any] = {"transport": "nixl"}
    if transport in SLOWED:
        slowed = {"transport": SLOWED[transport], "options": SLOW}
    settings = Settings(LAYOUT, bootstrap=server.address, numbers=NUMBERS, monitored=True, **slowed)
    with PrefillEndpoint(settings) as prefill:
        prefill.wait_registered(LIMIT_S)
        child = start_rank("decode", server.address, transport=transport)
        try:
            transfer = prefill.admit(1)
            child.call("admit", 1)
            child.call("publish", 1)
            assert (
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            )
            child.pause()
            transfer.send(list(ALL), last=True)
            until(lambda: transfer.poll() == KVPoll.Transferring, "the write")
            assert not transfer.pages_free
        finally:
            child.kill()
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (transfer.failure or "").startswith(("decode_lost", "transfer_error"))
        transfer.release()
        assert transfer.wait_pages_free(LIMIT_S)
        assert prefill.health()["ok"] and prefill.violations == []


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_prefill_that_is_back_at_its_address_is_another_life(
    server: BootstrapServer, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killed in the middle of a write; its successor registers at the same server, and requests go
    on. Those that came between the two were sent to the dead one where nobody had seen its end, and
    waited for their deadline.
    """
    monkeypatch.setattr(host, "has_ended", lambda *life: False)  # as on another host
    first = start_rank("prefill", server.address, transport=transport, options=SLOW)
    second = None
    try:
        numbers = {**NUMBERS, "heartbeat_interval_s": 1.0}  # the second may wait for a core, too
        settings = Settings(LAYOUT, name="D", transport=transport, numbers=numbers, monitored=True)
        with DecodeEndpoint(settings) as decode:
            transfer = struck(first, decode, server, 1)
            first.kill()
            assert (
                transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
                and transfer.failure == "prefill_lost"
            )
            assert transfer.wait_pages_free(LIMIT_S)
            transfer.release()
            early = decode.admit(3, server.address)
            early.wait(KVPoll.WaitingForInput, timeout_s=0.5)
            second = start_rank("prefill", server.address, transport=transport)
            second.call("admit", 3)
            assert early.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            early.publish(list(ALL))
            second.call("send", 3)
            assert early.wait(timeout_s=LIMIT_S) == KVPoll.Success, early.failure
            early.release()
            served(second, decode, server, 2)
            assert second.call("close")
            assert decode.drain(LIMIT_S) and decode.violations == []
    finally:
        first.kill()
        if second is not None:
            second.kill()


@pytest.mark.slow
def test_a_prefill_that_was_replaced_may_only_be_stopped(server: BootstrapServer) -> None:
    """Its next life at the same address proved its end: of its 8 MiB, 4 came late into pages that
    were free. And decode forgot by which name it knew both when that one left: the pages never came
    back.
    """
    own_address, second = server.address, None
    first = start_rank("prefill", own_address, options=SLOW, numbers=PATIENT)
    server.host = "localhost"
    try:
        numbers = {**NUMBERS, "heartbeat_interval_s": 1.0, "heartbeat_max_silent": 5}
        with DecodeEndpoint(Settings(LAYOUT, name="D", numbers=numbers, monitored=True)) as decode:
            transfer = struck(first, decode, server, 1)
            former = decode.host.true_epoch(server.address)
            second = start_rank("prefill", own_address)
            assert (
                transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
                and transfer.failure == "prefill_lost"
            )
            transfer.release()
            heir = decode.admit(2, server.address)
            second.call("admit", 2)
            until(lambda: decode.host.true_epoch(server.address) > former, "its next life")
            assert not transfer.wait_pages_free(1.5), "nor does that one's word, three times by now"
            assert second.call("close")
            until(lambda: heir.poll() == KVPoll.Failed, "its goodbye")
            first.kill()
            assert transfer.wait_pages_free(LIMIT_S)
            assert decode.violations == []
    finally:
        first.kill()
        if second is not None:
            second.kill()


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", NIXL])
def test_pages_come_back_from_a_killed_prefill_that_has_no_successor(
    server: BootstrapServer, transport: str
) -> None:
    """It was told of them and had not written yet: over shm nobody saw its end, over nixl nobody
    ever does.

    There is no fence, and prefill asks for no grant, like that of fe572e7. So only its exit is
    proof.
    """
    child = start_rank("prefill", server.address, transport=transport)
    try:
        options = {"fence": False} if transport == "nixl" else {}
        settings = Settings(
            LAYOUT, name="D", transport=transport, options=options, numbers=NUMBERS, monitored=True
        )
        with ManualClock() as clock, DecodeEndpoint(settings) as decode:
            decode.host.path_to = lambda peer, epoch: DataPath(can_offer=False, can_ask=False)
            child.call("admit", 1)
            transfer = published(decode, server, 1)
            assert child.call("await_pages", 1) == KVPoll.WaitingForInput
            child.pause()
            clock.advance_until(lambda: transfer.poll() == KVPoll.Failed, "the end of the silence")
            assert transfer.failure == "prefill_lost"
            transfer.release()
            clock.advance(1.5)
            assert not transfer.pages_free, "it may wake up, and write"
            child.kill()
            until(
                lambda: transfer.pages_free, "the proof of its exit", pause=partial(let_pass, clock)
            )
            assert decode.violations == []
    finally:
        child.kill()


@pytest.mark.slow
def test_the_toy_engine_runs_as_its_page_says() -> None:
    example = HERE.parents[1] / "examples" / "toy_engine.py"
    nodes = ast.walk(ast.parse(example.read_text(encoding="utf-8")))
    assert sum(isinstance(node, ast.stmt) for node in nodes) < 65, "the example must stay short"
    ran = processes.run(processes.python(example), forked=True)
    assert ran.stderr == ""
    assert ran.stdout.splitlines() == [
        "decode 101: 2 pages right, tokens [31, 32, 33, 34]",
        "decode 102: 1 pages right, tokens [18, 19, 20, 21]",
        "decode 103: 3 pages right, tokens [12, 13, 14, 15]",
        "decode 104: Failed (the client left)",
        "prefill 101: Success (all sent)",
        "prefill 102: Success (all sent)",
        "prefill 103: Success (all sent)",
        "prefill 104: Failed (the client left)",
    ]
