"""``cuda_ipc`` on a GPU that can be paused. Each copy ends with one event.
``test_transport_tcp.py`` has the connections.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from support.emulated_cuda.memory import backing
from support.emulated_cuda.streams import GPUS
from support.waiting import LIMIT_S, until

from kvpoll.runtime.transports.cuda_ipc import CudaIpcPeer, CudaIpcTransport
from kvpoll.runtime.transports.interface import (
    DONE,
    PENDING,
    Copies,
    Progress,
    Region,
    Tag,
    TransportError,
)
from kvpoll.spec.vocabulary import Incarnation

NBYTES = 1 << 16
ROOM, OTHER = Incarnation(7, 0, 0), Incarnation(8, 0, 0)


class Side:
    """One transport with two regions on a GPU."""

    def __init__(self, node: str, index: int, seed: int | None = None) -> None:
        self.device = GPUS[index]
        self.transport = CudaIpcTransport(node, 0, lambda: None, lambda *life: None, device=index)
        tensors = [torch.empty(NBYTES, dtype=torch.uint8, device=f"cuda:{index}") for _ in range(2)]
        self.views = [backing(each).numpy() for each in tensors]
        for place, view in enumerate(self.views):
            view[:] = (
                0
                if seed is None
                else np.random.default_rng(seed + place).integers(1, 256, NBYTES, np.uint8)
            )
        regions = [Region(each.data_ptr(), NBYTES, "cuda", each) for each in tensors]
        self.descriptor = self.transport.register(regions)

    @property
    def bytes(self) -> np.ndarray:
        return np.concatenate(self.views)

    def close(self) -> None:
        self.device.running.set()
        self.transport.close()


class Pair:
    """A writer with random pages and an owner with empty ones."""

    def __init__(self) -> None:
        self.owner = Side("decode0", 2)
        self.writer = Side("prefill0", 1, seed=1)
        self.peer: CudaIpcPeer = self.writer.transport.connect(self.owner.descriptor, "decode0", 0)
        self.device = self.owner.device
        for room in (ROOM, OTHER):
            self.owner.transport.accept(room, lambda target, nbytes: True)

    def post(self, room: Incarnation = ROOM, copies: Copies | None = None) -> int:
        return self.writer.transport.post(
            self.peer, PAGES if copies is None else copies, Tag(room, 1)
        )

    def poll(self, handle: int) -> Progress:
        return self.writer.transport.poll(handle)

    def becomes(self, handle: int, wanted: Progress) -> None:
        until(lambda: self.poll(handle) == wanted)


def ranges(*rows: tuple[int, int, int]) -> Copies:
    return Copies(*(np.ascontiguousarray(column) for column in np.array(rows, np.int64).T))


PAGES = ranges((0, NBYTES + 4096, 4096), (NBYTES, 100, 33), (50, NBYTES, 7))


def placed(source: np.ndarray, copies: Copies) -> np.ndarray:
    wanted = np.zeros(2 * NBYTES, np.uint8)
    for start, end, nbytes in zip(*copies, strict=True):
        wanted[end : end + nbytes] = source[start : start + nbytes]
    return wanted


@pytest.fixture
def pair() -> Iterator[Pair]:
    made = Pair()
    yield made
    made.writer.close()
    made.owner.close()


def test_a_whole_write_is_one_copy_and_arrives_byte_by_byte(pair: Pair) -> None:
    handle = pair.post()
    pair.becomes(handle, DONE)
    assert (pair.owner.bytes == placed(pair.writer.bytes, PAGES)).all()
    assert pair.device.events == 1
    nothing = Copies(*(np.empty(0, np.int64) for _ in range(3)))
    assert pair.poll(pair.post(copies=nothing)) == DONE
    assert pair.device.events == 1


def test_a_write_is_pending_until_its_event_and_a_launched_copy_goes_on(pair: Pair) -> None:
    """Aborted is not drained: bytes that were launched land, and only then are the pages free."""
    pair.device.running.clear()
    handle = pair.post()
    until(lambda: pair.device.events == 1)
    assert pair.poll(handle) == PENDING
    pair.writer.transport.abort(handle)
    assert pair.poll(handle) == Progress("failed", False, "aborted by its user")
    assert not pair.owner.bytes.any()
    pair.device.running.set()
    pair.becomes(handle, Progress("failed", True, "aborted by its user"))
    # it landed, after the abort
    assert (pair.owner.bytes == placed(pair.writer.bytes, PAGES)).all()


def test_only_what_was_published_is_copied(pair: Pair) -> None:
    bad = pair.post(copies=ranges((0, 0, 10), (0, NBYTES - 5, 10)))
    assert (pair.poll(bad).drained, "range 1 of the target" in str(pair.poll(bad).reason)) == (
        True,
        True,
    )
    pair.owner.transport.accept(ROOM, lambda target, nbytes: bool((target >= NBYTES).all()))
    stray = pair.post()
    until(lambda: pair.poll(stray).state == "failed")
    assert pair.device.events == 0


def test_a_revocation_waits_for_the_copy_under_way_and_then_nothing_is_copied(pair: Pair) -> None:
    pair.device.running.clear()
    running = pair.post()
    until(lambda: pair.device.events == 1)
    assert pair.owner.transport.revoke(OTHER) is True
    revoking = threading.Thread(target=pair.owner.transport.revoke, args=(ROOM,))
    revoking.start()
    assert pair.owner.transport._receiver is not None
    until(lambda: ROOM not in pair.owner.transport._receiver.accepted)
    assert revoking.is_alive()
    pair.device.running.set()
    revoking.join(LIMIT_S)
    assert (pair.owner.bytes == placed(pair.writer.bytes, PAGES)).all()
    pair.becomes(running, DONE)
    for view in pair.owner.views:
        view[:] = 0
    pair.becomes(pair.post(), Progress("failed", True, "revoked by its owner"))
    assert not pair.owner.bytes.any()


def test_memory_that_the_owner_cannot_map_fails_the_write_with_the_reason(
    pair: Pair, monkeypatch
) -> None:
    open_shared = torch.UntypedStorage._new_shared_cuda
    monkeypatch.setattr(
        torch.UntypedStorage,
        "_new_shared_cuda",
        lambda index, handle, *rest: open_shared(index, handle + b"?", *rest),
    )
    handle = pair.post()
    until(lambda: pair.poll(handle).drained)
    assert "the peer's memory cannot be mapped" in str(pair.poll(handle).reason)


def open_files() -> int:
    gc.collect()  # a mapping keeps a descriptor until its last view is gone
    return len(list(Path("/proc/self/fd").iterdir()))


def test_nothing_is_left_open() -> None:
    before = open_files()
    pair = Pair()
    pair.becomes(pair.post(), DONE)
    pair.writer.close()
    pair.owner.close()
    del pair
    assert until(lambda: open_files() <= before)


def test_memory_that_cannot_be_shared_is_refused(monkeypatch) -> None:
    transport = CudaIpcTransport("decode0", 0, lambda: None, lambda *life: None, device=1)
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    on_gpu, on_host = (
        torch.empty(64, dtype=torch.uint8, device=each) for each in ("cuda:1", "cpu")
    )
    with pytest.raises(TransportError, match=r"cannot be shared.*expandable_segments:False"):
        transport.register([Region(on_gpu.data_ptr(), 64, "cuda", on_gpu)])
    with pytest.raises(TransportError, match="region 0 is host memory: it takes cuda"):
        transport.register([Region(on_host.data_ptr(), 64, keep=on_host)])
    transport.close()
    with pytest.raises(TransportError, match="closed"):
        transport.register([])
