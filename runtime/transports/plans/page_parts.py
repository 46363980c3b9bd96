"""A fast path that cuts the usual write, of whole pages and an aux row, into parts.

``parts.Cutter`` handles every plan, in about a hundred calls of numpy. In a thread that has just
woken up they take a millisecond, and several release the GIL. Here only the page numbers are looked
at, with ``map`` and ``compress``: those keep the GIL, and run no bytecode for each page. All else
is cached from the peer's earlier writes.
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
"""Most pages and listed ranges for this path. With more, numpy is faster than the iterators."""

INDEXED_MAX: Final = 4096
"""Most pages, over all planes, for which an index for each is cheaper than a list of their runs."""

PLANES_KEPT: Final = 256
"""Most sets of planes to cache for one side."""


class _Planes(NamedTuple):
    """The planes of one side of a grid.

    slices: the offset of a page's only slice.
    pages: how many pages fit into the region of every plane; 0 if this path cannot handle them.
    """

    addresses: Integers
    slices: Integers
    pages: int
    on_device: bool


class Memory:
    """One side's regions, and the planes that have been located in them."""

    def __init__(self, space: Space, on_device: NDArray[np.bool_]) -> None:
        self._starts: list[int] = space.starts.tolist()
        self._ends: list[int] = space.ends.tolist()
        self._addresses: list[int] = space.addresses.tolist()
        self._on_device: list[bool] = on_device.tolist()
        self._known: dict[tuple[bytes, int, bytes, int], _Planes] = {}

    def locate(self, offset: int) -> tuple[int, bool]:
        """The address of an offset, and whether it is on a GPU."""
        region = bisect_right(self._starts, offset) - 1
        return offset - self._starts[region] + self._addresses[region], self._on_device[region]

    def planes(self, side: PackedSide, nbytes: int) -> _Planes:
        """Return where the planes of one side of a grid are."""
        planes, _pages, stride, slices = side
        key = (planes, stride, slices, nbytes)
        if key not in self._known:
            put_newest(self._known, key, self._locate_planes(*key), PLANES_KEPT)
        return self._known[key]

    def _locate_planes(
        self, planes: bytes, stride: int, packed_slices: bytes, nbytes: int
    ) -> _Planes:
        offsets = memoryview(planes).cast("q")
        slices = np.frombuffer(packed_slices, np.int64)
        addresses, on_device = zip(*map(self.locate, offsets), strict=True)
        is_simple = len(slices) == 1 and len(set(on_device)) == 1
        is_valid = min(offsets) >= 0 and slices[0] >= 0 and stride > 0
        pages = 0
        if is_simple and is_valid:
            shortest_plane_bytes = min(
                self._ends[bisect_right(self._starts, offset) - 1] - offset for offset in offsets
            )
            pages = (shortest_plane_bytes - int(slices[0]) - nbytes) // stride + 1
        return _Planes(
            addresses=np.array(addresses), slices=slices, pages=pages, on_device=on_device[0]
        )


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
        if (found := _grid_parts(grid, own, theirs, ranges_max, bytes_max)) is None:
            return None
        parts += found
    for source, target, nbytes in zip(sources, targets, lengths, strict=True):
        parts.append(Part.single(own.locate(source), theirs.locate(target), nbytes))
    return parts


def _grid_parts(
    grid: PackedGrid, own: Memory, theirs: Memory, ranges_max: int, bytes_max: int
) -> list[Part] | None:
    """Return a grid's parts, each with all pages of some planes; None if it needs ``Cutter``."""
    source, target, nbytes = grid
    _, packed_source_pages, source_stride, _ = source
    _, packed_target_pages, target_stride, _ = target
    source_list = memoryview(packed_source_pages).cast("q")
    target_list = memoryview(packed_target_pages).cast("q")
    count = len(source_list)
    here = own.planes(source, nbytes)
    there = theirs.planes(target, nbytes)
    if count > min(PAGES_MAX, ranges_max, bytes_max // nbytes):
        return None

    by_target = sorted(zip(target_list, source_list, strict=True))
    target_pages, source_pages = zip(*by_target, strict=True)
    source_fits = min(source_pages) >= 0 and max(source_pages) < here.pages
    target_fits = target_pages[0] >= 0 and target_pages[-1] < there.pages
    if not (source_fits and target_fits):
        return None

    # Pages that are adjacent on both sides form a run, which is one range in each plane.
    begins_target_run = _begins_run(target_pages)
    begins_run = [True] * count
    are_pages_dense = source_stride == target_stride == nbytes
    if are_pages_dense:
        begins_run = list(map(or_, begins_target_run, _begins_run(source_pages)))
    runs = sum(begins_run)
    plane_bytes = count * nbytes
    if is_worth_staging(
        nbytes, plane_bytes, before=runs, after=sum(begins_target_run), on_device=here.on_device
    ):
        return None

    edges = [*compress(range(0, plane_bytes, nbytes), begins_run), plane_bytes]
    lengths = np.array(list(map(sub, edges[1:], edges)))
    own_lattice = Lattice(here.addresses, np.array(source_pages), source_stride, here.slices)
    their_lattice = Lattice(there.addresses, np.array(target_pages), target_stride, there.slices)
    own_starts = _starts(own_lattice, source_pages, begins_run)
    their_starts = _starts(their_lattice, target_pages, begins_run)
    is_scattered = 2 * runs >= count
    is_paged = is_scattered or count * len(here.addresses) <= INDEXED_MAX
    planes_max = min(ranges_max // runs, bytes_max // plane_bytes)
    return [
        Part(
            own=Side(here.addresses[planes], own_starts, here.on_device),
            theirs=Side(there.addresses[planes], their_starts, there.on_device),
            nbytes=lengths,
            paged=Paged(own_lattice, their_lattice, nbytes, planes) if is_paged else None,
        )
        for planes in spans(len(here.addresses), planes_max)
    ]


def _begins_run(pages: tuple[int, ...]) -> list[bool]:
    """Return for each page whether it is the first of a run of consecutive pages."""
    steps = map(sub, pages[1:], pages)
    return [True, *map(ne, steps, repeat(1))]


def _starts(lattice: Lattice, pages: tuple[int, ...], begins_run: list[bool]) -> Integers:
    """Return the offset of each run within a plane."""
    page_offsets = map(mul, compress(pages, begins_run), repeat(lattice.stride))
    return np.array(list(map(add, page_offsets, repeat(lattice.slices.item()))))
