"""Memory in several regions, random copies between them, and a reference implementation."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from hypothesis import strategies as st

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans.ranges import Space

SIZES = (4096, 1024, 3000)
WHOLE = sum(SIZES)


class Range(NamedTuple):
    """One copy. Its offsets count through all regions of a ``Memory``."""

    source: int
    target: int
    nbytes: int


class Memory:
    """One allocation for each of ``SIZES``: random bytes, or zeros if the seed is None.

    The order of the regions need not be that of their addresses.
    """

    def __init__(self, seed: int | None) -> None:
        rng = np.random.default_rng(seed)
        self.regions = [
            np.zeros(size, np.uint8) if seed is None else rng.integers(1, 256, size, np.uint8)
            for size in SIZES
        ]
        self.space = Space(SIZES, [region.ctypes.data for region in self.regions])

    @property
    def bytes(self) -> np.ndarray:
        """A copy of all regions, one after the other."""
        return np.concatenate(self.regions)


def copies_of(ranges: Iterable[tuple[int, int, int]]) -> Copies:
    """Turn rows of (source, target, nbytes) into the columns that a transport takes."""
    columns = np.array(list(ranges), np.int64).reshape(-1, 3).T
    return Copies(*(np.ascontiguousarray(column) for column in columns))


def expected(source: np.ndarray, copies: Copies) -> np.ndarray:
    """Return what zeroed memory holds after the copies, computed the slow and obvious way."""
    target = np.zeros(WHOLE, np.uint8)
    for source_at, target_at, nbytes in zip(*copies, strict=True):
        target[target_at : target_at + nbytes] = source[source_at : source_at + nbytes]
    return target


PLACES = st.integers(0, len(SIZES) - 1)
DRAWN = st.tuples(
    PLACES,
    PLACES,
    st.integers(0, 4096),
    st.integers(0, 40),
    st.sampled_from([1, 16, 64, 250, 1024]),
    st.booleans(),
)
"""A range: source region, target region, source offset, gap, length, and if it continues one."""


@st.composite
def disjoint_copies(draw: st.DrawFn) -> Copies:
    """Draw ranges that lie within regions on both sides, and do not overlap in the target.

    Some continue the previous range, so that a planner can merge them.
    """
    ranges: list[Range] = []
    starts = np.cumsum((0, *SIZES)).tolist()
    first_free = starts[:-1]
    drawn = draw(st.lists(DRAWN, max_size=12))
    for source_region, target_region, offset, gap, nbytes, follows in drawn:
        if follows and ranges:
            previous = ranges[-1]
            source = previous.source + previous.nbytes
            target = previous.target + previous.nbytes
            source_region = _region_at(starts, source)
            target_region = _region_at(starts, target)
        else:
            source = starts[source_region] + offset % (SIZES[source_region] - nbytes + 1)
            target = first_free[target_region] + gap * 16
        if max(source_region, target_region) >= len(SIZES):
            continue
        source_fits = source + nbytes <= starts[source_region + 1]
        target_fits = target + nbytes <= starts[target_region + 1]
        if source_fits and target_fits and target >= first_free[target_region]:
            ranges.append(Range(source, target, nbytes))
            first_free[target_region] = target + nbytes
    return copies_of(ranges)


def _region_at(starts: list[int], offset: int) -> int:
    return int(np.searchsorted(starts, offset, side="right")) - 1
