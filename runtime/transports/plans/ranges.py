"""Offset spaces of registered regions, and how a write's ranges are checked, merged and cut.

The protocol uses offsets (``interface.py``); libraries and kernels need addresses. Everything here
is array arithmetic without a loop over pages, so a plan of 8192 pages costs well under a
millisecond. Every range is checked against the registered regions, because not every library does:
Mooncake over tcp accepts an unregistered local address, and sends whatever is there.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.transports.interface import Copies, Offsets

Integers = NDArray[np.int64]


class BadRange(ValueError):
    """A copy that may not be made. The message is one line and names the first such range."""


class Extent(Protocol):
    """A piece of this process's memory, such as a ``Region``."""

    @property
    def address(self) -> int: ...
    @property
    def nbytes(self) -> int: ...


class Space:
    """Regions of ``sizes[i]`` bytes at ``addresses[i]``, end to end in the order registered.

    Without ``addresses``, as for a peer over tcp or shm, each address equals its offset. NIXL and
    Mooncake need the peer's real addresses.
    """

    def __init__(self, sizes: Sequence[int], addresses: Sequence[int] | None = None) -> None:
        self.sizes: Integers = np.array(sizes, np.int64)
        self.ends: Integers = np.cumsum(self.sizes)
        self.starts: Integers = self.ends - self.sizes
        self.addresses: Integers = (
            self.starts if addresses is None else np.array(addresses, np.int64)
        )
        # This is the form that ``_memcpy.c`` reads.
        self.table = np.stack((self.starts, self.ends, self.addresses), 1).tobytes()

    @classmethod
    def of(cls, regions: Sequence[Extent]) -> Space:
        """Return the space of these regions of this process."""
        return cls([each.nbytes for each in regions], [each.address for each in regions])

    @property
    def total(self) -> int:
        """Length of the offset space in bytes."""
        return int(self.sizes.sum())

    def regions_of(self, side: str, offsets: Offsets, nbytes: Integers) -> Integers:
        """Return the index of each range's region. Raises BadRange unless each lies within one.

        side: "source" or "target", for the message.
        """
        if len(self.sizes) == 0:
            raise BadRange(f"the {side} has registered no memory")
        empty = nbytes <= 0
        if empty.any():
            first = int(np.argmax(empty))
            raise BadRange(
                f"range {first} has {int(nbytes[first])} bytes; each must have 1 or more"
            )
        region = np.searchsorted(self.starts, offsets, side="right") - 1
        # Compared by subtraction: offset + nbytes could overflow.
        outside = (offsets < 0) | (offsets > self.ends[region] - nbytes)
        if outside.any():
            first = int(np.argmax(outside))
            raise BadRange(
                f"range {first} of the {side} ({int(nbytes[first])} bytes at offset "
                f"{int(offsets[first])}) is in no registered region ({len(self.sizes)} regions, "
                f"{self.total} bytes)"
            )
        return region

    def addresses_of(self, offsets: Offsets, regions: Integers) -> Integers:
        """Addresses of offsets that lie in these regions, int64[n]."""
        return offsets + (self.addresses - self.starts)[regions]

    def offsets_of(self, addresses: Integers, regions: Integers) -> Offsets:
        """The inverse of ``addresses_of``."""
        return addresses - (self.addresses - self.starts)[regions]


class Planned(Protocol):
    """The checked ranges of a write: a ``Plan``, a ``CompactPlan`` or a ``WholePlan``."""

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""

    @property
    def target_region(self) -> Integers:
        """The indices of the regions that are written to, with repeats."""

    def pieces(self) -> Iterator[Plan]:
        """All ranges, in pieces that are not empty."""


class Plan(NamedTuple):
    """Byte ranges at addresses: five int64 arrays of one length.

    * source, target: the address of each range's first byte. For another process's memory,
      ``Space`` may use offsets.
    * nbytes: the lengths, above 0.
    * source_region, target_region: the indices of the regions, in order of registration. No range
      leaves its region.
    """

    source: Integers
    target: Integers
    nbytes: Integers
    source_region: Integers
    target_region: Integers

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        return int(self.nbytes.sum())

    def pick(self, which: slice | Integers) -> Plan:
        """Return only these ranges, in this order."""
        return Plan(*(column[which] for column in self))

    def pieces(self) -> Iterator[Plan]:
        """Yield this plan, unless it is empty."""
        return iter([self] if len(self.nbytes) else [])


