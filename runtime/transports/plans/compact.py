"""Copy plans that stay small however long the prompt is, and are expanded piece by piece.

A prompt of 128k tokens in 80 layers can have 42 million byte ranges. They are the product of three
short lists (planes, pages, and slices within a page), so only those lists are kept and checked. The
writing thread expands them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.interface import Allows, Copies, Offsets
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Space, plan_of

PIECE_RANGES: Final = 1 << 16
"""About this many ranges exist at a time for one write: 2.5 MiB."""

NO_RANGES: Final = Copies(*[np.empty(0, np.int64)] * 3)


class Lattice(NamedTuple):
    """Where ranges begin in one pool: at ``planes[p] + pages[n] * stride + slices[k]``. Slices
    ascend.
    """

    planes: Offsets
    pages: Integers
    stride: int
    slices: Offsets

    def starts(self) -> Offsets:
        """All of them, plane by plane and page by page."""
        return (self.planes[:, None] + self.within_plane()).ravel()

    def within_plane(self) -> Offsets:
        """Those of one plane, from its start."""
        return ((self.pages * self.stride)[:, None] + self.slices).ravel()

    def pick(
        self, planes: slice | Integers = slice(None), pages: slice | Integers = slice(None)
    ) -> Lattice:
        """Only these of its planes and pages."""
        return Lattice(self.planes[planes], self.pages[pages], self.stride, self.slices)

    def span(self, nbytes: int) -> int:
        """The bytes from the start of a page's first slice to the end of its last."""
        return int(self.slices[-1] - self.slices[0]) + nbytes

    @property
    def step(self) -> int | None:
        """The distance of the slices: 0 for a single one, None if it varies."""
        steps = set((self.slices[1:] - self.slices[:-1]).tolist())
        return None if len(steps) > 1 else sum(steps)


class Staging(NamedTuple):
    """Slices of ``nbytes`` at addresses of the pool, the region of each plane, and their offsets in
    a buffer.
    """

    pool: Lattice
    regions: Integers
    buffer: Lattice
    nbytes: int


class Grid(NamedTuple):
    """Ranges of ``nbytes`` each, from one lattice to another of the same shape."""

    source: Lattice
    target: Lattice
    nbytes: int

    @property
    def ranges(self) -> int:
        """How many ranges there are before adjacent ones are joined."""
        return len(self.source.planes) * len(self.source.pages) * len(self.source.slices)

    @property
    def page_bytes(self) -> int:
        """The bytes of one page of one plane."""
        return len(self.source.slices) * self.nbytes

    @property
    def is_well_formed(self) -> bool:
        """Do both sides have one shape, slices that do not overlap, and offsets that cannot
        overflow?
        """
        shapes = set()
        for planes, pages, stride, slices in (self.source, self.target):
            shapes.add((len(planes), len(pages), len(slices)))
            if (
                min(planes.min(), pages.min(), slices.min()) < 0
                or (slices[1:] - slices[:-1] < self.nbytes).any()
            ):
                return False
            if (
                int(slices[-1]) + self.nbytes > stride
                or int(planes.max()) + (int(pages.max()) + 1) * stride >> 62
            ):
                return False
        return self.nbytes > 0 and len(shapes) == 1


class CompactCopies(NamedTuple):
    """What ``Copies`` describes, as grids and a few further ranges. The shipped transports take
    either.
    """

    grids: Sequence[Grid]
    rest: Copies

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        return sum(grid.ranges * grid.nbytes for grid in self.grids) + self.rest.total

    def expanded(self) -> Copies:
        """All ranges at once."""
        parts = [
            (grid.source.starts(), grid.target.starts(), np.full(grid.ranges, grid.nbytes))
            for grid in self.grids
        ]
        return Copies(*(np.concatenate(column) for column in zip(*parts, self.rest, strict=True)))

    def is_allowed(self, allows: Allows) -> bool:
        """Whether all targets are published. ``pools.published.Published`` checks a grid without
        expanding it.
        """
        covers = getattr(allows, "covers", None)
        listed = self.expanded() if covers is None else self.rest
        if covers is not None and not all(covers(grid.target, grid.nbytes) for grid in self.grids):
            return False
        return allows(listed.target, listed.nbytes)


