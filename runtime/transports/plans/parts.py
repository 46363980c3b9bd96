"""Cuts a copy plan into parts for NIXL or Mooncake, with few ranges, since each costs CPU time.

A part is a table of planes by runs of pages, so the work here grows with planes plus pages, not
with their product. The side that calls the library, writer or reader, can *stage* a part in a
buffer that has the peer's layout. Slices that lie apart in its own pool then travel as one range,
and one kernel per plane gathers or scatters them.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.transports.plans.compact import (
    PIECE_RANGES,
    CompactPlan,
    Lattice,
    Placed,
    Staging,
    spans,
)
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, cut
from kvpoll.runtime.transports.plans.whole import WholePlan

STAGING_BYTES: Final = 32 << 20
"""The size of one staging buffer."""

SLICE_BYTES: Final = 16 << 10
"""Largest average length of ranges that are staged."""

GAIN_MIN: Final = 4
"""Factor by which staging must reduce the number of ranges. For tiny slices, 2 is enough."""

RANGES_PER_KERNEL: Final = 32
"""Ranges that staging must save in each plane on a GPU, to pay for the launch of a kernel."""

TINY_BYTES: Final = 4 << 10
"""Length below which a slice is tiny. A reader also fetches the gaps between such slices."""

OVERREAD_MAX: Final = 16
"""Most bytes that a reader fetches for each byte that it needs."""

_ORIGIN: Final = np.zeros(1, np.int64)
"""The ``rows`` of a side whose ``columns`` are whole addresses."""


class Side(NamedTuple):
    """Where a part's ranges begin in one process: at the addresses ``rows[p] + columns[n]``.

    A row is a plane, and a column is a run of pages or a slice within each plane.
    """

    rows: Integers
    columns: Integers
    on_device: bool

    def addresses(self) -> Integers:
        """Return the start of every range, row by row."""
        return (self.rows[:, None] + self.columns).ravel()


class Paged(NamedTuple):
    """One range of ``nbytes`` for each page, in some ``planes`` of two lattices."""

    own: Lattice
    theirs: Lattice
    nbytes: int
    planes: slice


class Part(NamedTuple):
    """Ranges between this process and a peer, which the library gets in one call.

    * nbytes: the length of the ranges in each column.
    * staging: the copy between the pool and a staging buffer. With it, ``own`` has offsets in that
      buffer.
    * unstaged: the same bytes as direct parts, in case no buffer is free.
    * paged: the same bytes page by page, for NIXL's prepared lists.
    * rider: a further part for the same call, if the library can mix kinds of memory.
    """

    own: Side
    theirs: Side
    nbytes: Integers
    staging: Staging | None = None
    unstaged: Iterator[Part] | None = None
    paged: Paged | None = None
    rider: Part | None = None

    @classmethod
    def single(cls, own: tuple[int, bool], theirs: tuple[int, bool], nbytes: int) -> Part:
        """Return a part of one range. Each side is an address, and whether that is on a GPU."""
        own_address, own_on_device = own
        their_address, theirs_on_device = theirs
        return cls(
            own=Side(_ORIGIN, np.array([own_address]), own_on_device),
            theirs=Side(_ORIGIN, np.array([their_address]), theirs_on_device),
            nbytes=np.array([nbytes]),
        )


class _Block(NamedTuple):
    """A grid as this process sees it, with one kind of memory on each side.

    regions: the region of each of its own planes.
    """

    own: Lattice
    theirs: Lattice
    nbytes: int
    regions: Integers
    own_on_device: bool
    theirs_on_device: bool

    def pick(
        self, planes: slice | Integers = slice(None), pages: slice | Integers = slice(None)
    ) -> _Block:
        return _Block(
            own=self.own.pick(planes, pages),
            theirs=self.theirs.pick(planes, pages),
            nbytes=self.nbytes,
            regions=self.regions[planes],
            own_on_device=self.own_on_device,
            theirs_on_device=self.theirs_on_device,
        )

    def runs(self) -> tuple[Integers, Integers]:
        """Return the first index and the length of each run that is contiguous on both sides."""
        is_dense = self.own.stride == self.theirs.stride == self.nbytes
        return _runs(is_dense, self.own.pages, self.theirs.pages)


@dataclass(frozen=True)
class Cutter:
    """Cuts the plans for one peer.

    * own, theirs: whether each region is on a GPU.
    * is_read: this process is the target.
    * can_stage: it has staging buffers, which are on the GPU if any of its regions is.
    * ranges_max, bytes_max: the limits of a part that is not staged.
    """

    own: NDArray[np.bool_]
    theirs: NDArray[np.bool_]
    is_read: bool
    can_stage: bool
    ranges_max: int
    bytes_max: int

    def parts(self, plan: Planned) -> Iterator[Part]:
        """Yield all parts of a plan."""
        if isinstance(plan, WholePlan):
            plan = plan.in_python
        if isinstance(plan, CompactPlan):
            for placed in plan.grids:
                for block in self._blocks(placed):
                    pitch = self._pitch(block)
                    if pitch is None:
                        yield from self._direct(block)
                    else:
                        yield from self._staged(block, pitch)
            plan = plan.rest
        for listed in cut(plan, self.ranges_max, self.bytes_max):
            yield from self._listed(listed)

    def _blocks(self, placed: Placed) -> list[_Block]:
        """Split a grid by kind of memory, and sort its pages so that the peer's form runs."""
        grid = placed.grid
        own = grid.target if self.is_read else grid.source
        theirs = grid.source if self.is_read else grid.target
        regions = placed.target_region if self.is_read else placed.source_region
        order = np.argsort(theirs.pages)
        blocks = []
        for planes, own_on_device, theirs_on_device in self._by_kind(placed):
            whole = _Block(own, theirs, grid.nbytes, regions, own_on_device, theirs_on_device)
            blocks.append(whole.pick(planes, order))
        return blocks

    def _by_kind(self, plan: Plan | Placed) -> Iterator[tuple[Integers, bool, bool]]:
        """Group ranges or planes, since a call of NIXL takes one kind of memory on each side.

        Yields their indices, whether our side is on a GPU, and whether the peer's is.
        """
        own_regions = plan.target_region if self.is_read else plan.source_region
        their_regions = plan.source_region if self.is_read else plan.target_region
        kinds = 0b10 * self.own[own_regions] + self.theirs[their_regions]
        for kind in np.flatnonzero(np.bincount(kinds)).tolist():
            yield np.flatnonzero(kinds == kind), bool(kind & 0b10), bool(kind & 0b01)

    def _listed(self, ranges: Plan) -> Iterator[Part]:
        own = ranges.target if self.is_read else ranges.source
        theirs = ranges.source if self.is_read else ranges.target
        for which, own_on_device, theirs_on_device in self._by_kind(ranges):
            yield Part(
                own=Side(_ORIGIN, own[which], own_on_device),
                theirs=Side(_ORIGIN, theirs[which], theirs_on_device),
                nbytes=ranges.nbytes[which],
            )

    def _direct(self, whole: _Block) -> Iterator[Part]:
        """Yield parts that go straight from pool to pool."""
        slices = len(whole.own.slices)
        is_scattered = slices > 1
        if not is_scattered:
            firsts, _ = whole.runs()
            is_scattered = 2 * len(firsts) >= len(whole.own.pages)
        # Adjacent pages become one range, so many more of them can be taken at once.
        slices_max = self.ranges_max if is_scattered else PIECE_RANGES
        pages_max = min(slices_max, self.bytes_max // whole.nbytes) // slices
        for pages in spans(len(whole.own.pages), pages_max):
            block = whole.pick(pages=pages)
            firsts, counts = block.runs()
            own_starts = block.own.pick(pages=firsts).within_plane()
            their_starts = block.theirs.pick(pages=firsts).within_plane()
            nbytes = (counts * block.nbytes).repeat(slices)
            planes_max = min(self.ranges_max // len(nbytes), self.bytes_max // int(nbytes.sum()))
            for planes in spans(len(block.regions), planes_max):
                own_rows = block.own.planes[planes]
                their_rows = block.theirs.planes[planes]
                paged = None
                if is_scattered and slices == 1:
                    paged = Paged(block.own, block.theirs, block.nbytes, planes)
                for columns in spans(len(nbytes), self.ranges_max):
                    yield Part(
                        own=Side(own_rows, own_starts[columns], block.own_on_device),
                        theirs=Side(their_rows, their_starts[columns], block.theirs_on_device),
                        nbytes=nbytes[columns],
                        paged=paged,
                    )

    def _pitch(self, block: _Block) -> int | None:
        """Return the bytes from page to page in a staging buffer, or None to go without one."""
        own = block.own
        theirs = block.theirs
        are_buffers_on_device = self.own.any()
        if not self.can_stage or block.own_on_device != are_buffers_on_device:
            return None
        # A writer must leave the gaps between the peer's slices alone: other ranks write there.
        may_overread = self.is_read and block.nbytes < TINY_BYTES
        page_bytes = len(own.slices) * block.nbytes
        pitch_max = min(page_bytes * (OVERREAD_MAX if may_overread else 1), STAGING_BYTES)
        span = theirs.span(block.nbytes)
        if span > pitch_max:
            return None
        # With the peer's own stride, its adjacent pages become one range.
        pitch = theirs.stride if span <= theirs.stride <= pitch_max else span
        direct_runs, _ = block.runs()
        staged_runs, _ = _runs(pitch == theirs.stride, theirs.pages)
        if not is_worth_staging(
            slice_bytes=block.nbytes,
            plane_bytes=page_bytes * len(own.pages),
            before=len(direct_runs) * len(own.slices),
            after=len(staged_runs),
            on_device=block.own_on_device,
        ):
            return None
        are_slices_even = own.step is not None and theirs.step is not None
        return pitch if are_slices_even else None

    def _staged(self, whole: _Block, pitch: int) -> Iterator[Part]:
        """Yield parts that each pass through one staging buffer, with pages ``pitch`` apart."""
        span = whole.theirs.span(whole.nbytes)
        buffer_slices = whole.theirs.slices - whole.theirs.slices[0]
        for pages in spans(len(whole.own.pages), STAGING_BYTES // pitch):
            block = whole.pick(pages=pages)
            own = block.own
            theirs = block.theirs
            firsts, counts = _runs(pitch == theirs.stride, theirs.pages)
            buffer_starts = firsts * pitch
            their_starts = theirs.pages[firsts] * theirs.stride + theirs.slices[0]
            nbytes = (counts - 1) * pitch + span

            plane_bytes = len(own.pages) * pitch
            planes_max = min(len(own.planes), STAGING_BYTES // plane_bytes)
            buffer_planes = np.arange(planes_max) * plane_bytes
            buffer_pages = np.arange(len(own.pages))
            for planes in spans(len(own.planes), planes_max):
                pool = Lattice(own.planes[planes], own.pages, own.stride, own.slices)
                rows = buffer_planes[: len(pool.planes)]
                buffer = Lattice(rows, buffer_pages, pitch, buffer_slices)
                yield Part(
                    own=Side(rows, buffer_starts, block.own_on_device),
                    theirs=Side(theirs.planes[planes], their_starts, block.theirs_on_device),
                    nbytes=nbytes,
                    staging=Staging(pool, block.regions[planes], buffer, block.nbytes),
                    unstaged=self._direct(block.pick(planes)),
                )


def is_worth_staging(
    slice_bytes: int, plane_bytes: int, before: int, after: int, on_device: bool
) -> bool:
    """Return whether staging saves more than its extra copy costs.

    before, after: the number of ranges in one plane, without and with staging.
    """
    gain_min = 2 if slice_bytes < TINY_BYTES else GAIN_MIN
    saved_min = RANGES_PER_KERNEL if on_device else 0
    are_ranges_short = plane_bytes <= SLICE_BYTES * before
    return are_ranges_short and before >= after * gain_min and before - after >= saved_min


def _runs(may_join: bool, *sides: Integers) -> tuple[Integers, Integers]:
    """Return the first index and the length of each run of pages that are adjacent in all lists.

    Without ``may_join``, each page is a run of its own.
    """
    is_edge = np.ones(len(sides[0]) + 1, np.bool_)
    if may_join:
        is_edge[1:-1] = False
        for pages in sides:
            is_edge[1:-1] |= pages[1:] != pages[:-1] + 1
    edges = is_edge.nonzero()[0]
    return edges[:-1], edges[1:] - edges[:-1]
