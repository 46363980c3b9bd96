"""The check that bytes go only to pages that decode has published, in memory proportional to the
number of pages.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.pools.layout import ROW_BYTES, Layout
from kvpoll.runtime.pools.page_list import breaks_of
from kvpoll.runtime.transports.interface import Offsets
from kvpoll.runtime.transports.plans.compact import Lattice
from kvpoll.runtime.transports.plans.ranges import Integers

_BEFORE_ALL_PAGES: Final = np.array([-2], np.int64)
"""A run of no real page, so that the search for the run at or before a page always finds one."""


class _Band(NamedTuple):
    """Planes of one group whose spans do not overlap. Page n of each is ``width`` bytes at
    ``start + n * stride``.
    """

    group: int
    starts: Offsets
    stride: int
    width: int


@functools.lru_cache(maxsize=16)
def _bands(layout: Layout) -> list[_Band]:
    """All planes as few bands. Planes that lie side by side within a block count as one wider
    plane.
    """
    found = []
    for number, (_, group) in enumerate(layout.groups):
        stride, joined = group.page_stride, list[list[int]]()
        for start in sorted(set(group.starts)):
            if joined and sum(joined[-1]) == start and joined[-1][1] + group.page_bytes <= stride:
                joined[-1][1] += group.page_bytes
            else:
                joined.append([start, group.page_bytes])
        bands: list[tuple[int, list[int]]] = []
        for start, width in joined:
            free = (
                starts
                for its, starts in bands
                if its == width and starts[-1] + group.plane_bytes <= start
            )
            if (starts := next(free, None)) is None:
                bands.append((width, starts := []))
            starts.append(start)
        found += [_Band(number, np.array(starts), stride, width) for width, starts in bands]
    return found


class Published:
    """What a decode rank lets prefill write: these pages of every plane, and this aux row, where
    the layout has any.
    """

    def __init__(self, layout: Layout, pages: Sequence[int] | Integers, row: int) -> None:
        self._layout, self._pages, self._row = layout, pages, row

    @functools.cached_property
    def _runs(self) -> list[tuple[Integers, Integers]]:
        """For each group, the first page of each run of published pages, and the page behind its
        last.
        """
        pages, found = np.sort(np.asarray(self._pages, np.int32)), []
        for first, group in self._layout.groups:
            begin, end = np.searchsorted(pages, np.array([first, first + group.pages], np.int32))
            own = pages[begin:end]
            is_edge = np.concatenate([[True], breaks_of(own), [True]])[: len(own) + 1]
            # These numbers are multiplied by a stride, which would overflow int32 at 2 GiB.
            firsts = np.concatenate([_BEFORE_ALL_PAGES, own[is_edge[:-1]] - first], dtype=np.int64)
            lasts = np.concatenate([_BEFORE_ALL_PAGES, own[is_edge[1:]] - first], dtype=np.int64)
            found.append((firsts, lasts + 1))
        return found

    def __call__(self, target: Offsets, nbytes: Offsets) -> bool:
        """Do all of these ranges lie in it? What lies side by side may come as one: pages, planes,
        and the row.
        """
        ends = target + nbytes
        while len(target):
            reach = self._reach(target)
            if (reach == target).any():
                return False
            goes_on = reach < ends
            target, ends = reach[goes_on], ends[goes_on]
        return True

    def covers(self, target: Lattice, nbytes: int) -> bool:
        """Do all ranges of a lattice lie in it? Its slices ascend, and none of its numbers is
        negative.
        """
        planes, end = set(target.planes.tolist()), int(target.slices[-1]) + nbytes
        return any(
            (target.pages < ends[np.searchsorted(firsts, target.pages, side="right") - 1]).all()
            for (_, group), (firsts, ends) in zip(self._layout.groups, self._runs, strict=True)
            if target.stride == group.page_stride
            and end <= group.page_bytes
            and planes.issubset(group.starts)
        )

    def _reach(self, at: Offsets) -> Offsets:
        """How far published memory extends from each offset within one plane; the offset itself if
        it is outside.
        """
        layout, reach = self._layout, at
        for band in _bands(layout):
            firsts, ends = self._runs[band.group]
            start = band.starts[np.maximum(np.searchsorted(band.starts, at, side="right") - 1, 0)]
            page = (at - start) // band.stride
            end = ends[np.searchsorted(firsts, page, side="right") - 1]
            is_published = (page >= 0) & (page < end)
            last = end - 1 if band.width == band.stride else page
            reach = np.where(
                is_published, np.maximum(reach, start + last * band.stride + band.width), reach
            )
        if layout.rows:
            row = layout.row_offset(self._row)
            reach = np.where(at >= row, np.maximum(reach, row + layout.row_bytes), reach)
        if layout.short_rows_bytes:
            row = layout.row_offset(0) - layout.short_rows_bytes + self._row * ROW_BYTES
            reach = np.where(at >= row, np.maximum(reach, row + ROW_BYTES), reach)
        return reach
