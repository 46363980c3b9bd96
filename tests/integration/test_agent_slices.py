"""Small slices over the real NIXL and Mooncake: they are staged, and arrive byte by byte."""

import multiprocessing
import os
from dataclasses import replace

import numpy as np
import pytest
from support.waiting import until

from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import DONE, Tag
from kvpoll.spec.vocabulary import Incarnation

SOURCE = Layout((0, 1), pages=2048, page_tokens=16, heads=2, head_dim=64)
TARGET = replace(SOURCE, tp_rank=1, tp_size=2)
MOVED_PAGES = 1500
PLANES = 4


def by_head(pool):
    """Return a pool's bytes, indexed by plane, page, token and head."""
    return bytes_of(pool.regions()[0]).reshape(PLANES, SOURCE.pages, 16, -1, 128)


def record_ranges(agent):
    """Return a list that gets the number of ranges of each part that the agent starts."""
    counts = []
    start = agent.start

    def recording_start(body, part, *rest):
        counts.append(len(part.own.addresses()))
        return start(body, part, *rest)

    agent.start = recording_start
    return counts


def write_one_head(name, reads, results):
    """Transfer one of two heads. Sends the progress, whether the bytes are right, and the ranges.

    This runs in a process of its own, since NIXL can crash at exit.
    """
    source_pool = KVPool.on_host(SOURCE)
    target_pool = KVPool.on_host(TARGET)
    source = by_head(source_pool)
    target = by_head(target_pool)
    draw = np.random.default_rng(0)
    source[:] = draw.integers(1, 256, source.shape, np.uint8)
    source_pages = draw.permutation(SOURCE.pages)[:MOVED_PAGES]
    target_pages = draw.permutation(SOURCE.pages)[:MOVED_PAGES]

    writer = make(name, "P", 0, lambda: None, print, reads=reads)
    owner = make(name, "D", 0, lambda: None, print, reads=reads)
    writer.register(source_pool.regions())
    descriptor = owner.register(target_pool.regions())
    room = Incarnation(1, 0, 0)
    if reads:
        # This lets UCX emulate reads over TCP, which is safe because no peer dies here.
        owner.reading_agent = owner.agents.get
        descriptor = owner.invite_offers("P", room)
        owner.accept(room, Published(TARGET, target_pages, 0))
    ranges = record_ranges(owner.agent if reads else writer.agent)

    peer = writer.connect(descriptor, "D", 0)
    plan = Copier(SOURCE, TARGET).plan(source_pages, target_pages)
    handle = writer.post(peer, plan, Tag(room, 1))
    until(lambda: writer.poll(handle).state != "pending")
    expected = np.zeros_like(target)
    expected[:, target_pages] = source[:, source_pages, :, 1:]
    results.send((writer.poll(handle), np.array_equal(target, expected), sum(ranges)))
    os._exit(0)


@pytest.mark.engines
@pytest.mark.parametrize("name", ["nixl", "mooncake"])
@pytest.mark.parametrize("reads", [False, True], ids=["writes", "reads"])
def test_slices_go_as_whole_pages(name, reads):
    results, theirs = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.get_context("spawn").Process(
        target=write_one_head, args=(name, reads, theirs), daemon=True
    )
    process.start()
    theirs.close()
    progress, is_right, ranges = results.recv()
    process.join()
    assert progress == DONE
    assert is_right
    assert 0 < ranges <= PLANES * MOVED_PAGES, "without staging there would be 96,000 slices"
