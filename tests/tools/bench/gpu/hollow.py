"""Emulated GPUs and a NIXL that count their work, and move nothing but single ranges.

Those are the aux rows, without which no request succeeds. The pools are never touched, so they take
no memory.
"""

from __future__ import annotations

import ctypes
import os
import weakref
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import triton
from support import nixl_double
from support.emulated_cuda import memory, torch_api

from kvpoll.runtime.system.linux import memfd_create
from kvpoll.runtime.transports.gpu import kernel, strided
from kvpoll.runtime.transports.reading import packing

counts: Counter[str] = Counter()
"""The "launches" and the "descriptors" so far."""


def install() -> None:
    """Replace the GPU and NIXL for the rest of this process."""
    torch_api.install()
    memory.ctypes = SimpleNamespace(**vars(ctypes) | {"memset": lambda *arguments: None})
    memory.Allocation.share = _share_untouched
    torch.index_select = _counted(torch.index_select)
    torch.Tensor.index_copy_ = _counted(torch.Tensor.index_copy_)
    torch.Tensor.to = _counted_between_gpus(torch.Tensor.to)
    triton.JITFunction.run = _launch
    # The emulator's allocations would take far longer than the rest of a launch.
    kernel.uploaded = strided.uploaded = lambda numbers, device: torch.from_numpy(numbers)
    kernel.KernelCopies._check = lambda self, word_bytes: None
    # Every read gives zeros, so that must be the random number with which a buffer is checked.
    packing.os = SimpleNamespace(urandom=bytes)
    nixl_double.Agent = _CountingAgent
    nixl_double.Library(pytest.MonkeyPatch())


def _share_untouched(allocation: memory.Allocation) -> bytes:
    if allocation.handle is None:
        file = memfd_create("hollow-gpu")
        weakref.finalize(allocation, os.close, file)
        os.ftruncate(file, allocation.half)
        allocation.handle = f"/proc/{os.getpid()}/fd/{file}".encode()
        allocation._map(allocation.handle)
    return allocation.handle


def _counted(operator: Any) -> Any:
    def launch(
        tensor: torch.Tensor, axis: int, index: torch.Tensor, *rest: Any, **out: Any
    ) -> None:
        counts["launches"] += 1
        if len(index) == 1:
            operator(tensor, axis, index.to(tensor.device), *rest, **out)

    return launch


def _counted_between_gpus(move: Any) -> Any:
    def to(tensor: torch.Tensor, device: Any, **named: Any) -> torch.Tensor:
        counts["launches"] += tensor.is_cuda
        return move(tensor, device, **named)

    return to


def _launch(jitted: object, table: torch.Tensor, *, WORD: int, **ignored: Any) -> None:  # noqa: N803
    counts["launches"] += 1
    if len(table) == 10:  # It has one plane, one page and one slice.
        torch.cuda.current_stream().synchronize()
        *_, words, source, target, source_page, target_page, source_at, target_at = table.tolist()
        ctypes.memmove(
            memory.bus_address(target + target_page + target_at),
            memory.bus_address(source + source_page + source_at),
            words * WORD,
        )


class _CountingAgent(nixl_double.Agent):
    def get_xfer_descs(self, rows: Any, kind: str) -> Any:
        return rows

    def initialize_xfer(self, operation: str, local: Any, remote: Any, peer: str) -> Any:
        if len(local) > 1 or local[0, 1] > nixl_double.SCRATCH_BYTES:  # The others test the path.
            counts["descriptors"] += len(local)
        return nixl_double.Handle(ranges=[], state="DONE", _agent=self.agent)
