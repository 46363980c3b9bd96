"""``cuda_ipc`` between two processes on one GPU: bytes verified, order of work, aborts, killed and
stopped peers.

Everything here skips without a GPU. ``test_on_emulator.py`` runs it on emulated ones.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from multiprocessing import Pipe
from typing import Any

import pytest

from kvpoll.harness.cluster.child import Child

torch = pytest.importorskip("torch", reason="torch is not installed")
if not torch.cuda.is_available():
    pytest.skip("there is no CUDA device (or torch is built without CUDA)", allow_module_level=True)

from system.gpu.cuda_ipc_measure import Load, measure  # noqa: E402 (needs what was just asked for)
from system.gpu.gpu_rank import serve  # noqa: E402

REGION_BYTES = 8 << 20
SEED, LIMIT_S = 11, 120.0
Ranges = list[tuple[int, int, int]]


class Rank:
    """A child process with its own CUDA context."""

    def __init__(self) -> None:
        self.process, (self.pipe, theirs) = Child(), Pipe()
        self.process.begin(None, serve, theirs)
        theirs.close()

    def ask(self, verb: str, **words: Any) -> dict[str, Any]:
        self.pipe.send((verb, words))
        answer: dict[str, Any] = self.pipe.recv()
        assert "error" not in answer, answer
        return answer

    def kill(self) -> None:
        self.process.kill()
        self.pipe.close()


class Pair:
    """An owner and a writer on the same GPU."""

    def __init__(self) -> None:
        self.owner, self.writer = Rank(), Rank()
        descriptor = self.owner.ask("start", node="decode0", epoch=0, seed=None)["descriptor"]
        self.writer.ask("start", node="prefill0", epoch=0, seed=SEED)
        self.writer.ask("connect", descriptor=descriptor, node="decode0", epoch=0)

    def post(self, ranges: Ranges, **words: Any) -> int:
        return int(self.writer.ask("post", ranges=ranges, **words)["handle"])

    def end(self, handle: int, drained: bool = False, limit_s: float = LIMIT_S) -> dict[str, Any]:
        return self.writer.ask("wait", handle=handle, limit_s=limit_s, drained=drained)


@pytest.fixture
def pair() -> Iterator[Pair]:
    made = Pair()
    yield made
    made.writer.kill()
    made.owner.kill()


def pages(page_bytes: int, count: int) -> Ranges:
    """Random pages of both regions to random pages of both."""
    rng = random.Random(1)
    source, target = (rng.sample(range(2 * REGION_BYTES // page_bytes), count) for _ in range(2))
    return [
        (a * page_bytes, b * page_bytes, page_bytes) for a, b in zip(source, target, strict=True)
    ]


DONE = {"state": "done", "drained": True, "reason": None}
CROOKED: Ranges = [(3, 5, 1001), (REGION_BYTES + 17, 4096, 333), (9000, REGION_BYTES + 1, 70_001)]


@pytest.mark.parametrize(
    "ranges", [pages(16384, 300), pages(65536, 100), CROOKED], ids=["16K", "64K", "crooked"]
)
def test_every_byte_is_where_it_belongs_and_no_other_changes(pair: Pair, ranges: Ranges) -> None:
    assert pair.end(pair.post(ranges)) == DONE
    assert pair.owner.ask("check", seed=SEED, ranges=ranges) == {"wrong": 0}


def test_an_aborted_write_drains_and_then_nothing_changes(pair: Pair) -> None:
    pair.end(pair.post(pages(65536, 1)))
    pair.owner.process.pause()  # or the write could be done before the abort
    handle = pair.post(pages(65536, 200))
    pair.writer.ask("abort", handle=handle)
    pair.owner.process.resume()
    told = pair.end(handle, drained=True)
    assert (told["state"], told["drained"]) == ("failed", True)
    stays_zero(pair)


def test_a_revoked_write_is_fenced(pair: Pair) -> None:
    pair.end(pair.post(pages(65536, 1)))
    assert pair.owner.ask("revoke")["proven"]
    pair.owner.ask("zero")
    assert pair.end(pair.post(pages(65536, 100)))["reason"] == "revoked by its owner"
    assert pair.owner.ask("touched") == {"bytes": 0}


def test_after_a_revocation_no_byte_of_a_killed_writer_arrives(pair: Pair) -> None:
    pair.end(pair.post(pages(65536, 1)))
    pair.post(pages(65536, 256))
    pair.writer.kill()
    stays_zero(pair)


def stays_zero(pair: Pair) -> None:
    """The pages are given to somebody else, and nothing changes them any more."""
    assert pair.owner.ask("revoke")["proven"]
    pair.owner.ask("zero")
    for _ in range(15):
        assert pair.owner.ask("touched") == {"bytes": 0}
        torch.cuda._sleep(150_000_000)
        torch.cuda.synchronize()


def test_a_killed_owner_fails_the_write_and_drains_it(pair: Pair) -> None:
    pair.end(pair.post(pages(65536, 1)))
    pair.owner.kill()
    told = pair.end(pair.post(pages(65536, 10)), drained=True)
    assert (told["state"], told["drained"]) == ("failed", True)


def test_the_measurement_verifies_what_it_measures() -> None:
    """A small load: that the figures are of copies that arrived. Speed is judged by
    ``kvpoll bench``, not here.
    """
    figures = measure(Load(pages=64, page_bytes=65536, writes=2, repeats=2))
    assert figures.verified
    assert figures.payload_bytes == 64 * 65536
    assert min(figures.one_write, figures.many_writes, figures.device_copy, figures.ratio) > 0