def plan_of(copies: Copies, source: Space, target: Space, merged: bool = True) -> Plan:
    """Check a write's ranges, give them addresses, and merge adjacent ones. Raises BadRange."""
    columns = [np.asarray(column) for column in copies]
    if any(column.ndim != 1 or column.dtype.kind not in "iu" for column in columns):
        raise BadRange("source, target and nbytes must be integer arrays of one dimension")
    sources, targets, nbytes = (np.ascontiguousarray(column, np.int64) for column in columns)
    if not len(sources) == len(targets) == len(nbytes):
        raise BadRange(
            "source, target and nbytes differ in length: "
            f"{len(sources)}, {len(targets)}, {len(nbytes)}"
        )
    if len(nbytes) == 0:
        empty = nbytes
        return Plan(sources, targets, nbytes, source_region=empty, target_region=empty)
    source_region = source.regions_of("source", sources, nbytes)
    target_region = target.regions_of("target", targets, nbytes)
    plan = Plan(
        source=source.addresses_of(sources, source_region),
        target=target.addresses_of(targets, target_region),
        nbytes=nbytes,
        source_region=source_region,
        target_region=target_region,
    )
    return merge(plan) if merged and len(nbytes) > 1 else plan


def merge(ranges: Plan) -> Plan:
    """Join the ranges that follow each other on both sides, and sort all by source address.

    Where no two follow each other, all keep the order in which they were posted.
    """
    order = np.argsort(ranges.source)
    source = ranges.source[order]
    target = ranges.target[order]
    nbytes = ranges.nbytes[order]
    follows = (source[:-1] + nbytes[:-1] == source[1:]) & (target[:-1] + nbytes[:-1] == target[1:])
    if not follows.any():
        return ranges
    ordered = ranges.pick(order)
    # Two regions can be adjacent in memory, but no range may cross from one into the other.
    for region in (ordered.source_region, ordered.target_region):
        follows &= region[:-1] == region[1:]
    firsts = np.flatnonzero(np.concatenate(([True], ~follows)))
    return ordered.pick(firsts)._replace(nbytes=np.add.reduceat(nbytes, firsts))


def split(ranges: Plan, bytes_max: int) -> Plan:
    """Divide the ranges that are longer than ``bytes_max``."""
    if len(ranges.nbytes) == 0 or ranges.nbytes.max() <= bytes_max:
        return ranges
    counts = -(-ranges.nbytes // bytes_max)  # This division rounds up.
    repeated = ranges.pick(np.repeat(np.arange(len(counts)), counts))
    firsts = np.cumsum(counts) - counts
    index_in_range = np.arange(len(repeated.nbytes)) - np.repeat(firsts, counts)
    skipped = index_in_range * bytes_max
    return repeated._replace(
        source=repeated.source + skipped,
        target=repeated.target + skipped,
        nbytes=np.minimum(repeated.nbytes - skipped, bytes_max),
    )


def cut(ranges: Planned, ranges_max: int, bytes_max: int) -> Iterator[Plan]:
    """Yield parts of 1 to ``ranges_max`` ranges and at most ``bytes_max`` bytes."""
    for piece in ranges.pieces():
        yield from _cut(split(piece, bytes_max), ranges_max, bytes_max)


def _cut(pieces: Plan, ranges_max: int, bytes_max: int) -> Iterator[Plan]:
    ends = np.cumsum(pieces.nbytes)
    first = 0
    while first < len(ends):
        before = int(ends[first - 1]) if first else 0
        # numpy's own search would release the GIL for every part.
        fits = bisect_right(ends, before + bytes_max)
        last = max(first + 1, min(first + ranges_max, fits))
        yield pieces.pick(slice(first, last))
        first = last


def as_bytes(array: NDArray[np.integer]) -> bytes:
    """An array's bytes, without a copy if ``np.frombuffer`` has made it from them."""
    base: object = array.base
    is_whole = isinstance(base, bytes) and len(base) == array.nbytes and array.flags.c_contiguous
    return cast(bytes, base) if is_whole else array.tobytes()
