"""Grids: copies that stay small however long the prompt is.

A prompt of 128k tokens in 80 layers can have 42 million byte ranges. They are the product of three
short lists (planes, pages, and slices within a page), so only those lists are kept and checked.

A *list* of equally long ranges, such as an aux row, is a grid too: each range is a plane of one
page, and the stride is 0.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from itertools import groupby, product
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.interface import Allows, Copies, Offsets
from kvpoll.runtime.transports.plans.ranges import BadRange, Integers, as_bytes

UNLIMITED: Final = sys.maxsize

_ZERO: Final = bytes(8)
ORIGIN: Final = np.frombuffer(_ZERO, np.int64)
"""The single number 0."""

NO_RANGES: Final = Copies(*[np.empty(0, np.int64)] * 3)

PackedSide = tuple[bytes, bytes, int, bytes]
"""A ``Lattice`` with its arrays as bytes: planes, pages, stride and slices."""

PackedGrid = tuple[PackedSide, PackedSide, int]
"""A ``Grid`` in that form, as the wire and native code have it: source, target and nbytes."""

_ALL: Final = slice(None)


class Lattice(NamedTuple):
    """Where ranges begin in one space: at ``planes[p] + pages[n] * stride + slices[k]``.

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

    def pick(self, planes: slice | Integers = _ALL, pages: slice | Integers = _ALL) -> Lattice:
        """Return the lattice of only these planes and pages."""
        return Lattice(self.planes[planes], self.pages[pages], self.stride, self.slices)

    def span(self, nbytes: int) -> int:
        """The bytes from the start of a page's first slice to the end of its last."""
        return int(self.slices[-1] - self.slices[0]) + nbytes

    @property
    def step(self) -> int | None:
        """The distance of the slices: 0 for a single one, None if it varies."""
        if len(self.slices) == 1:
            return 0
        steps = set((self.slices[1:] - self.slices[:-1]).tolist())
        return steps.pop() if len(steps) == 1 else None

    @property
    def is_even(self) -> bool:
        """Whether each plane is a strided view: it has pages, with evenly spaced slices."""
        return self.stride > 0 and self.step is not None


