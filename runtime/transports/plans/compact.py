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
"""Most ranges of one write to expand at a time. They take 2.5 MiB."""

NO_RANGES: Final = Copies(*[np.empty(0, np.int64)] * 3)


class Lattice(NamedTuple):
    """Where ranges begin in one pool: at ``planes[p] + pages[n] * stride + slices[k]``.

    * planes: the start of each tensor, such as the keys of one layer.
    * pages: the page numbers.
    * stride: the bytes from one page to the next.
    * slices: ascending offsets within a page. There are several if only some heads are copied.
    """

    planes: Offsets
    pages: Integers
    stride: int
    slices: Offsets

    def starts(self) -> Offsets:
        """Return the start of every range, plane by plane and page by page."""
        return (self.planes[:, None] + self.within_plane()).ravel()

    def within_plane(self) -> Offsets:
        """Return the starts of one plane's ranges, relative to the plane."""
        return ((self.pages * self.stride)[:, None] + self.slices).ravel()

    def pick(
        self, planes: slice | Integers = slice(None), pages: slice | Integers = slice(None)
    ) -> Lattice:
        """Return the lattice of only these planes and pages."""
        return Lattice(self.planes[planes], self.pages[pages], self.stride, self.slices)

    def span(self, nbytes: int) -> int:
        """The bytes from the start of a page's first slice to the end of its last."""
        return int(self.slices[-1] - self.slices[0]) + nbytes

    @property
    def step(self) -> int | None:
        """The distance of the slices: 0 for a single one, None if it varies."""
        steps = set((self.slices[1:] - self.slices[:-1]).tolist())
        if len(steps) > 1:
            return None
        return steps.pop() if steps else 0


class Staging(NamedTuple):
    """A copy between a pool and a staging buffer.

    * pool: the addresses of the slices.
    * regions: the region of each of its planes.
    * buffer: the offsets of the same slices in the buffer.
    * nbytes: the length of a slice.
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
        """Whether a grid from a peer is safe to compute with, and has one shape on both sides."""
        shapes = set()
        for planes, pages, stride, slices in (self.source, self.target):
            shapes.add((len(planes), len(pages), len(slices)))
            if min(planes.min(), pages.min(), slices.min()) < 0:
                return False
            slices_overlap = (slices[1:] - slices[:-1] < self.nbytes).any()
            exceeds_page = int(slices[-1]) + self.nbytes > stride
            # An offset that overflowed int64 could pass the later checks of its region.
            end = int(planes.max()) + (int(pages.max()) + 1) * stride
            may_overflow = not 0 <= end < 1 << 62
            if slices_overlap or exceeds_page or may_overflow:
                return False
        return self.nbytes > 0 and len(shapes) == 1


class CompactCopies(NamedTuple):
    """``Copies`` as grids and a few further ranges. The built-in transports take either form."""

    grids: Sequence[Grid]
    rest: Copies

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        return sum(grid.ranges * grid.nbytes for grid in self.grids) + self.rest.total

    def expanded(self) -> Copies:
        """Return all ranges as one list."""
        parts = [
            (grid.source.starts(), grid.target.starts(), np.full(grid.ranges, grid.nbytes))
            for grid in self.grids
        ]
        return Copies(*(np.concatenate(column) for column in zip(*parts, self.rest, strict=True)))

    def is_allowed(self, allows: Allows) -> bool:
        """Return whether all targets are published."""
        # ``pools.published.Published`` has this method, which checks a grid without expanding it.
        covers = getattr(allows, "covers", None)
        if covers is None:
            listed = self.expanded()
            return allows(listed.target, listed.nbytes)
        if not all(covers(grid.target, grid.nbytes) for grid in self.grids):
            return False
        return allows(self.rest.target, self.rest.nbytes)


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
        """Yield the ranges, a bounded number at a time, with adjacent pages joined."""
        return _expand(self)

    def blocks(self, bytes_max: int, pages_max: int = PIECE_RANGES) -> Iterator[Placed]:
        """Yield smaller grids of at least one page, which keep the order of ``Lattice.starts``."""
        source, target, nbytes = self.grid
        pages_fitting = bytes_max // self.grid.page_bytes
        # Blocks share these arrays, by whose identity ``StridedCopies`` avoids a second upload.
        page_lists = [
            (source.pages[span], target.pages[span])
            for span in spans(len(source.pages), min(pages_fitting, pages_max))
        ]
        planes_max = 1 if len(page_lists) > 1 else pages_fitting // len(source.pages)
        for planes in spans(len(source.planes), planes_max):
            for source_pages, target_pages in page_lists:
                grid = Grid(
                    source=Lattice(
                        source.planes[planes], source_pages, source.stride, source.slices
                    ),
                    target=Lattice(
                        target.planes[planes], target_pages, target.stride, target.slices
                    ),
                    nbytes=nbytes,
                )
                yield Placed(grid, self.source_region[planes], self.target_region[planes])

    def staging(self, is_source: bool) -> Staging:
        """Return the copy between one side and a buffer in which its ranges lie end to end."""
        grid = self.grid
        pool = grid.source if is_source else grid.target
        regions = self.source_region if is_source else self.target_region
        page_bytes = grid.page_bytes
        buffer = Lattice(
            planes=np.arange(len(pool.planes)) * len(pool.pages) * page_bytes,
            pages=np.arange(len(pool.pages)),
            stride=page_bytes,
            slices=np.arange(len(pool.slices)) * grid.nbytes,
        )
        return Staging(pool=pool, regions=regions, buffer=buffer, nbytes=grid.nbytes)

    def as_offsets(self, source: Space) -> Grid:
        """The grid as a peer knows it: with offsets in place of the source's addresses."""
        planes = source.offsets_of(self.grid.source.planes, self.source_region)
        return self.grid._replace(source=self.grid.source._replace(planes=planes))


class CompactPlan:
    """Compact copies, checked against the regions of both sides. Raises BadRange."""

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
    """Check a grid against both sides' regions, and give it addresses. Raises BadRange."""
    lattices = {}
    regions = {}
    for name, side, space in (("source", grid.source, source), ("target", grid.target, target)):
        # All ranges of a plane are in one region if the span from its first to its last byte is.
        low = int(side.pages.min()) * side.stride + int(side.slices[0])
        high = int(side.pages.max()) * side.stride + int(side.slices[-1]) + grid.nbytes
        lengths = np.full(len(side.planes), high - low)
        regions[name] = space.regions_of(name, side.planes + low, lengths)
        lattices[name] = side._replace(planes=space.addresses_of(side.planes, regions[name]))
    return Placed(
        grid=Grid(lattices["source"], lattices["target"], grid.nbytes),
        source_region=regions["source"],
        target_region=regions["target"],
    )


def _runs(grid: Grid) -> tuple[Integers, Integers, Integers]:
    """Return the first source page, first target page and bytes of each run of adjacent pages."""
    order = np.argsort(grid.target.pages)
    source = grid.source.pages[order]
    target = grid.target.pages[order]
    are_pages_dense = grid.source.stride == grid.target.stride == grid.nbytes
    if not are_pages_dense:
        return source, target, np.full(len(order), grid.nbytes)
    follows_gap = (np.diff(source) != 1) | (np.diff(target) != 1)
    firsts = np.flatnonzero(np.concatenate(([True], follows_gap)))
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
                source=ours.starts(),
                target=theirs.starts(),
                nbytes=np.tile(lengths, len(ours.planes)),
                source_region=placed.source_region[planes].repeat(len(lengths)),
                target_region=placed.target_region[planes].repeat(len(lengths)),
            )
