"""Shares GPU memory between two processes on one host, by CUDA IPC.

torch's private ``_share_cuda_`` and ``_new_shared_cuda`` are what ``torch.multiprocessing`` itself
uses to pass a tensor on. The exporter must outlive what is mapped, and cannot map its own.
"""

from __future__ import annotations

import ctypes
import os
import threading
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, Mapped
from kvpoll.runtime.transports.interface import TransportError, one_line

HANDLE_BYTES: Final = 64
"""The size of ``CUipcMemHandle``."""

_opened: WeakValueDictionary[bytes, Any] = WeakValueDictionary()
"""A storage for each handle that is open. torch opens it once, for the GPU that asks first."""

_opening = threading.Lock()


@decodable
class CudaExport(msgspec.Struct, array_like=True):
    """What another process needs to map a region.

    The fields between the GPU's ``uuid`` and the region's place within its storage are those that
    ``torch.UntypedStorage._share_cuda_`` returns.
    """

    uuid: str
    handle: bytes
    size_bytes: int
    offset_bytes: int
    counter_handle: bytes
    counter_offset: int
    event_handle: bytes
    event_sync_required: bool
    region_offset: int
    region_bytes: int


def export(device: CudaDevice, region: Mapped) -> bytes:
    """Return the encoded ``CudaExport`` of one of this process's regions. Raises TransportError."""
    storage = region.keep.untyped_storage()
    try:
        _device_index, *shared = storage._share_cuda_()
    except RuntimeError as error:
        shared = _shared_by_driver(storage)
        if not shared:
            raise TransportError(
                f"cuda_ipc: the memory cannot be shared: {one_line(error)}; allocate it without "
                "expandable segments (PYTORCH_CUDA_ALLOC_CONF=expandable_segments:False)"
            ) from None
    region_offset = region.address - storage.data_ptr()
    fields = (_uuid(device, device.index), *shared, region_offset, region.nbytes)
    return msgspec.msgpack.encode(fields)


def _shared_by_driver(storage: Any) -> list[Any]:
    """Return the fields of ``_share_cuda_`` for memory from cudaMalloc, or else none.

    torch shares only a storage that begins a block of its allocator. One that was made from a
    pointer, as for a layer of SGLang's Mamba pool, begins anywhere. torch opens the driver's bare
    handle too, and does without a counter and an event.
    """
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return []
    base, size = ctypes.c_uint64(), ctypes.c_size_t()
    handle = ctypes.create_string_buffer(HANDLE_BYTES)
    address = ctypes.c_uint64(storage.data_ptr())
    if driver.cuMemGetAddressRange_v2(ctypes.pointer(base), ctypes.pointer(size), address):
        return []
    offset = address.value - base.value
    if offset + storage.nbytes() > size.value or driver.cuIpcGetMemHandle(handle, base):
        return []
    return [handle.raw, storage.nbytes(), offset, b"", 0, b"", False]


def open_export(device: CudaDevice, exported: bytes, directly: bool) -> Mapped:
    """Map a region that another process has exported. Raises TransportError.

    directly: map it for this process's GPU if that can reach it, so that its tensor is on
    ``device``. Otherwise it is on the peer's GPU, which takes a context there.
    """
    torch = device.torch
    given = msgspec.msgpack.decode(exported, type=CudaExport)
    # The same GPU has another number in a process with other CUDA_VISIBLE_DEVICES.
    numbers = range(torch.cuda.device_count())
    index = next((number for number in numbers if _uuid(device, number) == given.uuid), None)
    if index is None:
        raise TransportError(
            f"cuda_ipc: the peer's GPU {given.uuid} is not visible here: CUDA_VISIBLE_DEVICES"
        )
    if (
        directly
        and index != device.index
        and torch.cuda.can_device_access_peer(device.index, index)
    ):
        index = device.index
    with _opening:
        if (earlier := _opened.get(given.handle)) is not None:
            index = earlier.device.index
        try:
            storage = torch.UntypedStorage._new_shared_cuda(
                index,
                given.handle,
                given.size_bytes,
                given.offset_bytes,
                given.counter_handle,
                given.counter_offset,
                given.event_handle,
                given.event_sync_required,
            )
        except RuntimeError as error:
            raise TransportError(
                f"cuda_ipc: the peer's memory cannot be mapped: {one_line(error)}"
            ) from None
        first = _opened.setdefault(given.handle, storage)
    where = torch.device("cuda", index)
    tensor = device.byte_view(storage, where, given.region_offset, given.region_bytes)
    return Mapped(tensor.data_ptr(), given.region_bytes, keep=(storage, first), tensor=tensor)


def _uuid(device: CudaDevice, index: int) -> str:
    return str(device.torch.cuda.get_device_properties(index).uuid)
