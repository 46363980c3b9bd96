"""Checks that bytes go only to the pages that decode has published.

A list of all allowed ranges would have an entry for each page in each plane. So an offset is turned
back into its page number, and that is looked up among the runs of published pages.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.page_list import breaks_of
from kvpoll.runtime.transports.interface import Offsets
from kvpoll.runtime.transports.plans.compact import Lattice
from kvpoll.runtime.transports.plans.ranges import Integers

_BEFORE_ALL_PAGES: Final = np.array([-2], np.int64)
"""A run of no real page, so that the search for the run at or before a page always finds one."""


class _Band(NamedTuple):
    """Planes of one group whose spans do not overlap, so that an offset lies in at most one.

    Page n of each is ``width`` bytes at ``start + n * stride``.
    """

    group: int
    starts: Offsets
    stride: int
    width: int


@functools.lru_cache(maxsize=16)
def _bands(layout: Layout) -> list[_Band]:
    """Return all planes of a layout, in as few bands as possible."""
    bands = []
    for number, (_, group) in enumerate(layout.groups):
        widths_and_starts: list[tuple[int, list[int]]] = []
        for start, width in _joined_planes(group).items():
            for band_width, starts in widths_and_starts:
                if band_width == width and starts[-1] + group.plane_bytes <= start:
                    starts.append(start)
                    break
            else:
                widths_and_starts.append((width, [start]))
        bands += [
            _Band(group=number, starts=np.array(starts), stride=group.page_stride, width=width)
            for width, starts in widths_and_starts
        ]
    return bands


def _joined_planes(group: Layout) -> dict[int, int]:
    """Return each plane's page width by its start. Planes side by side in a block count as one."""
    last, *others = sorted(set(group.starts))
    widths = {last: group.page_bytes}
    for start in others:
        is_adjacent = last + widths[last] == start
        if is_adjacent and widths[last] + group.page_bytes <= group.page_stride:
            widths[last] += group.page_bytes
        else:
            widths[start] = group.page_bytes
            last = start
    return widths


class Published:
    """What a decode rank lets prefill write: these pages of every plane, and this aux row."""

    def __init__(self, layout: Layout, pages: Sequence[int] | Integers, row: int) -> None:
        self._layout = layout
        self._pages = pages
        self._row = row

    @functools.cached_property
    def _runs(self) -> list[tuple[Integers, Integers]]:
        """For each group, the first page of each published run, and the page behind its last."""
        pages = np.sort(np.asarray(self._pages, np.int32))
        found = []
        for first, group in self._layout.groups:
            begin, end = np.searchsorted(pages, np.array([first, first + group.pages], np.int32))
            own = pages[begin:end]
            # The slice matters only for a group without pages, which has one edge and not two.
            is_edge = np.concatenate([[True], breaks_of(own), [True]])[: len(own) + 1]
            # These numbers are multiplied by a stride, which would overflow int32 at 2 GiB.
            firsts = np.concatenate([_BEFORE_ALL_PAGES, own[is_edge[:-1]] - first], dtype=np.int64)
            lasts = np.concatenate([_BEFORE_ALL_PAGES, own[is_edge[1:]] - first], dtype=np.int64)
            found.append((firsts, lasts + 1))
        return found

    def __call__(self, target: Offsets, nbytes: Offsets) -> bool:
        """Return whether all these ranges are published.

        A writer may have merged adjacent pages, planes and the row into one range. So each range is
        followed through one plane after the other.
        """
        ends = target + nbytes
        while len(target):
            reach = self._reach(target)
            if (reach == target).any():
                return False
            goes_on = reach < ends
            target = reach[goes_on]
            ends = ends[goes_on]
        return True

    def covers(self, target: Lattice, nbytes: int) -> bool:
        """Return whether all ranges of a lattice are published. Its grid must be well formed."""
        planes = set(target.planes.tolist())
        end_in_page = int(target.slices[-1]) + nbytes
        for (_, group), (firsts, ends) in zip(self._layout.groups, self._runs, strict=True):
            fits_pages = target.stride == group.page_stride and end_in_page <= group.page_bytes
            if fits_pages and planes.issubset(group.starts):
                runs = np.searchsorted(firsts, target.pages, side="right") - 1
                if (target.pages < ends[runs]).all():
                    return True
        return False

    def _reach(self, at: Offsets) -> Offsets:
        """Return how far published memory extends from each offset, within one plane or row.

        For an offset that is not published, that is the offset itself.
        """
        layout = self._layout
        reach = at
        for band in _bands(layout):
            firsts, ends = self._runs[band.group]
            plane = np.maximum(np.searchsorted(band.starts, at, side="right") - 1, 0)
            start = band.starts[plane]
            page = (at - start) // band.stride
            end = ends[np.searchsorted(firsts, page, side="right") - 1]
            is_published = (page >= 0) & (page < end)
            # If there are gaps between pages, the memory extends only to the end of this page.
            last_page = end - 1 if band.width == band.stride else page
            end_offset = start + last_page * band.stride + band.width
            reach = np.where(is_published, np.maximum(reach, end_offset), reach)
        if layout.rows:
            row = layout.row_offset(self._row)
            reach = np.where(at >= row, np.maximum(reach, row + layout.row_bytes), reach)
        return reach
