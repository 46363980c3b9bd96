"""GPU memory travels as page lists over tcp, shm and cuda_ipc: no side lists its ranges."""

import itertools
from contextlib import closing
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from support.waiting import until
from system.gpu.emulated.gpu_stage import deterministic, pool_on

from kvpoll.runtime import Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import DONE, Tag
from kvpoll.runtime.transports.plans.compact import Lattice
from kvpoll.runtime.transports.shm import transport as shm
from kvpoll.runtime.transports.shm.or_tcp import ShmOrTcpWriter
from kvpoll.runtime.transports.tcp import owner as tcp_owner
from kvpoll.runtime.transports.tcp import payload
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.runtime.transports.tcp import wire as tcp_wire
from kvpoll.runtime.transports.writing.descriptors import decode, encode
from kvpoll.spec.vocabulary import Incarnation

LAYOUT = Layout((0, 1, 2), pages=600, page_tokens=16, heads=2, head_dim=64, rows=1)
ROOM = Incarnation(1, 0, 0)


def write(name, sizes=(2, 1), unpublished=0, describe=lambda descriptor: descriptor):
    """Write 500 scattered pages. Returns the outcome, the owner's pool, and what it should hold."""
    layouts = [replace(LAYOUT, tp_size=size, tp_rank=size - 1) for size in sizes]
    (ours, source), (theirs, target) = pool_on(layouts[0], 1), pool_on(layouts[1], 2)
    region, draw = theirs.regions()[0], np.random.default_rng(0)
    if name == "shm":
        target = shm.as_array(region := shm.allocate(layouts[1].kv_bytes))
    source[:] = draw.integers(1, 256, len(source), np.uint8)
    sent, published = (draw.permutation(LAYOUT.pages)[:500] for _ in range(2))
    if name == "cuda_ipc":
        writer, owner = (
            make(name, node, 0, int, print, device=index) for index, node in enumerate("PD", 1)
        )
    else:
        writer, owner = ShmOrTcpWriter(name, "P", 0, int), make(name, "D", 0, int, print)
    with closing(writer), closing(owner):
        writer.register(ours.regions()[:1])
        peer = writer.connect(describe(owner.register([region])), "D", 0)
        owner.accept(ROOM, Published(layouts[1], published[unpublished:], 0))
        handle = writer.post(peer, COPIERS[sizes].plan(sent, published), Tag(ROOM, 1))
        until(lambda: writer.poll(handle).drained, "the end of the write")
        source, target = (each.reshape(6, LAYOUT.pages, 16, -1, 128) for each in (source, target))
        wanted, heads = np.zeros_like(target), slice(-2 // max(sizes), None)
        wanted[:, published, :, heads] = source[:, sent, :, heads]
        return writer.poll(handle), target.copy(), wanted


COPIERS = {
    sizes: Copier(*(replace(LAYOUT, tp_size=size, tp_rank=size - 1) for size in sizes))
    for sizes in ((1, 1), (1, 2), (2, 1))
}


@pytest.mark.parametrize("sizes", COPIERS)
@pytest.mark.parametrize("name", ["tcp", "shm", "cuda_ipc"])
def test_no_range_is_listed(monkeypatch, name, sizes):
    monkeypatch.delattr(Lattice, "within_plane")
    outcome, arrived, wanted = write(name, sizes)
    assert outcome == DONE and np.array_equal(arrived, wanted)


@pytest.mark.parametrize("name", ["tcp", "cuda_ipc"])
def test_slices_are_scattered_in_place_under_deterministic_algorithms(name):
    with deterministic():
        outcome, arrived, wanted = write(name, sizes=(2, 1))
    assert outcome == DONE and np.array_equal(arrived, wanted)


@pytest.mark.parametrize("window_bytes", [300_000, 4 << 20])
def test_both_sides_may_stall_in_the_middle_of_a_page(monkeypatch, window_bytes):
    stream, steps = payload.stream, itertools.cycle([77_777, 1, 1 << 30, 1_000_003, 130])

    def stalling(connection, sends, addresses, nbytes, done, stop):
        return stream(
            connection, sends, addresses, np.minimum(nbytes, done + next(steps)), done, stop
        )

    monkeypatch.setattr(payload, "stream", stalling)
    monkeypatch.setattr(payload, "BOUNCE_BYTES", window_bytes)
    outcome, arrived, wanted = write("tcp", (1, 1))
    assert outcome == DONE and np.array_equal(arrived, wanted)


@pytest.mark.parametrize("name", ["tcp", "cuda_ipc"])
def test_an_owner_of_an_earlier_release_gets_ranges(monkeypatch, name):
    def as_released(descriptor):
        return encode(
            name,
            msgspec.structs.replace(
                decode(name, descriptor, tcp_wire.Descriptor, "D", 0), on_device=()
            ),
        )

    monkeypatch.delattr(tcp_owner, "unpack_grid")
    outcome, arrived, wanted = write(name, describe=as_released)
    assert outcome == DONE and np.array_equal(arrived, wanted)


@pytest.mark.parametrize("name", ["tcp", "cuda_ipc"])
def test_a_list_with_an_unpublished_page_places_nothing(name):
    outcome, arrived, _ = write(name, unpublished=1)
    assert outcome.state == "failed" and not arrived.any()


@pytest.mark.parametrize(
    "change", [{"stride": 8}, {"pages": np.full(500, -1)}, {"slices": np.zeros(0, np.int64)}]
)
def test_a_malformed_list_places_nothing(monkeypatch, caplog, change):
    pack = tcp.pack_grid
    monkeypatch.setattr(
        tcp, "pack_grid", lambda grid: pack(grid._replace(target=grid.target._replace(**change)))
    )
    outcome, arrived, _ = write("tcp")
    assert outcome.state == "failed" and not arrived.any() and "Traceback" not in caplog.text
