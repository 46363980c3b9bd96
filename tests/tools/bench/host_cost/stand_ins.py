"""Transfer libraries and a GPU that count their work, and move nothing."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace

import torch

from kvpoll.runtime.transports.gpu.cuda_device import Mapped, Staged
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import Transport
from kvpoll.runtime.transports.nixl import agent as kvpoll_nixl
from kvpoll.runtime.transports.reading import checking_peer, samples


@dataclass
class Counts:
    descriptors: int = 0
    kernels: int = 0

    def reset(self) -> None:
        self.descriptors = 0
        self.kernels = 0

    def add_batch(self, descriptors: int) -> None:
        """Count a batch, unless it has a single descriptor. Such a one only tests a connection."""
        if descriptors > 1:
            self.descriptors += descriptors


counts = Counts()


def install() -> None:
    """Replace the libraries' and torch's functions for the rest of this process."""
    _count_kernels()
    _count_nixl_descriptors()
    sys.modules["mooncake.engine"] = SimpleNamespace(TransferEngine=CountingMooncake)
    # A read is proved by comparing samples of both sides' bytes. Those would differ here.
    samples.peek = _peek_nothing
    checking_peer.peek = _peek_nothing


def _peek_nothing(*arguments: object) -> bytes:
    return b""


def _count_kernels() -> None:
    """Have each gather and scatter cost one dispatch of torch, on a single element."""
    index_select = torch.index_select
    source = torch.zeros(1, dtype=torch.int64)
    target = torch.zeros(1, dtype=torch.int64)

    def kernel(*arguments: object, **keywords: object) -> None:
        counts.kernels += 1
        index_select(source, 0, source, out=target)

    torch.index_select = kernel
    torch.Tensor.index_copy_ = kernel


def _count_nixl_descriptors() -> None:
    """Let NIXL build its requests as usual, and report each one as done without posting it."""
    from nixl_cu12._api import nixl_agent

    initialize_xfer = nixl_agent.initialize_xfer
    make_prepped_xfer = nixl_agent.make_prepped_xfer

    def counted_initialize(agent, operation, local_descriptors, *rest):
        counts.add_batch(local_descriptors.descCount())
        return initialize_xfer(agent, operation, local_descriptors, *rest)

    def counted_prepped(agent, operation, local_list, local_indices, *rest):
        counts.add_batch(len(local_indices))
        return make_prepped_xfer(agent, operation, local_list, local_indices, *rest)

    def report_done(*arguments: object) -> str:
        return "DONE"

    nixl_agent.initialize_xfer = counted_initialize
    nixl_agent.make_prepped_xfer = counted_prepped
    nixl_agent.transfer = report_done
    nixl_agent.check_xfer_state = report_done
    kvpoll_nixl.MEMORY["cuda"] = "DRAM"
    # The progress thread's polling would count as CPU time of this process.
    kvpoll_nixl.PROGRESS_PAUSE_US = 1_000_000


class CountingMooncake:
    """Mooncake's ``TransferEngine``, and SGLang's wrapper of it. Every call succeeds at once."""

    def _submit(self, session: str, local: list[int], remote: list[int], lengths: list[int]) -> int:
        """Return the id of the batch."""
        counts.add_batch(len(lengths))
        return 1

    batch_transfer_async_write = _submit
    batch_transfer_async_read = _submit

    def batch_transfer_sync(self, *batch: object) -> int:
        self._submit(*batch)
        return 0

    def _succeed(self, *arguments: object) -> int:
        return 0

    initialize = _succeed
    register_memory = _succeed
    unregister_memory = _succeed
    get_batch_transfer_status = _succeed
    send_probe = _succeed

    def transfer_check_status(self, batch: int) -> int:
        """1 means that the batch is complete."""
        return 1

    def get_rpc_port(self) -> int:
        return 1


class CpuAsGpu:
    """What a transport's staging uses of a ``CudaDevice``. Queued work is done at once."""

    torch = torch
    device = torch.device("cpu")

    def queued(self) -> nullcontext:
        finished_event = SimpleNamespace(query=lambda: True)
        return nullcontext(finished_event)

    def buffers(self, nbytes: int, is_pinned: bool) -> Staged:
        return Staged(None, torch.empty(nbytes, dtype=torch.uint8))


def stage_as_on_a_gpu(transport: Transport) -> None:
    """Have a transport gather and scatter short ranges with kernels, as it does for GPU memory."""
    device = CpuAsGpu()
    regions = [
        Mapped(region.address, region.nbytes, None, region.keep.view(torch.uint8))
        for region in transport.regions
    ]
    bounces = transport.bounces
    bounces.device = device
    bounces.copies = StridedCopies(device, regions)
    for bounce in bounces.allocate_all():
        if bounce._staged is None:  # Prefill has made it at startup, for host memory.
            bounce._staged = Staged(None, torch.from_numpy(bounce.region.keep))
