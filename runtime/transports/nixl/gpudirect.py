"""Finds out whether UCX can register GPU memory with a NIC. NIXL does not report that.

If it cannot, registering still succeeds, and UCX emulates each write. These are the conditions that
UCX itself checks, in ``ib_md.c`` and ``cuda_copy_md.c``.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvpoll.runtime.transports.agents.setup_checks import has_peer_memory_module

AMD_DRIVER: Final = Path("/dev/kfd")
"""AMD's driver has peer memory built in."""

HAS_DMA_BUF: Final = 124
"""The value of ``CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED``."""


def obstacle(gpu: int, is_off: Callable[[str], bool]) -> str | None:
    """Return why a NIC cannot reach this GPU, or None. is_off: of a setting of UCX."""
    if is_off("IB_GPU_DIRECT_RDMA"):
        return "UCX_IB_GPU_DIRECT_RDMA is off"
    if has_peer_memory_module() or AMD_DRIVER.exists():
        return None
    if is_off("CUDA_COPY_DMABUF"):
        return "nvidia_peermem is not loaded, and UCX_CUDA_COPY_DMABUF is off"
    if not _has_dma_buf(gpu):
        return "nvidia_peermem is not loaded, and the GPU's driver has no dma-buf"
    return None


def _has_dma_buf(gpu: int) -> bool:
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    value = ctypes.c_int(0)
    driver.cuDeviceGetAttribute(ctypes.pointer(value), HAS_DMA_BUF, gpu)
    return bool(value.value)
