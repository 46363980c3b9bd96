"""The suite that every transport must pass, for ``cuda_ipc`` on a GPU. Skips without one.

A GPU copies the suite's memory in microseconds, so the checks that catch a write in its middle
mostly skip here, saying so. An emulated GPU is slowed down for them.
"""

from __future__ import annotations

from typing import ClassVar

import pytest
from support.emulated_cuda.launch import IS_EMULATED

from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import Death, Region, Transport, Wake
from kvpoll.testing import TransportConformance

torch = pytest.importorskip("torch", reason="torch is not installed")
if not torch.cuda.is_available():
    pytest.skip("there is no CUDA device (or torch is built without CUDA)", allow_module_level=True)


class TestCudaIpc(TransportConformance):
    """The owner copies."""

    limit_s: ClassVar[float] = 120.0  # each new process makes a CUDA context

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return make("cuda_ipc", node, epoch, wake, on_death)

    def make_slow(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        if IS_EMULATED:
            torch.cuda.current_stream().gpu.bytes_per_s = self.big_bytes
        return self.make(node, epoch, wake, on_death)

    def allocate(self, nbytes: int) -> Region:
        memory = torch.zeros(nbytes, dtype=torch.uint8, device="cuda")
        return Region(memory.data_ptr(), nbytes, "cuda", memory)

    def test_memory_is_on_the_gpu(self) -> None:
        region = self.allocate(4096)
        assert region.kind == "cuda" and region.keep.is_cuda
