"""Cuts the usual write, whole pages and an aux row, with what was computed for the peer's earlier
writes.

``parts.Cutter`` handles every plan, in about a hundred calls of numpy. In a thread that has just
woken up they take a millisecond, and several release the GIL. Here only the page numbers are looked
at, with ``map`` and ``compress``: those keep the GIL, and run no bytecode for each page.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import compress, repeat
from operator import add, mul, ne, or_, sub
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.transports.plans.compact import Lattice, spans
from kvpoll.runtime.transports.plans.parts import Paged, Part, Side, is_worth_staging
from kvpoll.runtime.transports.plans.ranges import Integers, Space
from kvpoll.runtime.transports.plans.whole import PackedGrid, PackedSide, WholePlan
from kvpoll.spec.bounded import put_newest

PAGES_MAX: Final = 1024
ROWS_MAX: Final = 2
"""With more pages, or more listed ranges, numpy is faster than the iterators here."""

INDEXED_MAX: Final = 4096
"""Up to this many pages in all planes, it is cheaper to name each by its index than to describe
their runs.
"""

PLANES_KEPT: Final = 256


class _Planes(NamedTuple):
    """The addresses of some planes, a page's one slice, and how many pages lie in the region of
    each plane's first.
    """

    addresses: Integers
    slices: Integers
    pages: int
    on_device: bool


class Memory:
    """One side's regions, and the planes that have been located in them."""

    def __init__(self, space: Space, on_device: NDArray[np.bool_]) -> None:
        self._starts, self._ends, self._addresses = (
            each.tolist() for each in (space.starts, space.ends, space.addresses)
        )
        self._on_device = on_device.tolist()
        self._known: dict[tuple[bytes, int, bytes, int], _Planes] = {}

    def locate(self, offset: int) -> tuple[int, bool]:
        """The address of an offset, and whether it is on a GPU."""
        region = bisect_right(self._starts, offset) - 1
        return offset - self._starts[region] + self._addresses[region], self._on_device[region]

    def planes(self, side: PackedSide, nbytes: int) -> _Planes:
        """They have no pages if they do not suit this module."""
        key = side[0], side[2], side[3], nbytes
        if key not in self._known:
            offsets, slices = memoryview(side[0]).cast("q"), np.frombuffer(side[3], np.int64)
            addresses, kinds = zip(*map(self.locate, offsets), strict=True)
            room = (
                min(self._ends[bisect_right(self._starts, at) - 1] - at for at in offsets)
                - int(slices[0])
                - nbytes
            )
            suits = (
                len(slices) == len(set(kinds)) == 1 and min(*offsets, slices[0], side[2] - 1) >= 0
            )
            found = _Planes(
                np.array(addresses), slices, room // side[2] + 1 if suits else 0, kinds[0]
            )
            put_newest(self._known, key, found, PLANES_KEPT)
        return self._known[key]


def page_parts(
    plan: WholePlan, own: Memory, theirs: Memory, ranges_max: int, bytes_max: int
) -> list[Part] | None:
    """The parts of a write, within these limits; None if it needs the ``Cutter``."""
    grids, *listed = plan.packed
    sources, targets, lengths = (memoryview(each).cast("q") for each in listed)
    if len(lengths) > ROWS_MAX or sum(lengths) > bytes_max:
        return None
    parts: list[Part] = []
    for grid in grids:
        if (found := _of_grid(grid, own, theirs, ranges_max, bytes_max)) is None:
            return None
        parts += found
    rows = zip(sources, targets, lengths, strict=True)
    return parts + [
        Part.single(own.locate(source), theirs.locate(target), nbytes)
        for source, target, nbytes in rows
    ]


def _of_grid(
    grid: PackedGrid, own: Memory, theirs: Memory, ranges_max: int, bytes_max: int
) -> list[Part] | None:
    source, target, nbytes = grid
    count, here, there = (
        len(source[1]) // 8,
        own.planes(source, nbytes),
        theirs.planes(target, nbytes),
    )
    if count > min(PAGES_MAX, ranges_max, bytes_max // nbytes):
        return None
    pairs = sorted(
        zip(memoryview(target[1]).cast("q"), memoryview(source[1]).cast("q"), strict=True)
    )
    to, of = zip(*pairs, strict=True)
    if min(to[0], *of) < 0 or max(of) >= here.pages or to[-1] >= there.pages:
        return None
    begins_target_run = _begins_run(to)
    begins_run = [True] * count
    are_pages_dense = source[2] == target[2] == nbytes
    if are_pages_dense:
        begins_run = list(map(or_, begins_target_run, _begins_run(of)))
    runs = sum(begins_run)
    plane_bytes = count * nbytes
    if is_worth_staging(
        nbytes, plane_bytes, before=runs, after=sum(begins_target_run), on_device=here.on_device
    ):
        return None
    edges = [*compress(range(0, plane_bytes, nbytes), begins_run), plane_bytes]
    lengths = np.array(list(map(sub, edges[1:], edges)))
    ours = Lattice(here.addresses, np.array(of), source[2], here.slices)
    others = Lattice(there.addresses, np.array(to), target[2], there.slices)
    starts = _starts(ours, of, begins_run), _starts(others, to, begins_run)
    is_paged = 2 * runs >= count or count * len(here.addresses) <= INDEXED_MAX
    return [
        Part(
            Side(here.addresses[planes], starts[0], here.on_device),
            Side(there.addresses[planes], starts[1], there.on_device),
            lengths,
            paged=Paged(ours, others, nbytes, planes) if is_paged else None,
        )
        for planes in spans(len(here.addresses), min(ranges_max // runs, bytes_max // plane_bytes))
    ]


def _begins_run(pages: tuple[int, ...]) -> list[bool]:
    """Return for each page whether it is the first of a run of consecutive pages."""
    steps = map(sub, pages[1:], pages)
    return [True, *map(ne, steps, repeat(1))]


def _starts(lattice: Lattice, pages: tuple[int, ...], begins_run: list[bool]) -> Integers:
    """Return the offset of each run within a plane."""
    page_offsets = map(mul, compress(pages, begins_run), repeat(lattice.stride))
    return np.array(list(map(add, page_offsets, repeat(lattice.slices.item()))))
