"""Device memory, which the host cannot reach through a tensor's pointer.

An allocation is one mapping: a protected half that tensors point to, then the half with the bytes.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from pathlib import Path

import numpy as np
import torch

from kvpoll.runtime.system.linux import memfd_create

UNINITIALIZED = 0xEE
MAP_FIXED = 0x10
DLPACK_CUDA = 2

_libc = ctypes.CDLL(None)
_libc.mmap.restype = ctypes.c_void_p
_allocations: weakref.WeakValueDictionary[int, Allocation] = weakref.WeakValueDictionary()


def on_allocation(allocation: Allocation) -> None:
    """A hook for ``driver``, called before new memory is filled."""


class _DLTensor(ctypes.Structure):
    """The first fields of DLPack's ``DLTensor``."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
    )


_open_capsule = ctypes.pythonapi["PyCapsule_GetPointer"]
_open_capsule.argtypes = (ctypes.py_object, ctypes.c_char_p)
_open_capsule.restype = ctypes.POINTER(_DLTensor)


class Allocation(mmap.mmap):
    """Memory of GPU ``index``, which lives as long as a tensor uses it.

    handle: a result of ``share``, to map that memory instead of allocating new memory.
    """

    def __new__(cls, index: int, nbytes: int, handle: bytes | None = None) -> Allocation:
        half = (nbytes // mmap.PAGESIZE + 1) * mmap.PAGESIZE
        return super().__new__(cls, -1, 2 * half, mmap.MAP_PRIVATE)

    def __init__(self, index: int, nbytes: int, handle: bytes | None = None) -> None:
        self.index = index
        self.nbytes = nbytes
        self.handle = handle
        self.half = len(self) // 2
        self.address = np.frombuffer(self, np.uint8).ctypes.data
        assert _libc.mprotect(ctypes.c_void_p(self.address), ctypes.c_size_t(self.half), 0) == 0
        _allocations[self.address] = self
        if handle is None:
            on_allocation(self)
            ctypes.memset(self.address + self.half, UNINITIALIZED, nbytes)
        else:
            self._map(handle)

    def tensor(self, address: int, nbytes: int) -> torch.Tensor:
        """Return a part of this memory as a uint8 tensor on the GPU.

        DLPack is the only way to give torch both a pointer and its device.
        """
        capsule = np.frombuffer(self, np.uint8, nbytes, address - self.address).__dlpack__()
        described = _open_capsule(capsule, b"dltensor").contents
        described.device_type = DLPACK_CUDA
        described.device_id = self.index
        return torch.from_dlpack(capsule)

    def share(self) -> bytes:
        """Move the bytes to a file that other processes can map, and return its IPC handle."""
        if self.handle is None:
            file = memfd_create("emulated-gpu")
            weakref.finalize(self, os.close, file)
            assert os.write(file, memoryview(self)[self.half :]) == self.half
            self.handle = f"/proc/{os.getpid()}/fd/{file}".encode()
            self._map(self.handle)
        return self.handle

    def _map(self, handle: bytes) -> None:
        """Replace the half with the bytes by a shared mapping of a handle's file."""
        start = ctypes.c_void_p(self.address + self.half)
        length = ctypes.c_size_t(self.half)
        access = mmap.PROT_READ | mmap.PROT_WRITE
        flags = mmap.MAP_SHARED | MAP_FIXED
        try:
            with Path(handle.decode()).open("r+b") as file:
                mapped_at = _libc.mmap(
                    start, length, access, flags, file.fileno(), ctypes.c_long(0)
                )
                assert mapped_at == start.value
        except OSError:
            raise RuntimeError("CUDA error: invalid resource handle") from None


def allocation_at(address: int) -> Allocation | None:
    """Return the allocation that a device pointer lies in, or None for a host pointer."""
    exact = _allocations.get(address)
    if exact:
        return exact
    for reference in _allocations.valuerefs():
        allocation = reference()
        if allocation and 0 <= address - allocation.address < allocation.half:
            return allocation
    return None


def allocations_of(index: int) -> list[Allocation]:
    """Return the memory that a GPU has allocated, or for which it has opened a handle."""
    alive = (reference() for reference in _allocations.valuerefs())
    return [each for each in alive if each is not None and each.index == index]


def bus_address(address: int) -> int:
    """Where a NIC finds the bytes of a device or host pointer."""
    allocation = allocation_at(address)
    return address + allocation.half if allocation else address


def backing(tensor: torch.Tensor) -> torch.Tensor:
    """A CPU view of what a tensor holds at each moment. It waits for no kernel."""
    if not tensor.is_cuda:
        return tensor
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    allocation = allocation_at(tensor.untyped_storage().data_ptr())
    assert allocation is not None
    rest = torch.frombuffer(
        allocation,
        dtype=tensor.dtype,
        offset=allocation.half + tensor.data_ptr() - allocation.address,
    )
    return rest.as_strided(tensor.shape, tensor.stride())
