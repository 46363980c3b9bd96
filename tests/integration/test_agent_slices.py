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


def write_one_head(name, reads, results):
    """In a process of its own, since NIXL can crash at exit. Sends whether the bytes are right, and
    the ranges.
    """
    pools = [KVPool.on_host(layout) for layout in (SOURCE, TARGET)]
    source, target = (
        bytes_of(pool.regions()[0]).reshape(4, SOURCE.pages, 16, -1, 128) for pool in pools
    )
    draw = np.random.default_rng(0)
    source[:] = draw.integers(1, 256, source.shape, np.uint8)
    ours, theirs = (draw.permutation(SOURCE.pages)[:1500] for _ in range(2))
    writer, owner = (make(name, node, 0, int, print, reads=reads) for node in ("P", "D"))
    writer.register(pools[0].regions())
    descriptor, room = owner.register(pools[1].regions()), Incarnation(1, 0, 0)
    if reads:
        # which lets UCX emulate reads over TCP; nobody vanishes here
        owner.reading_agent = owner.agents.get
        descriptor = owner.invite_offers("P", room)
        owner.accept(room, Published(TARGET, theirs, 0))
    agent = (owner if reads else writer).agent
    ranges, start = [], agent.start
    agent.start = lambda body, part, *how: (
        ranges.append(len(part.own.addresses())) or start(body, part, *how)
    )
    peer = writer.connect(descriptor, "D", 0)
    handle = writer.post(peer, Copier(SOURCE, TARGET).plan(ours, theirs), Tag(room, 1))
    until(lambda: writer.poll(handle).state != "pending")
    expected = np.zeros_like(target)
    expected[:, theirs] = source[:, ours, :, 1:]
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
    assert progress == DONE and is_right and 0 < ranges <= 4 * 1500, "96,000 slices"