class Grid(NamedTuple):
    """Ranges of ``nbytes`` each, from one lattice to another of the same shape."""

    source: Lattice
    target: Lattice
    nbytes: int

    @classmethod
    def listing(cls, source: Offsets, target: Offsets, nbytes: int) -> Grid:
        """Return the list of the ranges that begin at these offsets."""
        return cls(Lattice(source, ORIGIN, 0, ORIGIN), Lattice(target, ORIGIN, 0, ORIGIN), nbytes)

    @property
    def is_list(self) -> bool:
        return self.source.stride == 0 or self.target.stride == 0

    @property
    def is_even(self) -> bool:
        """Whether both sides are."""
        return self.source.is_even and self.target.is_even

    @property
    def ranges(self) -> int:
        """How many ranges there are before adjacent ones are joined."""
        planes, pages, _, slices = self.source
        return len(planes) * len(pages) * len(slices)

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        return self.ranges * self.nbytes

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

    def pick(self, planes: slice | Integers = _ALL, pages: slice | Integers = _ALL) -> Grid:
        """Return the grid of only these planes and pages."""
        return Grid(self.source.pick(planes, pages), self.target.pick(planes, pages), self.nbytes)

    def flipped(self) -> Grid:
        """Return the copy in the other direction."""
        return Grid(self.target, self.source, self.nbytes)

    def gathered(self, at: int = 0) -> Grid:
        """Return the copy of the source into a buffer, where its ranges lie end to end."""
        planes, pages, _, slices = self.source
        page_bytes = self.page_bytes
        plane_bytes = len(pages) * page_bytes
        buffer = Lattice(
            planes=np.arange(at, at + len(planes) * plane_bytes, plane_bytes),
            pages=np.arange(len(pages)),
            stride=page_bytes,
            slices=np.arange(0, len(slices) * self.nbytes, self.nbytes),
        )
        return Grid(self.source, buffer, self.nbytes)

    def scattered(self, at: int = 0) -> Grid:
        """Return the copy from such a buffer into the target."""
        return self.flipped().gathered(at).flipped()

    def windows(self, bytes_max: int, ranges_max: int = UNLIMITED) -> Iterator[Grid]:
        """Yield grids within these limits that have the same bytes, in the same order."""
        source, target, nbytes = self
        pages, slices = len(source.pages), len(source.slices)
        fitting = min(ranges_max, bytes_max // nbytes)
        if fitting >= self.ranges:
            yield self
            return
        pages_at_once = fitting // slices
        planes_at_once = fitting // (pages * slices)
        # Windows share these arrays, by whose identity a GPU's index is uploaded only once.
        page_lists = [(source.pages[at], target.pages[at]) for at in spans(pages, pages_at_once)]
        for planes, (source_pages, target_pages), within in product(
            spans(len(source.planes), planes_at_once), page_lists, spans(slices, fitting)
        ):
            ours = Lattice(
                source.planes[planes], source_pages, source.stride, source.slices[within]
            )
            theirs = Lattice(
                target.planes[planes], target_pages, target.stride, target.slices[within]
            )
            if nbytes <= bytes_max:
                yield Grid(ours, theirs, nbytes)
                continue
            for skipped in range(0, nbytes, bytes_max):
                yield Grid(
                    ours._replace(slices=ours.slices + skipped),
                    theirs._replace(slices=theirs.slices + skipped),
                    min(bytes_max, nbytes - skipped),
                )


class CompactCopies(NamedTuple):
    """``Copies`` as grids and further ranges. The built-in transports take either form."""

    grids: Sequence[Grid]
    rest: Copies = NO_RANGES

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        return sum(grid.total for grid in self.grids) + self.rest.total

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


def lists_of(copies: Copies) -> list[Grid]:
    """Return ranges as grids, in their order. Raises BadRange for arrays of another form."""
    source, target, nbytes = columns = [np.asarray(column) for column in copies]
    for column in columns:
        if column.ndim != 1 or column.dtype.kind not in "iu":
            raise BadRange("source, target and nbytes must be integer arrays of one dimension")
    if not len(source) == len(target) == len(nbytes):
        lengths = f"{len(source)}, {len(target)}, {len(nbytes)}"
        raise BadRange(f"source, target and nbytes differ in length: {lengths}")
    # These are copies, since the caller may change its arrays after they have been checked.
    source, target = source.astype(np.int64), target.astype(np.int64)
    if len(nbytes) == 1:
        return [Grid.listing(source, target, nbytes.item())]
    runs = equal_runs(nbytes.tolist())
    return [Grid.listing(source[equal], target[equal], length) for length, equal in runs]


def equal_runs(values: list[int]) -> Iterator[tuple[int, slice]]:
    """Yield the value and the place of each run of equal values."""
    first = 0
    for value, run in groupby(values):
        end = first + len([*run])
        yield value, slice(first, end)
        first = end


def spans(count: int, most: int) -> Iterator[slice]:
    """Slices that cover ``count`` items, with ``most`` each, or at least one."""
    most = max(1, most)
    return (slice(first, first + most) for first in range(0, count, most))


def pack_grid(grid: Grid) -> PackedGrid:
    """A grid with its arrays as bytes."""
    return _pack_lattice(grid.source), _pack_lattice(grid.target), grid.nbytes


def unpack_grid(packed: PackedGrid) -> Grid:
    """The inverse of ``pack_grid``. Raises ValueError."""
    source, target, nbytes = packed
    return Grid(_unpack_lattice(source), _unpack_lattice(target), nbytes)


def _pack_lattice(side: Lattice) -> PackedSide:
    planes, pages, stride, slices = side
    if pages is slices is ORIGIN:
        return _bytes(planes), _ZERO, stride, _ZERO
    return _bytes(planes), _bytes(pages), stride, _bytes(slices)


def _unpack_lattice(side: PackedSide) -> Lattice:
    planes, pages, stride, slices = side
    return Lattice(
        planes=np.frombuffer(planes, np.int64),
        pages=np.frombuffer(pages, np.int64),
        stride=stride,
        slices=np.frombuffer(slices, np.int64),
    )


def _bytes(column: Integers) -> bytes:
    if column.dtype is not ORIGIN.dtype:
        column = column.astype(np.int64, casting="same_kind")
    return column.tobytes() if column.base is None else as_bytes(column)