class Placed(NamedTuple):
    """A grid whose planes are addresses, and the region of each plane."""

    grid: Grid
    source_region: Integers
    target_region: Integers

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        return self.grid.ranges * self.grid.nbytes

    def pieces(self) -> Iterator[Plan]:
        """The ranges, a bounded number at a time. Pages that follow each other on both sides are
        one range.
        """
        return _expand(self)

    def blocks(self, bytes_max: int, pages_max: int = PIECE_RANGES) -> Iterator[Placed]:
        """Smaller grids, whose ranges follow each other as in ``Lattice.starts``. Each has at least
        one page.
        """
        source, target, nbytes = self.grid
        fitting = bytes_max // self.grid.page_bytes
        runs = [
            (source.pages[at], target.pages[at])
            for at in spans(len(source.pages), min(fitting, pages_max))
        ]
        for planes in spans(len(source.planes), 1 if runs[1:] else fitting // len(source.pages)):
            for pages in runs:
                here = Lattice(source.planes[planes], pages[0], source.stride, source.slices)
                there = Lattice(target.planes[planes], pages[1], target.stride, target.slices)
                yield Placed(
                    Grid(here, there, nbytes),
                    self.source_region[planes],
                    self.target_region[planes],
                )

    def staging(self, is_source: bool) -> Staging:
        """One side, with its ranges end to end in a buffer."""
        grid, size = self.grid, self.grid.page_bytes
        pool, regions = (
            (grid.source, self.source_region) if is_source else (grid.target, self.target_region)
        )
        planes, pages, slices = (
            np.arange(len(each)) for each in (pool.planes, pool.pages, pool.slices)
        )
        return Staging(
            pool,
            regions,
            Lattice(planes * len(pages) * size, pages, size, slices * grid.nbytes),
            grid.nbytes,
        )

    def as_offsets(self, source: Space) -> Grid:
        """The grid as a peer knows it: with offsets in place of the source's addresses."""
        planes = source.offsets_of(self.grid.source.planes, self.source_region)
        return self.grid._replace(source=self.grid.source._replace(planes=planes))


class CompactPlan:
    """Compact copies, checked against the regions of both sides. Raises BadRange: then none may be
    copied.
    """

    def __init__(self, copies: CompactCopies, source: Space, target: Space) -> None:
        self.total = copies.total
        self.rest = plan_of(copies.rest, source, target)
        self.grids = [place(grid, source, target) for grid in copies.grids if grid.ranges]
        self.target_region = np.concatenate(
            [self.rest.target_region, *(each.target_region for each in self.grids)]
        )

    def pieces(self) -> Iterator[Plan]:
        """The ranges, a bounded number at a time."""
        for placed in self.grids:
            yield from placed.pieces()
        yield from self.rest.pieces()


def spans(count: int, most: int) -> Iterator[slice]:
    """Slices that cover ``count`` items, with ``most`` each, or at least one."""
    most = max(1, most)
    return (slice(first, first + most) for first in range(0, count, most))


def place(grid: Grid, source: Space, target: Space) -> Placed:
    """Check a grid. Every range of a plane is in one region if the span from its first to its last
    is.
    """
    sides, regions = [], []
    for name, side, space in (("source", grid.source, source), ("target", grid.target, target)):
        low = int(side.pages.min()) * side.stride + int(side.slices[0])
        high = int(side.pages.max()) * side.stride + int(side.slices[-1]) + grid.nbytes
        regions.append(
            space.regions_of(name, side.planes + low, np.full(len(side.planes), high - low))
        )
        sides.append(side._replace(planes=space.addresses_of(side.planes, regions[-1])))
    return Placed(Grid(sides[0], sides[1], grid.nbytes), regions[0], regions[1])


def _runs(grid: Grid) -> tuple[Integers, Integers, Integers]:
    """The first source page, the first target page and the bytes of each run of pages, in the order
    of the target.
    """
    order = np.argsort(grid.target.pages)
    source, target = grid.source.pages[order], grid.target.pages[order]
    if not grid.source.stride == grid.target.stride == grid.nbytes:
        return source, target, np.full(len(order), grid.nbytes)
    firsts = np.flatnonzero(
        np.concatenate(([True], (np.diff(source) != 1) | (np.diff(target) != 1)))
    )
    return source[firsts], target[firsts], np.diff(firsts, append=len(order)) * grid.nbytes


def _expand(placed: Placed) -> Iterator[Plan]:
    grid = placed.grid
    source, target, nbytes = _runs(grid)
    slices = len(grid.source.slices)
    runs_at_once = min(len(nbytes), max(1, PIECE_RANGES // slices))
    planes_at_once = max(1, PIECE_RANGES // (runs_at_once * slices))
    for plane in range(0, len(grid.source.planes), planes_at_once):
        planes = slice(plane, plane + planes_at_once)
        for run in range(0, len(nbytes), runs_at_once):
            runs = slice(run, run + runs_at_once)
            ours = grid.source._replace(planes=grid.source.planes[planes], pages=source[runs])
            theirs = grid.target._replace(planes=grid.target.planes[planes], pages=target[runs])
            lengths = nbytes[runs].repeat(slices)
            yield Plan(
                ours.starts(),
                theirs.starts(),
                np.tile(lengths, len(ours.planes)),
                placed.source_region[planes].repeat(len(lengths)),
                placed.target_region[planes].repeat(len(lengths)),
            )
