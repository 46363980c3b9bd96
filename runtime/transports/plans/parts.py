"""Cuts a copy plan into the parts that NIXL or Mooncake is given, each range of which costs the
host a descriptor.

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
    Staging,
    spans,
)
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, cut
from kvpoll.runtime.transports.plans.whole import WholePlan

STAGING_BYTES: Final = 32 << 20
"""The size of one staging buffer."""

SLICE_BYTES: Final = 16 << 10
GAIN_MIN: Final = 4
"""Ranges of at most this average size are staged if that divides their number by this; tiny ones if
it halves it.
"""

RANGES_PER_KERNEL: Final = 32
"""On a GPU, staging must also save this many ranges in each plane, to pay for the
kernel's launch.
"""

TINY_BYTES: Final = 4 << 10
OVERREAD_MAX: Final = 16
"""A reader also fetches what lies between tiny slices, up to this many times the bytes that it
needs.
"""

_ORIGIN: Final = np.zeros(1, np.int64)


class Side(NamedTuple):
    """Where the ranges of a part begin in one process: at the addresses ``rows[p]
    + columns[n]``.
    """

    rows: Integers
    columns: Integers
    on_device: bool

    def addresses(self) -> Integers:
        """All of them, row by row."""
        return (self.rows[:, None] + self.columns).ravel()


class Paged(NamedTuple):
    """One range of ``nbytes`` for each page, in some ``planes`` of two lattices."""

    own: Lattice
    theirs: Lattice
    nbytes: int
    planes: slice


class Part(NamedTuple):
    """Ranges between this process and a peer. nbytes: of each column.

    staging: if set, ``own`` has offsets in a staging buffer, which stands for these slices of the
        pool.
    unstaged: the same bytes without a buffer. paged: the same bytes page by page, if the pages are
        scattered.
    rider: a further part for the same call, if the library can mix kinds of memory.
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
        """One range between two (address, is on a GPU)."""
        here, there = (
            Side(_ORIGIN, np.array([address]), on_device) for address, on_device in (own, theirs)
        )
        return cls(here, there, np.array([nbytes]))


class _Block(NamedTuple):
    """A grid as this process sees it, with one kind of memory on each side. regions: of its own
    planes.
    """

    own: Lattice
    theirs: Lattice
    nbytes: int
    regions: Integers
    on_device: tuple[bool, bool]

    def pick(
        self, planes: slice | Integers = slice(None), pages: slice | Integers = slice(None)
    ) -> _Block:
        own, theirs = self.own.pick(planes, pages), self.theirs.pick(planes, pages)
        return _Block(own, theirs, self.nbytes, self.regions[planes], self.on_device)

    def runs(self) -> tuple[Integers, Integers]:
        """The runs of pages that are contiguous on both sides."""
        is_dense = self.own.stride == self.theirs.stride == self.nbytes
        return _runs(is_dense, self.own.pages, self.theirs.pages)


