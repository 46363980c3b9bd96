"""Device memory. An allocation is one mapping: a protected half that tensors point to, then the
half with the bytes.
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
MAP_FIXED, DLPACK_CUDA = 0x10, 2

_libc = ctypes.CDLL(None)
_libc.mmap.restype = ctypes.c_void_p
_allocations: weakref.WeakValueDictionary[int, Allocation] = weakref.WeakValueDictionary()


def on_allocation(allocation: Allocation) -> None:
    """A hook for ``driver``, called before new memory is filled."""


class _DLTensor(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
    )


_open_capsule = ctypes.pythonapi["PyCapsule_GetPointer"]
_open_capsule.argtypes, _open_capsule.restype = (
    (ctypes.py_object, ctypes.c_char_p),
    ctypes.POINTER(_DLTensor),
)


class Allocation(mmap.mmap):
    """Memory of GPU ``index``, which lives as long as a tensor uses it. handle: of ``share``, to
    map that memory.
    """

    def __new__(cls, index: int, nbytes: int, handle: bytes | None = None) -> Allocation:
        return super().__new__(
            cls, -1, 2 * (nbytes // mmap.PAGESIZE + 1) * mmap.PAGESIZE, mmap.MAP_PRIVATE
        )

    def __init__(self, index: int, nbytes: int, handle: bytes | None = None) -> None:
        self.index, self.nbytes, self.handle, self.half = index, nbytes, handle, len(self) // 2
        self.address = np.frombuffer(self, np.uint8).ctypes.data
        assert _libc.mprotect(ctypes.c_void_p(self.address), ctypes.c_size_t(self.half), 0) == 0
        _allocations[self.address] = self
        if handle is None:
            on_allocation(self)
            ctypes.memset(self.address + self.half, UNINITIALIZED, nbytes)
        else:
            self._map(handle)

    def tensor(self, address: int, nbytes: int) -> torch.Tensor:
        """A part of it as uint8 on the GPU. DLPack is the one way to give torch both a pointer and
        its device.
        """
        capsule = np.frombuffer(self, np.uint8, nbytes, address - self.address).__dlpack__()
        described = _open_capsule(capsule, b"dltensor").contents
        described.device_type, described.device_id = DLPACK_CUDA, self.index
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
        at, access = ctypes.c_void_p(self.address + self.half), mmap.PROT_READ | mmap.PROT_WRITE
        try:
            with Path(handle.decode()).open("r+b") as file:
                where = mmap.MAP_SHARED | MAP_FIXED, file.fileno(), ctypes.c_long(0)
                assert _libc.mmap(at, ctypes.c_size_t(self.half), access, *where) == at.value
        except OSError:
            raise RuntimeError("CUDA error: invalid resource handle") from None


def allocation_at(address: int) -> Allocation | None:
    """The allocation that a device pointer lies in; None for a host pointer."""
    exact = _allocations.get(address)
    candidates = [exact] if exact else (each() for each in _allocations.valuerefs())
    return next(
        (each for each in candidates if each and 0 <= address - each.address < each.half), None
    )


def bus_address(address: int) -> int:
    """Where a NIC finds the bytes of a device or host pointer."""
    found = allocation_at(address)
    return address + found.half if found else address


def backing(tensor: torch.Tensor) -> torch.Tensor:
    """A CPU view of what a tensor holds at each moment. It waits for no kernel."""
    if not tensor.is_cuda:
        return tensor
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    found = allocation_at(tensor.untyped_storage().data_ptr())
    assert found is not None
    rest = torch.frombuffer(
        found, dtype=tensor.dtype, offset=found.half + tensor.data_ptr() - found.address
    )
    return rest.as_strided(tensor.shape, tensor.stride())
