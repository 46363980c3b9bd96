"""Cuts a copy plan into parts for NIXL or Mooncake, with few ranges, since each costs CPU time.

A part is a table of planes by runs of pages, so the work here grows with planes plus pages, not
with their product. The side that calls the library, writer or reader, can *stage* a part in a
buffer that has the peer's layout. Slices that lie apart in its own pool then travel as one range,
and are gathered or scattered here.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.plans.compact import ORIGIN, Grid, Lattice, spans
from kvpoll.runtime.transports.plans.memcpy import page_runs
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.plans.ranges import Integers, Space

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
"""Most bytes that a reader fetches for each byte that it needs, if prefill has not packed them."""

BLOCK_RANGES: Final = 1 << 16
"""Most ranges of one plane that are sorted and joined together."""

INDEXED_MAX: Final = 4096
"""Most pages, over all planes, for which an index for each is cheaper than a list of their runs."""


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
    """One range of ``nbytes`` for each page, in some ``planes`` of two lattices of addresses."""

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
    staging: Grid | None = None
    unstaged: Iterator[Part] | None = None
    paged: Paged | None = None
    rider: Part | None = None

    @classmethod
    def single(cls, own: tuple[int, bool], theirs: tuple[int, bool], nbytes: int) -> Part:
        """Return a part of one range. Each side is an address, and whether that is on a GPU."""
        own_address, own_on_device = own
        their_address, theirs_on_device = theirs
        return cls(
            own=Side(ORIGIN, np.array([own_address]), own_on_device),
            theirs=Side(ORIGIN, np.array([their_address]), theirs_on_device),
            nbytes=np.array([nbytes]),
        )


class _Runs(NamedTuple):
    """Some pages of a grid, sorted so that the peer's form runs.

    * grid: its source is this process's side, also for a read.
    * own, theirs, nbytes: the ranges within a plane, counted from the first slice. Pages that are
      adjacent on both sides are joined.
    """

    grid: Grid
    own: Integers
    theirs: Integers
    nbytes: Integers

    @classmethod
    def of(cls, grid: Grid) -> _Runs:
        own, theirs, nbytes = grid
        own_pages, their_pages, *ranges = page_runs(
            own.pages, theirs.pages, (own.stride, theirs.stride), nbytes
        )
        own = Lattice(own.planes, own_pages, own.stride, own.slices)
        theirs = Lattice(theirs.planes, their_pages, theirs.stride, theirs.slices)
        return cls(Grid(own, theirs, nbytes), *ranges)

    @property
    def ranges(self) -> int:
        """The ranges in one plane."""
        return len(self.nbytes) * len(self.grid.source.slices)


@dataclass(frozen=True)
class Cutter:
    """Cuts the plans for one peer.

    * own, theirs: the spaces of this process and of the peer.
    * is_read: this process is the target.
    * can_stage: it has staging buffers, which are on the GPU if any of its regions is.
    * ranges_max, bytes_max: the limits of a part that is not staged.
    """

    own: Space
    theirs: Space
    is_read: bool
    can_stage: bool
    ranges_max: int
    bytes_max: int

    def parts(self, plan: Plan) -> Iterator[Part]:
        """Yield all parts of a plan. Each has one kind of memory on each side, as NIXL needs."""
        grids = [grid.flipped() for grid in plan.grids] if self.is_read else plan.grids
        paged = Plan([grid for grid in grids if not grid.is_list], self.own, self.theirs)
        for grid in paged.by_kind():
            for runs in self._blocks(grid, BLOCK_RANGES):
                pitch = self._pitch(runs)
                yield from self._direct(runs) if pitch is None else self._staged(runs.grid, pitch)
        lists = Plan([grid for grid in grids if grid.is_list], self.own, self.theirs)
        for window in lists.windows(self.bytes_max, self.ranges_max):
            yield self._listed(window)

    def _listed(self, window: Plan) -> Part:
        grid = window.grids[0]
        if window.total == grid.nbytes:
            own_start, their_start = (side.planes.item() + side.slices.item() for side in grid[:2])
            places = self.own.place_of(own_start), self.theirs.place_of(their_start)
            return Part.single(*places, grid.nbytes)
        own, theirs, nbytes = window.listed()
        own_on_device, theirs_on_device = window.kinds()
        return Part(
            own=Side(ORIGIN, self.own.locate(own).addresses, own_on_device),
            theirs=Side(ORIGIN, self.theirs.locate(theirs).addresses, theirs_on_device),
            nbytes=nbytes,
        )

    def _blocks(self, grid: Grid, ranges_max: int) -> Iterator[_Runs]:
        """Yield all planes, with so few pages that one plane keeps to the limits."""
        fitting = min(ranges_max, self.bytes_max // grid.nbytes) // len(grid.source.slices)
        for pages in spans(len(grid.source.pages), fitting):
            yield _Runs.of(grid if fitting >= len(grid.source.pages) else grid.pick(pages=pages))

    def _direct(self, runs: _Runs) -> Iterator[Part]:
        """Yield parts that go straight from pool to pool."""
        grid = runs.grid
        pages, slices = len(grid.source.pages), len(grid.source.slices)
        plane_bytes = pages * grid.page_bytes
        if runs.ranges > self.ranges_max or plane_bytes > self.bytes_max:
            if pages > 1:
                smaller = self._blocks(grid, self.ranges_max)
            else:
                smaller = map(_Runs.of, grid.windows(self.bytes_max, self.ranges_max))
            for each in smaller:
                yield from self._direct(each)
            return

        own, own_on_device = _in_addresses(grid.source, self.own)
        theirs, theirs_on_device = _in_addresses(grid.target, self.theirs)
        own_rows, own_columns = _table(own, runs.own)
        their_rows, their_columns = _table(theirs, runs.theirs)
        nbytes = runs.nbytes if slices == 1 else runs.nbytes.repeat(slices)
        is_scattered = 2 * len(nbytes) >= pages
        is_paged = slices == 1 and (is_scattered or grid.ranges <= INDEXED_MAX)
        planes_max = min(self.ranges_max // len(nbytes), self.bytes_max // plane_bytes)
        for planes in spans(len(own_rows), planes_max):
            yield Part(
                own=Side(own_rows[planes], own_columns, own_on_device),
                theirs=Side(their_rows[planes], their_columns, theirs_on_device),
                nbytes=nbytes,
                paged=Paged(own, theirs, grid.nbytes, planes) if is_paged else None,
            )

    def _pitch(self, runs: _Runs) -> int | None:
        """Return the bytes from page to page in a staging buffer, or None to go without one."""
        grid = runs.grid
        theirs = grid.target
        _, on_device = self.own.place_of(grid.source.planes.item(0))
        are_buffers_alike = self.can_stage and on_device == self.own.has_device
        if not (are_buffers_alike and is_worth_staging(grid, runs.ranges, 1, on_device)):
            return None
        # A writer must leave the gaps between the peer's slices alone: other ranks write there.
        may_overread = self.is_read and grid.nbytes < TINY_BYTES
        pitch_max = min(grid.page_bytes * (OVERREAD_MAX if may_overread else 1), STAGING_BYTES)
        span = theirs.span(grid.nbytes)
        if span > pitch_max or not grid.is_even:
            return None
        # With the peer's own stride, its adjacent pages become one range.
        pitch = theirs.stride if span <= theirs.stride <= pitch_max else span
        after = ranges_in_plane(theirs._replace(slices=ORIGIN), pitch)
        return pitch if is_worth_staging(grid, runs.ranges, after, on_device) else None

    def _staged(self, whole: Grid, pitch: int) -> Iterator[Part]:
        """Yield parts that each pass through one staging buffer, with pages ``pitch`` apart."""
        span = whole.target.span(whole.nbytes)
        buffer_slices = whole.target.slices - whole.target.slices[0]
        for pages in spans(len(whole.source.pages), STAGING_BYTES // pitch):
            block = whole.pick(pages=pages)
            theirs, theirs_on_device = _in_addresses(block.target, self.theirs)
            buffer_pages = np.arange(len(theirs.pages))
            *_, buffer_starts, their_starts, lengths = page_runs(
                buffer_pages, theirs.pages, (pitch, theirs.stride), pitch
            )
            their_rows = theirs.planes + theirs.slices[0]
            nbytes = lengths + (span - pitch)

            plane_bytes = len(buffer_pages) * pitch
            planes_max = min(len(their_rows), STAGING_BYTES // plane_bytes)
            buffer_planes = np.arange(planes_max) * plane_bytes
            for planes in spans(len(their_rows), planes_max):
                pool = block.source._replace(planes=block.source.planes[planes])
                rows = buffer_planes[: len(pool.planes)]
                buffer = Lattice(rows, buffer_pages, pitch, buffer_slices)
                staging = Grid(pool, buffer, block.nbytes)
                yield Part(
                    own=Side(rows, buffer_starts, self.own.has_device),
                    theirs=Side(their_rows[planes], their_starts, theirs_on_device),
                    nbytes=nbytes,
                    staging=staging.flipped() if self.is_read else staging,
                    unstaged=self._unstaged(block, planes),
                )

    def _unstaged(self, block: Grid, planes: slice) -> Iterator[Part]:
        yield from self._direct(_Runs.of(block.pick(planes)))


def _in_addresses(side: Lattice, space: Space) -> tuple[Lattice, bool]:
    """Return a lattice with the addresses of its planes, and whether they are on a GPU."""
    located = space.locate(side.planes)
    return Lattice(located.addresses, side.pages, side.stride, side.slices), True in located.kinds


def _table(side: Lattice, starts: Integers) -> tuple[Integers, Integers]:
    """Return the rows and columns of a ``Side``, given where its runs begin within a plane."""
    if len(side.slices) == 1:
        # The planes are few, so numpy keeps the GIL.
        return side.planes + side.slices, starts
    return side.planes, (starts[:, None] + side.slices).ravel()


def ranges_in_plane(side: Lattice, nbytes: int) -> int:
    """Return how many separate pieces of memory one plane of a lattice has."""
    if side.stride != nbytes:
        return len(side.pages) * len(side.slices)
    *_, lengths = page_runs(side.pages, side.pages, (nbytes, nbytes), nbytes)
    return len(lengths)


def is_worth_staging(grid: Grid, before: int, after: int, on_device: bool) -> bool:
    """Return whether a buffer saves more than its extra copy costs.

    before, after: the number of ranges in one plane, without and with it.
    """
    gain_min = 2 if grid.nbytes < TINY_BYTES else GAIN_MIN
    saved_min = RANGES_PER_KERNEL if on_device else 0
    are_ranges_short = len(grid.source.pages) * grid.page_bytes <= SLICE_BYTES * before
    return are_ranges_short and before >= after * gain_min and before - after >= saved_min