@dataclass(frozen=True)
class Cutter:
    """Cuts the plans for one peer.

    own, theirs: whether each region is on a GPU. is_read: this process is the target. can_stage: it
    has buffers, which are on the GPU if any of its regions is. ranges_max, bytes_max: the limits of
    a part that is not staged.
    """

    own: NDArray[np.bool_]
    theirs: NDArray[np.bool_]
    is_read: bool
    can_stage: bool
    ranges_max: int
    bytes_max: int

    def parts(self, plan: Planned) -> Iterator[Part]:
        """All parts of a plan."""
        plan = plan.in_python if isinstance(plan, WholePlan) else plan
        turn = -1 if self.is_read else 1
        for grid, *regions in plan.grids if isinstance(plan, CompactPlan) else ():
            (own, theirs), (here, there) = [grid.source, grid.target][::turn], regions[::turn]
            order = np.argsort(theirs.pages)
            for planes, on_device in self._by_kind(here, there):
                block = _Block(own, theirs, grid.nbytes, here, on_device).pick(planes, order)
                pitch = self._pitch(block)
                yield from self._direct(block) if pitch is None else self._staged(block, pitch)
        for listed in cut(
            plan.rest if isinstance(plan, CompactPlan) else plan, self.ranges_max, self.bytes_max
        ):
            yield from self._listed(listed, turn)

    def _by_kind(
        self, here: Integers, there: Integers
    ) -> Iterator[tuple[Integers, tuple[bool, bool]]]:
        kinds = 2 * self.own[here] + self.theirs[there]
        for kind in np.flatnonzero(np.bincount(kinds)).tolist():
            yield np.flatnonzero(kinds == kind), (kind >= 2, kind % 2 == 1)

    def _listed(self, ranges: Plan, turn: int) -> Iterator[Part]:
        own, theirs = [ranges.source, ranges.target][::turn]
        for which, (here, there) in self._by_kind(
            *[ranges.source_region, ranges.target_region][::turn]
        ):
            yield Part(
                Side(_ORIGIN, own[which], here),
                Side(_ORIGIN, theirs[which], there),
                ranges.nbytes[which],
            )

    def _direct(self, whole: _Block) -> Iterator[Part]:
        slices = len(whole.own.slices)
        is_scattered = slices > 1 or 2 * len(whole.runs()[0]) >= len(whole.own.pages)
        ranges_max = min(
            self.bytes_max // whole.nbytes, self.ranges_max if is_scattered else PIECE_RANGES
        )
        for pages in spans(len(whole.own.pages), ranges_max // slices):
            block = whole.pick(pages=pages)
            firsts, counts = block.runs()
            here, there = (
                side.pick(pages=firsts).within_plane() for side in (block.own, block.theirs)
            )
            nbytes = (counts * block.nbytes).repeat(slices)
            planes_max = min(self.ranges_max // len(nbytes), self.bytes_max // int(nbytes.sum()))
            for planes in spans(len(block.regions), planes_max):
                for columns in spans(len(nbytes), self.ranges_max):
                    own = Side(block.own.planes[planes], here[columns], block.on_device[0])
                    theirs = Side(block.theirs.planes[planes], there[columns], block.on_device[1])
                    paged = (
                        Paged(block.own, block.theirs, block.nbytes, planes)
                        if is_scattered and slices == 1
                        else None
                    )
                    yield Part(own, theirs, nbytes[columns], paged=paged)

    def _pitch(self, block: _Block) -> int | None:
        """The distance of pages in a staging buffer; None if staging is not possible or not
        worthwhile.
        """
        own, theirs = block.own, block.theirs
        wanted, span = len(own.slices) * block.nbytes, theirs.span(block.nbytes)
        most = min(
            wanted * (OVERREAD_MAX if self.is_read and block.nbytes < TINY_BYTES else 1),
            STAGING_BYTES,
        )
        if not self.can_stage or block.on_device[0] != self.own.any() or span > most:
            return None
        pitch = theirs.stride if span <= theirs.stride <= most else span
        before, after = (
            len(block.runs()[0]) * len(own.slices),
            len(_runs(pitch == theirs.stride, theirs.pages)[0]),
        )
        saves = is_worth_staging(
            block.nbytes, wanted * len(own.pages), before, after, block.on_device[0]
        )
        return pitch if saves and own.step is not None and theirs.step is not None else None

    def _staged(self, whole: _Block, pitch: int) -> Iterator[Part]:
        span, slices = whole.theirs.span(whole.nbytes), whole.theirs.slices - whole.theirs.slices[0]
        for pages in spans(len(whole.own.pages), STAGING_BYTES // pitch):
            block = whole.pick(pages=pages)
            own, theirs, count = block.own, block.theirs, len(block.own.pages)
            firsts, counts = _runs(pitch == theirs.stride, theirs.pages)
            here, there = firsts * pitch, theirs.pages[firsts] * theirs.stride + theirs.slices[0]
            nbytes, numbers = (counts - 1) * pitch + span, np.arange(count)
            rows = np.arange(min(len(own.planes), STAGING_BYTES // (count * pitch))) * count * pitch
            for planes in spans(len(own.planes), len(rows)):
                pool = Lattice(own.planes[planes], own.pages, own.stride, own.slices)
                buffer = Lattice(rows[: len(pool.planes)], numbers, pitch, slices)
                yield Part(
                    Side(buffer.planes, here, block.on_device[0]),
                    Side(theirs.planes[planes], there, block.on_device[1]),
                    nbytes,
                    Staging(pool, block.regions[planes], buffer, block.nbytes),
                    self._direct(block.pick(planes)),
                )


def is_worth_staging(
    slice_bytes: int, plane_bytes: int, before: int, after: int, on_device: bool
) -> bool:
    """Whether to stage slices, given the bytes of one plane, and its number of ranges without and
    with staging.
    """
    least = max(
        after * (2 if slice_bytes < TINY_BYTES else GAIN_MIN), after + RANGES_PER_KERNEL * on_device
    )
    return before >= least and plane_bytes <= SLICE_BYTES * before


def _runs(may_join: bool, *sides: Integers) -> tuple[Integers, Integers]:
    """The first index and the length of each run of pages that follow each other in all of these
    lists.
    """
    is_edge = np.ones(len(sides[0]) + 1, np.bool_)
    is_edge[1:-1] = not may_join
    for pages in sides if may_join else ():
        is_edge[1:-1] |= pages[1:] != pages[:-1] + 1
    edges = is_edge.nonzero()[0]
    return edges[:-1], edges[1:] - edges[:-1]
