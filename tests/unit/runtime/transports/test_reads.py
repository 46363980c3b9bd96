"""Offers and reads between two transports over the double of NIXL."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from support.emulated_cuda.mutants import mutated
from support.endpoint_stage import LAYOUT, LIMIT_S
from support.nixl_double import LISTS, OPTIONS, Library
from support.waiting import until

from kvpoll.runtime import KVPool
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.agents import agent_peer
from kvpoll.runtime.transports.gpu import bounce
from kvpoll.runtime.transports.interface import DONE, Tag, TransportError
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.reading import paths, reads
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import FENCED

HALF, PROMPT = replace(LAYOUT, tp_size=2), range(0, 20, 2)


@pytest.fixture
def library(monkeypatch):
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    return Library(monkeypatch)


@contextmanager
def connected():
    """Decode's transport and bytes, and a function that offers it a head of each token and waits
    for the answer.
    """
    pools = [KVPool.on_host(layout) for layout in (HALF, LAYOUT)]
    bytes_of(pools[0].regions()[0])[:] = 1
    prefill, decode = (make("nixl", node, 0, int, print, reads=True, **OPTIONS) for node in "PD")

    def offer(room, published=PROMPT, invited="P", change=lambda grid: grid, row=0):
        own = Incarnation(room, 0, 0)
        peer = prefill.connect(decode.invite_offers("P", Incarnation(0, 0, 0)), "D", 0)
        if published:
            decode.invite_offers(invited, own, max(decode.agents))
            decode.accept(own, Published(LAYOUT, published, 0))
        copies = Copier(HALF, LAYOUT).plan(PROMPT, PROMPT, (0, row) if row else None)
        handle = prefill.post(
            peer, copies._replace(grids=[*filter(None, map(change, copies.grids))]), Tag(own, room)
        )
        until(lambda: prefill.poll(handle).drained, "the answer")
        return prefill.poll(handle)

    with closing(prefill), closing(decode):
        prefill.register(pools[0].regions()), decode.register(pools[1].regions())
        yield decode, bytes_of(pools[1].regions()[0]), offer


def test_scatter_gather_lists_are_off_only_in_a_process_that_reads(library):
    with closing(make("nixl", "P", 0, int, print, reads=False, **OPTIONS)) as writer:
        writer.register(KVPool.on_host(LAYOUT).regions())
        assert library.agents and os.environ[LISTS] == "1"
    with connected() as (_, target, offer):
        assert offer(1) == DONE and target.any()
    assert library.operations == {"READ"} and os.environ[LISTS] == "0"


def shifted(field, by):
    return lambda grid: grid._replace(
        target=grid.target._replace(**{field: getattr(grid.target, field) + by})
    )


@pytest.mark.parametrize(
    ("mistake", "reason"),
    [
        ({"published": PROMPT[1:]}, "unpublished_pages"),
        ({"change": shifted("planes", 64)}, "unpublished_pages"),
        ({"change": shifted("stride", 64)}, "unpublished_pages"),
        ({"change": lambda grid: None, "row": 1}, "unpublished_pages"),
        ({"change": shifted("slices", 64)}, "bad_range"),
        ({"invited": "another"}, "wrong_writer"),
        ({"published": ()}, "revoked"),
    ],
)
def test_decode_reads_only_into_what_it_has_published_to_that_rank(library, mistake, reason):
    with connected() as (decode, memory, offer):
        assert offer(1, **mistake).state == "failed" and not memory.any()
        assert decode.discards.counts[reason] == 1
        assert offer(2) == DONE and memory.any()


def test_a_broken_read_keeps_its_room_and_its_buffer_until_its_agent_is_destroyed(
    library, monkeypatch
):
    monkeypatch.setattr(bounce, "BUFFERS_MAX", 1)
    monkeypatch.setattr(bounce, "STUCK_S", 600)
    monkeypatch.setattr(agent_peer, "BUFFER_WAIT_S", 0.01)
    with connected() as (decode, memory, offer):
        library.outcome, quiet = "ERR", threading.Event()
        assert "ERR" in offer(1).reason
        decode.reader.stop(Incarnation(1, 0, 0), quiet.set)
        decode.open_generation(1)
        library.outcome = "DONE"
        assert offer(2) == DONE and memory.sum() == 4 * len(PROMPT) * HALF.page_bytes
        assert not quiet.is_set() and decode.bounces.take() is None
        decode.close_generation(0)
        assert quiet.wait(LIMIT_S) and decode.bounces.take() is not None


def test_offers_are_taken_within_the_port_range_of_the_library(library, monkeypatch):
    monkeypatch.setenv("UCX_TCP_PORT_RANGE", "14000-14999")
    with connected() as (decode, _, offer):
        assert offer(1) == DONE and 14000 <= decode.reader.receiver.port <= 14999


# -- what the transport adds to the decisions of statemachine/decode/reads.py, each with a mutant


def the_answer_follows_the_last_copy(library, patch):
    def scatter_late(self, staging, scatters, start=bounce.Bounce.start_staging):
        return lambda: start(self, staging, scatters)()

    patch.setattr(bounce.Bounce, "start_staging", scatter_late)
    with connected() as (_, memory, offer):
        assert offer(1) == DONE and memory.any()


def a_failed_read_fails_its_offer(library, patch):
    patch.setattr(library, "outcome", "ERR")
    with connected() as (_, _, offer):
        assert offer(1).state == "failed"


def a_stopped_room_takes_neither_offers_nor_bytes(library, patch):
    patch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ())
    with connected() as (decode, memory, offer):
        assert offer(1) == DONE
        decode.reader.stop(Incarnation(1, 0, 0))
        memory[:] = 0
        assert offer(1, published=()).state == "failed" and not memory.any()
        assert decode.discards.counts["revoked"] == 1


def a_closing_generation_starts_no_read(library, patch):
    with connected() as (decode, memory, offer):
        decode.reader.end_peers(0)
        assert FENCED in str(offer(1).reason) and not memory.any()


def a_fence_waits_for_a_thread_inside_the_library(library, patch):
    entered, returns = threading.Event(), threading.Event()
    patch.setattr(paths, "STOP_LIMIT_S", 0.05)
    with connected() as (decode, _, offer), ThreadPoolExecutor() as pool:
        assert offer(1) == DONE
        patch.setattr(
            decode.reading_agent(0),
            "start",
            lambda *given: (entered.set(), returns.wait(LIMIT_S), 1 / 0),
        )
        pool.submit(offer, 2)
        entered.wait(LIMIT_S)
        decode.open_generation(1)
        refusal = pool.submit(decode.close_generation, 0).exception()
        returns.set()
        assert isinstance(refusal, TransportError) and "has not returned" in str(refusal)


def queued_copies_end_before_and_after_the_unmapping(library, patch):
    patch.setattr(library, "outcome", "ERR")
    with connected() as (decode, _, offer):
        offer(1), decode.open_generation(1)
        is_mapped = []
        patch.setattr(decode, "_await_device", lambda: is_mapped.append(0 in decode.agents))
        decode.close_generation(0)
        assert is_mapped == [True, False]


CLOSE = paths.TwoPathTransport.close_generation
GUARDS = [
    (the_answer_follows_the_last_copy, agent_peer._copy, "while not", "while not scatters and not"),
    (a_failed_read_fails_its_offer, reads.Reader.read, "peer.submit(write)", "read.answer(None)"),
    (a_failed_read_fails_its_offer, reads.Reader._report, "progress.reason", "None"),
    (
        a_stopped_room_takes_neither_offers_nor_bytes,
        reads.Reader.stop,
        "self.receiver.revoke(incarnation)",
        "",
    ),
    (
        a_closing_generation_starts_no_read,
        reads.Reader.end_peers,
        "self._table.close(generation)",
        "",
    ),
    (
        a_closing_generation_starts_no_read,
        reads.Reader.read,
        "read.answer(refusal)",
        "read.answer(None)",
    ),
    (a_fence_waits_for_a_thread_inside_the_library, CLOSE, "if not all(", "if False and all("),
    (queued_copies_end_before_and_after_the_unmapping, CLOSE, "if has_copies:", "if False:"),
    (queued_copies_end_before_and_after_the_unmapping, CLOSE, "if has_copies or", "if"),
]


@pytest.mark.parametrize(("check", "function", "old", "new"), GUARDS)
def test_a_guard_holds_and_its_mutant_is_caught(library, check, function, old, new):
    with pytest.MonkeyPatch.context() as patch:
        check(library, patch)
    with (
        pytest.MonkeyPatch.context() as patch,
        mutated(function, old, new),
        pytest.raises(AssertionError),
    ):
        check(library, patch)
