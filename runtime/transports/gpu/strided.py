"""Gathers slices of pages into a staging buffer on the GPU, and scatters them from it.

A plane is viewed as [pages, slices, words] with the pool's strides. So it takes one kernel, whose
only index is the list of pages.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from types import ModuleType
from typing import TYPE_CHECKING, Final

from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, Mapped, uploaded
from kvpoll.runtime.transports.gpu.scatter import scatter_as_rows
from kvpoll.runtime.transports.plans.compact import Staging
from kvpoll.runtime.transports.plans.ranges import Integers

if TYPE_CHECKING:
    from torch import Tensor

WORDS: Final = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}
"""Element types by size. A GPU thread moves one element, so the widest possible type is used."""

VIEWS_KEPT: Final = 1 << 13
"""Most views of planes to cache."""


class StridedCopies:
    """Copies between the regions of one GPU and its staging buffers. Any thread may use it."""

    def __init__(self, device: CudaDevice, regions: Sequence[Mapped]) -> None:
        self._device = device
        # The last page list and its copy on the GPU. They are one tuple, so that no thread sees
        # the list of one call with the copy of another.
        self._last_index: tuple[Integers, Tensor] | None = None
        self._plane = lru_cache(VIEWS_KEPT)(partial(_plane_view, device.torch, regions))

    def start(self, staging: Staging, buffer: Tensor, scatters: bool) -> Callable[[], bool]:
        """Queue the copies on the transport's stream.

        Returns a function that reports, without waiting, whether they have ended.
        """
        with self._device.queued() as event:
            self.launch(staging, buffer, scatters)
        has_ended: Callable[[], bool] = event.query
        return has_ended

    def launch(self, staging: Staging, buffer: Tensor, scatters: bool) -> None:
        """Queue the copies on the current stream. The buffer is uint8, on the regions' GPU."""
        torch = self._device.torch
        pool = staging.pool
        packed = staging.buffer
        starts = (pool.planes + pool.slices[0]).tolist()
        page_shape = (len(pool.slices), staging.nbytes)
        pool_strides = (pool.stride, pool.step or staging.nbytes)
        plane_bytes = len(pool.pages) * packed.stride
        buffer_shape = (len(starts), len(pool.pages), *page_shape)
        buffer_strides = (plane_bytes, packed.stride, packed.step or staging.nbytes)
        word_bytes = math.gcd(max(WORDS), staging.nbytes, *pool_strides, *buffer_strides, *starts)

        last_index = self._last_index
        if last_index is not None and last_index[0] is pool.pages:
            index = last_index[1]
        else:
            # The list may be read-only, about which torch would warn.
            index = uploaded(pool.pages.copy(), buffer.device)
            self._last_index = (pool.pages, index)

        slots = _word_view(torch, buffer, buffer_shape, buffer_strides, word_bytes).unbind()
        for region, start, slot in zip(staging.regions.tolist(), starts, slots, strict=True):
            plane = self._plane(region, start, page_shape, pool_strides, word_bytes)
            if not scatters:
                torch.index_select(plane, 0, index, out=slot)
            elif torch.are_deterministic_algorithms_enabled() and not plane.is_contiguous():
                # ``index_copy_`` would rewrite the pages of other requests too.
                scatter_as_rows(plane, pages=pool.pages, values=slot)
            else:
                plane.index_copy_(0, index, slot)


def _plane_view(
    torch: ModuleType,
    regions: Sequence[Mapped],
    region: int,
    address: int,
    page_shape: tuple[int, int],
    strides: tuple[int, int],
    word_bytes: int,
) -> Tensor:
    """View a region from ``address`` on as [pages, slices, words], with as many pages as fit."""
    slices, slice_bytes = page_shape
    page_stride, slice_stride = strides
    mapped = regions[region]
    memory = mapped.tensor[address - mapped.address :]
    page_span = (slices - 1) * slice_stride + slice_bytes
    pages = (len(memory) - page_span) // page_stride + 1
    return _word_view(torch, memory, (pages, *page_shape), strides, word_bytes)


def _word_view(
    torch: ModuleType,
    memory: Tensor,
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    word_bytes: int,
) -> Tensor:
    """View bytes as words. The last axis is given in bytes, and has no entry in ``strides``."""
    return memory.as_strided(shape, (*strides, 1)).view(getattr(torch, WORDS[word_bytes]))
