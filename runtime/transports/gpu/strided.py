"""Gathers slices of pages into a staging buffer on the GPU, and scatters them from it, with one
kernel per plane.

A plane is viewed as [pages, slices, words] with the pool's strides, so the only index is the list
of pages.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final

from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, Mapped, uploaded
from kvpoll.runtime.transports.gpu.scatter import scatter_as_rows
from kvpoll.runtime.transports.plans.compact import Staging
from kvpoll.runtime.transports.plans.ranges import Integers

WORDS: Final = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}
"""A kernel's thread moves one element, so the widest that divides all offsets is used."""

VIEWS_KEPT: Final = 1 << 13


class StridedCopies:
    """Copies between the regions of one GPU and its staging buffers. Safe to use from
    any thread.
    """

    def __init__(self, device: CudaDevice, regions: Sequence[Mapped]) -> None:
        self._device = device
        self._index: tuple[Integers | None, Any] = None, None

        @lru_cache(VIEWS_KEPT)
        def plane(
            region: int, address: int, shape: tuple[int, int], strides: tuple[int, int], word: int
        ) -> Any:
            memory = regions[region].tensor[address - regions[region].address :]
            pages = (len(memory) - (shape[0] - 1) * strides[1] - shape[1]) // strides[0] + 1
            return _view(device.torch, memory, (pages, *shape), strides, word)

        self._plane = plane

    def start(self, staging: Staging, buffer: Any, scatters: bool) -> Callable[[], bool]:
        """Queue the copies on the transport's stream. The result tells, without waiting, whether
        they have ended.
        """
        with self._device.queued() as event:
            self.launch(staging, buffer, scatters)
        has_ended: Callable[[], bool] = event.query
        return has_ended

    def launch(self, staging: Staging, buffer: Any, scatters: bool) -> None:
        """Queue the copies on the current stream. buffer: bytes on the GPU of the regions."""
        torch, pool, packed = self._device.torch, staging.pool, staging.buffer
        starts, shape = (pool.planes + pool.slices[0]).tolist(), (len(pool.slices), staging.nbytes)
        strides = pool.stride, pool.step or staging.nbytes
        within = len(pool.pages) * packed.stride, packed.stride, packed.step or staging.nbytes
        word = math.gcd(max(WORDS), staging.nbytes, *strides, *within, *starts)
        pages, index = self._index
        if pages is not pool.pages:
            # torch wants it writable
            _, index = self._index = pool.pages, uploaded(pool.pages.copy(), buffer.device)
        slots = _view(torch, buffer, (len(starts), len(pool.pages), *shape), within, word).unbind()
        for region, start, slot in zip(staging.regions.tolist(), starts, slots, strict=True):
            plane = self._plane(region, start, shape, strides, word)
            if (
                scatters
                and torch.are_deterministic_algorithms_enabled()
                and not plane.is_contiguous()
            ):
                scatter_as_rows(plane, pages=pool.pages, values=slot)
            elif scatters:
                plane.index_copy_(0, index, slot)
            else:
                torch.index_select(plane, 0, index, out=slot)


def _view(
    torch: Any, memory: Any, shape: tuple[int, ...], strides: tuple[int, ...], word: int
) -> Any:
    """Bytes as words. The last of ``shape`` and all ``strides``, which lack the last, are
    in bytes.
    """
    return memory.as_strided(shape, (*strides, 1)).view(getattr(torch, WORDS[word]))
