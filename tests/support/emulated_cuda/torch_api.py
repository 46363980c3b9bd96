"""Puts the emulator behind ``torch.cuda``, and the other entry points that a CPU build lacks."""

from __future__ import annotations

import ctypes
import functools
import os
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

from support.emulated_cuda import graphs, kernels, streams
from support.emulated_cuda.memory import UNINITIALIZED, Allocation, allocation_at
from support.emulated_cuda.streams import GPUS, index_of

TESTS = Path(__file__).parents[2]


@functools.cache
def install() -> object:
    """Give this process emulated GPUs, for the rest of its life. Import an engine before this.

    Callers can ignore the result. The cache keeps it alive, and with it the registered kernels.
    """
    torch.set_num_threads(1)
    _allow_device_guards()
    ctypes.CDLL = _LibraryOrDriver
    vars(torch.cuda).update(
        CUDAGraph=graphs.Graph,
        Event=streams.Event,
        ExternalStream=streams.ExternalStream,
        Stream=streams.PooledStream,
        can_device_access_peer=lambda device, peer: GPUS[index_of(device)].reaches_peers,
        current_device=index_of,
        current_stream=streams.current_stream,
        device=streams.device_selected,
        device_count=GPUS.__len__,
        get_device_properties=lambda device: SimpleNamespace(uuid=f"emulated-{index_of(device)}"),
        graph=graphs.capturing,
        is_available=_is_available,
        is_current_stream_capturing=graphs.is_capturing,
        set_device=streams.set_device,
        stream=streams.stream_selected,
        synchronize=lambda device=None: GPUS[index_of(device)].use().synchronize(),
        _lazy_init=lambda: None,
        _sleep=lambda cycles: None,
    )
    torch._C._cuda_hasPrimaryContext = lambda index: bool(GPUS[index].users)
    torch.UntypedStorage._share_cuda_ = _share
    torch.UntypedStorage._new_shared_cuda = staticmethod(_open_shared)
    torch.Tensor.pin_memory = lambda self: kernels.pin(self.clone())
    torch.Tensor.cuda = lambda self, device=None: self.to(torch.device("cuda", index_of(device)))
    torch.as_tensor = _with_array_interface(torch.as_tensor)
    torch.empty, torch.ones, torch.zeros = map(
        _with_pinning, (torch.empty, torch.ones, torch.zeros)
    )
    if find_spec("triton") is not None:
        import_module("support.emulated_cuda.triton_launches").install()
    return kernels.register()


class _LibraryOrDriver(ctypes.CDLL):
    """``ctypes.CDLL`` in a process that seems to have loaded the CUDA driver."""

    def __new__(cls, name: Any, mode: int = 0, *arguments: Any, **named: Any) -> Any:
        if name == "libcuda.so.1" and mode & os.RTLD_NOLOAD:
            return SimpleNamespace(
                cuDeviceGetAttribute=streams.get_attribute,
                cuIpcGetMemHandle=_get_handle,
                cuMemGetAddressRange_v2=_get_address_range,
                cuThreadExchangeStreamCaptureMode=graphs.exchange_mode,
            )
        if name == torch._C.__file__ and mode & os.RTLD_NOLOAD:
            return SimpleNamespace(cudaStreamCreateWithFlags=streams.create_with_flags)
        return super().__new__(cls)


def _allow_device_guards() -> None:
    """Register the CPU's device guard for CUDA too. It has no state, so it can serve both.

    torch's C++ refuses a device type without a guard.
    """
    c10 = ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / "libc10.so"))
    registry = ctypes.c_void_p.in_dll(c10, "_ZN3c104impl26device_guard_impl_registryE")
    # The registry is an array by device type: 0 is the CPU, and 1 is CUDA.
    ctypes.pointer(registry)[1] = registry.value


def _is_available() -> bool:
    """Report a GPU only to kvpoll and its tests. An engine or torch would go on to load CUDA."""
    caller = sys._getframe(1)
    return (
        caller.f_globals["__name__"].startswith("kvpoll.")
        or TESTS in Path(caller.f_code.co_filename).parents
    )


def _shareable(address: int) -> Allocation | None:
    is_expandable = "expandable_segments:True" in os.environ.get("PYTORCH_CUDA_ALLOC_CONF", "")
    return None if is_expandable else allocation_at(address)


def _get_address_range(base: Any, size: Any, address: ctypes.c_uint64) -> int:
    """``cuMemGetAddressRange``."""
    allocation = allocation_at(address.value)
    if allocation is not None:
        base[0], size[0] = allocation.address, allocation.nbytes
    return allocation is None


def _get_handle(handle: Any, address: ctypes.c_uint64) -> int:
    """``cuIpcGetMemHandle``."""
    allocation = _shareable(address.value)
    if allocation is not None:
        handle.value = allocation.share()
    return allocation is None


def _share(storage: torch.UntypedStorage) -> tuple[Any, ...]:
    """``UntypedStorage._share_cuda_``: export memory for CUDA IPC."""
    allocation = _shareable(storage.data_ptr())
    if allocation is None:
        raise RuntimeError("CUDA error: invalid argument")
    if storage.data_ptr() != allocation.address:  # torch looks it up among the starts of its blocks
        raise RuntimeError(f"invalid device pointer: {storage.data_ptr():#x}")
    return (
        allocation.index,
        allocation.share(),
        storage.nbytes(),
        storage.data_ptr() - allocation.address,
        b"",
        0,
        b"",
        False,
    )


def _open_shared(
    index: int, handle: bytes, nbytes: int, offset: int, *counter_and_event: Any
) -> torch.UntypedStorage:
    """``UntypedStorage._new_shared_cuda``: map what ``_share`` has exported."""
    mapped = Allocation(GPUS[index].use().index, offset + nbytes, handle.rstrip(b"\0"))
    return mapped.tensor(mapped.address + offset, nbytes).untyped_storage()


def _with_pinning(create: Any) -> Any:
    """Give a tensor factory a working ``pin_memory`` argument."""

    @functools.wraps(create)
    def wrapper(*arguments: Any, pin_memory: bool = False, **named: Any) -> torch.Tensor:
        tensor = create(*arguments, **named)
        # malloc could return the bytes of an earlier test
        if pin_memory and create.__name__ == "empty":
            ctypes.memset(tensor.data_ptr(), UNINITIALIZED, tensor.nbytes)
        if pin_memory:
            streams.current_gpu().pinned.append(kernels.pin(tensor).nbytes)
        return tensor

    return wrapper


def _with_array_interface(convert: Any) -> Any:
    """Make ``as_tensor`` accept ``__cuda_array_interface__``.

    As in torch, naming another device than the pointer's gives a copy.
    """

    @functools.wraps(convert)
    def wrapper(data: Any, *arguments: Any, **named: Any) -> torch.Tensor:
        if torch.is_tensor(data):
            return convert(data, *arguments, **named)
        interface = getattr(data, "__cuda_array_interface__", None)
        if interface:
            address, _is_read_only = interface["data"]
            allocation = allocation_at(address)
            assert allocation is not None, "not bytes on a GPU"
            assert interface["typestr"] == "|u1", "not bytes on a GPU"
            data = allocation.tensor(address, *interface["shape"])
        return convert(data, *arguments, **named)

    return wrapper
