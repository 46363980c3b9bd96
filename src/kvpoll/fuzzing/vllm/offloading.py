"""Runs vLLM's offloading on the stand-in device.

Only the native copy calls are replaced, and the reading and writing of files gets faults.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import mmap
import os
from collections.abc import Callable, Iterator
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import ClassVar, Final

import torch
from vllm import _custom_ops
from vllm.platforms import PlatformEnum

from kvpoll.fuzzing.libraries import device
from kvpoll.fuzzing.libraries.fabric import LATENCY_S
from kvpoll.fuzzing.virtual.kernel import sleep
from kvpoll.fuzzing.vllm.platform import Platform

PATCHED_MODULES: Final = (
    "kv_offload.cpu.spec",
    "kv_offload.cpu.gpu_worker",
    "kv_offload.cpu.worker",
    "kv_offload.cpu.shared_offload_region",
    "kv_offload.cpu.platforms.factory",
    "kv_offload.cpu.platforms.cuda",
    "kv_offload.cpu.engines.torch",
    "kv_offload.cpu.endpoints.local",
    "kv_offload.tiering.spec",
    "kv_offload.tiering.fs.io",
    "kv_offload.tiering.fs.manager",
    "simple_kv_offload.worker",
    "simple_kv_offload.host_buffer",
    "simple_kv_offload.cuda_mem_ops",
)
"""The modules of ``vllm.v1`` that touch the device or files, in any release."""


class _Cuda(Platform):
    """The platform that the offloading modules see."""

    _enum = PlatformEnum.CUDA
    Stream = device.Stream
    stream = staticmethod(device.stream)
    current_stream = staticmethod(device.current_stream)


class _Mapping(mmap.mmap):
    """Host memory of which each case, being a fork, has its own copy.

    The virtual processes of a case share the one mapping of a file.
    """

    _by_inode: ClassVar[dict[tuple[int, int], _Mapping]] = {}

    def __new__(cls, file: int, length: int, **_: int) -> _Mapping:
        mapping = super().__new__(cls, file, length, flags=mmap.MAP_PRIVATE)
        if file < 0:
            return mapping
        status = os.fstat(file)
        return cls._by_inode.setdefault((status.st_dev, status.st_ino), mapping)

    def madvise(self, *_: object) -> None:
        """No-op: MADV_DONTFORK would take the memory away from the cases."""


def _present_modules() -> Iterator[ModuleType]:
    for name in PATCHED_MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            yield import_module(f"vllm.v1.{name}")


def _swap_blocks(
    sources: torch.Tensor, targets: torch.Tensor, sizes: torch.Tensor, **_: object
) -> None:
    """Stand in for vLLM's operator ``swap_blocks_batch``."""
    device.current_stream().copy(torch.stack((sources, targets, sizes), 1).tolist())


def _batch_memcpy(targets: int, sources: int, sizes: int, count: int, *others: int) -> int:
    """Stand in for ``cuMemcpyBatchAsync``. The first three arguments are addresses of arrays."""
    array_type = ctypes.c_uint64 * count
    columns = [array_type.from_address(address) for address in (sources, targets, sizes)]
    stream = device.device().streams[others[-1]]
    stream.copy([list(row) for row in zip(*columns, strict=True)])
    return 0


def _with_faults(access: Callable[..., object]) -> Callable[..., object]:
    """Make the reading or writing of a block's file take time, or fail."""

    def faulty(*args: object, **kwargs: object) -> object:
        port = device.device().port
        fault = port.fabric.fire("transfer", port)
        sleep(fault.for_s if fault else LATENCY_S)
        if fault and fault.has("errs"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return access(*args, **kwargs)

    return faulty


def _as_if_on_gpu(init: Callable[..., None]) -> Callable[..., None]:
    """Get past a constructor's assertion that the KV cache is on a GPU, in releases up to 0.35."""

    def init_on_gpu(*args: object, **kwargs: object) -> None:
        torch.Tensor.is_cuda = True
        try:
            init(*args, **kwargs)
        finally:
            del torch.Tensor.is_cuda

    return init_on_gpu


@functools.cache
def install() -> None:
    """Patch the offloading modules, before a connector is created."""
    vars(_custom_ops)["swap_blocks_batch"] = _swap_blocks
    replacements = {
        "current_platform": _Cuda(),
        "PIN_MEMORY": False,
        "HAS_TRITON": False,
        "_HAS_FSIO_C": False,
        "mmap": SimpleNamespace(**(vars(mmap) | {"mmap": _Mapping})),
        "_resolve_batch_memcpy": lambda: (_batch_memcpy, 1),
        "_relax_stream_capture": bool,
    }
    for module in _present_modules():
        members = vars(module)
        for name in replacements.keys() & members:
            members[name] = replacements[name]
        for name in members.keys() & {"_store_block", "_load_block"}:
            members[name] = _with_faults(members[name])
        if handler := members.get("SingleDirectionOffloadingHandler"):
            handler.__init__ = _as_if_on_gpu(handler.__init__)
