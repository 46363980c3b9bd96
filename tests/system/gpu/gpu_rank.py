"""One process with ``cuda_ipc`` over the memory of a GPU, which takes method calls through
a pipe.
"""

from __future__ import annotations

import time
from typing import Any

import numpy as np
import torch

from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import Copies, Region, Tag
from kvpoll.spec.vocabulary import Incarnation

REGION_BYTES = 8 << 20


class Rank:
    """Two regions of memory on the GPU: random from a seed, or zero."""

    def start(self, node: str, epoch: int, seed: int | None, **options: Any) -> dict[str, Any]:
        self.transport: Any = make(
            "cuda_ipc", node, epoch, lambda: None, lambda *life: None, **options
        )
        self.memory = [self.drawn(seed, place) for place in range(2)]
        regions = [Region(each.data_ptr(), each.numel(), "cuda", each) for each in self.memory]
        torch.cuda.synchronize()
        descriptor = self.transport.register(regions).decode()
        self.transport.accept(Incarnation(7, 0, 0), lambda target, nbytes: True)
        return {"descriptor": descriptor}

    @staticmethod
    def drawn(seed: int | None, place: int) -> torch.Tensor:
        if seed is None:
            return torch.zeros(REGION_BYTES, dtype=torch.uint8, device="cuda")
        rng = np.random.default_rng(seed + place)
        return torch.from_numpy(rng.integers(1, 256, REGION_BYTES, np.uint8)).cuda()

    def connect(self, descriptor: str, node: str, epoch: int) -> dict[str, Any]:
        self.peer = self.transport.connect(descriptor.encode(), node, epoch)
        return {}

    def post(self, ranges: list[list[int]]) -> dict[str, Any]:
        columns = np.array(ranges, np.int64).reshape(-1, 3).T
        copies = Copies(*(np.ascontiguousarray(column) for column in columns))
        return {"handle": self.transport.post(self.peer, copies, Tag(Incarnation(7, 0, 0), 1))}

    def wait(self, handle: int, limit_s: float, drained: bool = False) -> dict[str, Any]:
        until = time.monotonic() + limit_s
        while time.monotonic() < until:
            seen = self.transport.poll(handle)
            if seen.drained or (seen.state != "pending" and not drained):
                break
            time.sleep(0.0005)
        return dict(self.transport.poll(handle)._asdict())

    def abort(self, handle: int) -> dict[str, Any]:
        self.transport.abort(handle)
        return {}

    def revoke(self) -> dict[str, Any]:
        return {"proven": self.transport.revoke(Incarnation(7, 0, 0))}

    def zero(self) -> dict[str, Any]:
        for each in self.memory:
            each.zero_()
        torch.cuda.synchronize()
        return {}

    def touched(self) -> dict[str, Any]:
        return {"bytes": sum(int(np.count_nonzero(each.cpu().numpy())) for each in self.memory)}

    def check(self, seed: int, ranges: list[list[int]]) -> dict[str, Any]:
        """Bytes that are not as they must be, those that no range covers included."""
        source = torch.cat([self.drawn(seed, place) for place in range(2)])
        wanted = torch.zeros(2 * REGION_BYTES, dtype=torch.uint8, device="cuda")
        for start, end, nbytes in ranges:
            wanted[end : end + nbytes] = source[start : start + nbytes]
        return {"wrong": int(np.count_nonzero((torch.cat(self.memory) != wanted).cpu().numpy()))}

    def close(self) -> dict[str, Any]:
        self.transport.close()
        return {}


def serve(pipe: Any) -> None:
    rank = Rank()
    while True:
        method, arguments = pipe.recv()
        try:
            pipe.send(getattr(rank, method)(**arguments))
        except Exception as error:
            pipe.send({"error": repr(error)})
