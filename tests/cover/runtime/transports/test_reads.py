"""Offers and reads between two transports over the double of NIXL."""

import threading
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, until
from support.nixl_double import OPTIONS, Library

from kvpoll.runtime import KVPool
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.agents import agent_peer
from kvpoll.runtime.transports.gpu import bounce
from kvpoll.runtime.transports.interface import DONE, Tag
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.spec.vocabulary import Incarnation

HALF, PROMPT = replace(LAYOUT, tp_size=2), range(0, 20, 2)


@pytest.fixture
def library(monkeypatch):
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    return Library(monkeypatch)


@contextmanager
def connected():
    """Decode's transport and bytes, and a function that offers it a head of each token and waits for the answer."""
    pools = [KVPool.on_host(layout) for layout in (HALF, LAYOUT)]
    bytes_of(pools[0].regions()[0])[:] = 1
    prefill, decode = (make("nixl", node, 0, int, print, reads=True, **OPTIONS) for node in "PD")

    def offer(room, published=PROMPT, invited="P", change=lambda grid: grid, row=0):
        own = Incarnation(room, 0, 0)
        peer = prefill.connect(decode.invite_offers("P", Incarnation(0, 0, 0)), "D", 0)
        if published:
            decode.invite_offers(invited, own, max(decode.agents))
            decode.accept(own, Published(LAYOUT, published, 0))
        copies = Copier(HALF, LAYOUT).plan(PROMPT, PROMPT, (0, row) if row else None, may_list=False)
        handle = prefill.post(peer, copies._replace(grids=[*filter(None, map(change, copies.grids))]), Tag(own, room))
        until(lambda: prefill.poll(handle).drained, "the answer")
        return prefill.poll(handle)

    with closing(prefill), closing(decode):
        prefill.register(pools[0].regions()), decode.register(pools[1].regions())
        yield decode, bytes_of(pools[1].regions()[0]), offer


def shifted(field, by):
    return lambda grid: grid._replace(target=grid.target._replace(**{field: getattr(grid.target, field) + by}))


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


def test_a_broken_read_keeps_its_room_and_its_buffer_until_its_agent_is_destroyed(library, monkeypatch):
    monkeypatch.setattr(bounce, "BUFFERS_MAX", 1)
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
