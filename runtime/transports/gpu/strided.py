"""Gathers a grid into a buffer on the GPU, and scatters it from one, with torch's own operators.

A plane is viewed as [pages, slices, words] with the pool's strides. So it takes one launch, whose
only index is the list of pages. ``kernel.py`` needs one launch for all planes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache, partial
from types import ModuleType
from typing import TYPE_CHECKING, Final

import numpy as np

from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, Mapped, space_of, uploaded
from kvpoll.runtime.transports.gpu.scatter import scatter_as_rows
from kvpoll.runtime.transports.plans.compact import ORIGIN, Grid, Lattice, equal_runs
from kvpoll.runtime.transports.plans.ranges import Integers

if TYPE_CHECKING:
    from torch import Tensor

WORDS: Final = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}
"""Element types by size. A GPU thread moves one element, so the widest possible type is used."""

VIEWS_KEPT: Final = 1 << 13
"""Most views of planes to cache."""


class StridedCopies:
    """Copies between the regions of one GPU and its buffers. Any thread may use it."""

    name = "strided"

    def __init__(self, device: CudaDevice, regions: Sequence[Mapped]) -> None:
        self._device = device
        self.space = space_of(regions)
        # The last page list and its copy on the GPU. They are one tuple, so that no thread sees
        # the list of one call with the copy of another.
        self._last_index: tuple[Integers, Tensor] | None = None
        self._plane = lru_cache(VIEWS_KEPT)(partial(_plane_view, device.torch, regions))

    def launch(self, grid: Grid, buffer: Tensor, scatters: bool) -> None:
        """Queue a checked grid on the current stream.

        buffer: uint8, on the regions' GPU. It is the grid's source if that ``scatters``. Its planes
        lie end to end, and so do its ranges unless the pool's side is even.
        """
        pool, packed, nbytes = grid.flipped() if scatters else grid
        at = packed.planes.item(0)
        if pool.is_even:
            self._launch(Grid(pool, packed, nbytes), buffer, scatters)
            return
        # Each range becomes a page of its region. Such pages may overlap, but no chosen ones.
        starts = pool.starts()
        for region, ranges in equal_runs(self.space.locate(starts).regions.tolist()):
            origin = self.space.starts[region : region + 1]
            offsets = starts[ranges] - origin
            stride = math.gcd(nbytes, int(np.gcd.reduce(offsets)))
            paged = Lattice(origin, offsets // stride, stride, ORIGIN)
            gather = Grid(paged, paged, nbytes).gathered(at + ranges.start * nbytes)
            self._launch(gather, buffer, scatters)

    def _launch(self, grid: Grid, buffer: Tensor, scatters: bool) -> None:
        """The grid's source is the pool, in both directions."""
        torch = self._device.torch
        pool, packed, nbytes = grid
        addresses, regions, _ = self.space.locate(pool.planes)
        starts = (addresses + pool.slices[0]).tolist()
        page_shape = (len(pool.slices), nbytes)
        pool_strides = (pool.stride, pool.step or nbytes)
        buffer_shape = (len(starts), len(pool.pages), *page_shape)
        buffer_strides = (len(pool.pages) * packed.stride, packed.stride, packed.step or nbytes)
        at = packed.planes.item(0)
        word_bytes = math.gcd(max(WORDS), nbytes, at, *pool_strides, *buffer_strides, *starts)

        last_index = self._last_index
        if last_index is not None and last_index[0] is pool.pages:
            index = last_index[1]
        else:
            # The list may be read-only, about which torch would warn.
            index = uploaded(pool.pages.copy(), buffer.device)
            self._last_index = (pool.pages, index)

        slots = _word_view(torch, buffer[at:], buffer_shape, buffer_strides, word_bytes).unbind()
        for region, start, slot in zip(regions.tolist(), starts, slots, strict=True):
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
