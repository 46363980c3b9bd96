"""Runs vLLM's offloading on the stand-in device. Only the native copy calls are replaced, and files
get faults.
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
from typing import Any, ClassVar

import torch
from vllm import _custom_ops
from vllm.platforms import PlatformEnum

from kvpoll.fuzzing.libraries import device
from kvpoll.fuzzing.libraries.fabric import LATENCY_S
from kvpoll.fuzzing.virtual.kernel import sleep
from kvpoll.fuzzing.vllm.platform import Platform


class _Cuda(Platform):
    """The platform that the offloading modules see."""

    _enum = PlatformEnum.CUDA
    Stream, stream, current_stream = (
        device.Stream,
        staticmethod(device.stream),
        staticmethod(device.current_stream),
    )


class _Mapping(mmap.mmap):
    """Host memory of which each case, being a fork, has its own copy. Virtual processes share a
    file's one mapping.
    """

    _files: ClassVar[dict[tuple[int, int], _Mapping]] = {}

    def __new__(cls, file: int, length: int, **_: int) -> _Mapping:
        made = super().__new__(cls, file, length, flags=mmap.MAP_PRIVATE)
        return (
            made
            if file < 0
            else cls._files.setdefault((os.fstat(file).st_dev, os.fstat(file).st_ino), made)
        )

    def madvise(self, *_: Any) -> None:
        """MADV_DONTFORK would take it from the cases."""


def _modules(*names: str) -> Iterator[ModuleType]:
    """Those of these modules of ``vllm.v1`` that this release has."""
    for name in names:
        with contextlib.suppress(ModuleNotFoundError):
            yield import_module(f"vllm.v1.{name}")


def _swap_blocks(sources: Any, targets: Any, sizes: Any, **_: Any) -> None:
    """vLLM's operator ``swap_blocks_batch``."""
    device.current_stream().copy(torch.stack((sources, targets, sizes), 1).tolist())


def _batch_memcpy(targets: int, sources: int, sizes: int, count: int, *rest: Any) -> int:
    """``cuMemcpyBatchAsync``, whose last argument is the stream."""
    columns = [(ctypes.c_uint64 * count).from_address(each) for each in (sources, targets, sizes)]
    device.device().streams[rest[-1]].copy(list(map(list, zip(*columns, strict=True))))
    return 0


def _with_faults(access: Callable[..., Any]) -> Callable[..., Any]:
    """Make the reading or writing of a block's file take time, or fail."""

    def faulty(*arguments: Any, **more: Any) -> Any:
        port = device.device().port
        fault = port.fabric.fire("transfer", port)
        sleep(fault.for_s if fault else LATENCY_S)
        if fault and fault.has("errs"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return access(*arguments, **more)

    return faulty


def _on_device(construct: Callable[..., None]) -> Callable[..., None]:
    """Releases up to 0.35 assert that the KV cache is on a GPU."""

    def pretending(*arguments: Any, **more: Any) -> None:
        torch.Tensor.is_cuda = True
        try:
            construct(*arguments, **more)
        finally:
            del torch.Tensor.is_cuda

    return pretending


@functools.cache
def install() -> None:
    """Call this before a connector is created."""
    vars(_custom_ops)["swap_blocks_batch"] = _swap_blocks
    mapping = SimpleNamespace(**vars(mmap) | {"mmap": _Mapping})
    replaced = {
        "current_platform": _Cuda(),
        "PIN_MEMORY": False,
        "HAS_TRITON": False,
        "_HAS_FSIO_C": False,
    }
    replaced |= {
        "mmap": mapping,
        "_resolve_batch_memcpy": lambda: (_batch_memcpy, 1),
        "_relax_stream_capture": bool,
    }
    parts = (
        "spec gpu_worker worker shared_offload_region platforms.factory platforms.cuda "
        "engines.torch endpoints.local"
    )
    names = [f"kv_offload.cpu.{each}" for each in parts.split()]
    names += [f"kv_offload.tiering.{each}" for each in ("spec", "fs.io", "fs.manager")]
    names += [f"simple_kv_offload.{each}" for each in ("worker", "host_buffer", "cuda_mem_ops")]
    for members in map(vars, _modules(*names)):
        members.update({name: replaced[name] for name in replaced.keys() & members})
        members.update(
            {
                name: _with_faults(members[name])
                for name in members.keys() & {"_store_block", "_load_block"}
            }
        )
        if handler := members.get("SingleDirectionOffloadingHandler"):
            handler.__init__ = _on_device(handler.__init__)
