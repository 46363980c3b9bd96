"""A copy whose grids have been checked, and the calls that move its host memory.

Beside a busy engine, every release of the GIL costs 5 ms, and numpy releases it in almost every
step. So native code checks a plan without releasing it, and moves it with a single release
(docs/decisions/0014-one-call-copies.md). Without the extension, it is listed window by window.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.compact import (
    NO_RANGES,
    UNLIMITED,
    CompactCopies,
    Grid,
    Lattice,
    equal_runs,
    lists_of,
    pack_grid,
    spans,
)
from kvpoll.runtime.transports.plans.ranges import BadRange, Integers, Space

LISTED_MAX: Final = 1 << 15
"""Most ranges to list at a time."""


class Sent(NamedTuple):
    """The result of one call of ``Plan.send``.

    * frames: how many frames it began.
    * received: the bytes of answers that were passed in, and those that have arrived since.
    * error: the connection's error, if any.
    * addresses, nbytes, done: the ranges of the last frame and how much of it was sent, if it is
      incomplete.
    """

    frames: int
    received: bytes
    error: OSError | None
    addresses: Integers
    nbytes: Integers
    done: int


class Plan:
    """Grids that lie within the regions of two spaces. ``planned`` and ``checked`` make one.

    native: the same plan in native code, if any. That tracks its progress, so it moves only once.
    """

    __slots__ = ("_native", "grids", "source", "target", "total")

    def __init__(
        self, grids: Sequence[Grid], source: Space, target: Space, native: object = None
    ) -> None:
        self.grids = grids
        self.source = source
        self.target = target
        self.total: int = sum([grid.total for grid in grids])
        self._native = native

    @property
    def is_native(self) -> bool:
        """Whether ``until_taken``, ``copy_watching`` and ``send`` can be used."""
        return self._native is not None

    # -- windows

    def windows(
        self,
        bytes_max: int,
        ranges_max: int = UNLIMITED,
        stays_grid: Callable[[Grid], bool] = lambda grid: False,
    ) -> Iterator[Plan]:
        """Yield plans within these limits that have the same bytes, in the same order.

        Each is one grid or some lists, and has one kind of memory on each side.

        stays_grid: says which grids will not be listed, so that only their pages count as ranges.
            Their windows have all planes of some pages, and so leave that order.
        """
        lists: list[Grid] = []
        free_bytes = free_ranges = 0
        for grid in self._cut(bytes_max, ranges_max, stays_grid):
            fits = grid.is_list and grid.total <= free_bytes and grid.ranges <= free_ranges
            if lists and not (fits and self.kinds(grid) == self.kinds(lists[0])):
                yield Plan(lists, self.source, self.target)
                lists = []
            if not grid.is_list:
                yield Plan([grid], self.source, self.target)
                continue
            if not lists:
                free_bytes, free_ranges = bytes_max, ranges_max
            lists.append(grid)
            free_bytes -= grid.total
            free_ranges -= grid.ranges
        if lists:
            yield Plan(lists, self.source, self.target)

    def _cut(
        self, bytes_max: int, ranges_max: int, stays_grid: Callable[[Grid], bool]
    ) -> Iterator[Grid]:
        for grid in self.by_kind():
            if stays_grid(grid):
                for pages in spans(len(grid.source.pages), ranges_max):
                    yield from grid.pick(pages=pages).windows(bytes_max)
            else:
                yield from grid.windows(bytes_max, ranges_max)

    def by_kind(self) -> Iterator[Grid]:
        """Yield the grids, split wherever a side changes between host and GPU memory."""
        for grid in self.grids:
            if not (self.source.has_device or self.target.has_device):
                yield grid
                continue
            ours = self.source.locate(grid.source.planes)
            theirs = self.target.locate(grid.target.planes)
            if len(ours.kinds) == len(theirs.kinds) == 1:
                yield grid
                continue
            kinds = 2 * self.source.on_device[ours.regions] + self.target.on_device[theirs.regions]
            for _, planes in equal_runs(kinds.tolist()):
                yield grid.pick(planes)

    def kinds(self, grid: Grid | None = None) -> tuple[bool, bool]:
        """Return whether the source and the target of a window, or of its grid, are on a GPU."""
        source, target, _ = grid or self.grids[0]
        _, from_device = self.source.place_of(source.planes.item(0))
        _, to_device = self.target.place_of(target.planes.item(0))
        return from_device, to_device

    def listed(self) -> Copies:
        """Return a window's ranges in their order, with neighbours joined."""
        copies = CompactCopies(self.grids).expanded()
        source, target, nbytes = copies
        follows = source[:-1] + nbytes[:-1] == source[1:]
        follows &= target[:-1] + nbytes[:-1] == target[1:]
        if not follows.any():
            return copies
        # No range may cross from one region into the next.
        follows &= ~np.isin(source[1:], self.source.starts)
        follows &= ~np.isin(target[1:], self.target.starts)
        firsts = np.flatnonzero(np.concatenate(([True], ~follows)))
        return Copies(source[firsts], target[firsts], np.add.reduceat(nbytes, firsts))

    # -- host memory

    def copy(self, is_long: bool) -> None:
        """Copy between two spaces of this process, which do not overlap.

        is_long: release the GIL meanwhile, and write past the CPU's caches.
        """
        if self._native is not None:
            memcpy.compiled.copy(self._native, is_long)
            return
        for window in self.windows(UNLIMITED, LISTED_MAX):
            source, target, nbytes = window.listed()
            sources = self.source.locate(source).addresses
            memcpy.copy_each(sources, self.target.locate(target).addresses, nbytes)

    def until_taken(self) -> Iterator[Plan]:
        """Yield this plan repeatedly, while it has ranges that no call has begun to move."""
        while memcpy.compiled.plan_left(self._native):
            yield self

    def copy_watching(self, mapped: Space, connection: socket.socket, stop: bytearray) -> bool:
        """Copy into the target's regions, which this process has mapped at the addresses of
        ``mapped``.

        It returns within about a millisecond of ``stop[0]`` being set. Returns False if it stopped
        because the connection, on which nothing more is expected, became readable.
        """
        return bool(
            memcpy.compiled.copy_plan(self._native, mapped.table, connection.fileno(), stop)
        )

    def send(
        self,
        connection: socket.socket,
        room: bytes,
        number: int,
        limits: tuple[int, int],
        received: bytes,
        unanswered: int,
        waits: bool,
        stop: bytearray,
    ) -> Sent:
        """Send tcp frames (``tcp.wire.Frame``) and their bytes.

        It returns early at a refusal, after 20 ms without progress, and at the end of a frame once
        ``stop[0]`` is set.

        * room: the encoded incarnation.
        * number: that of the first frame.
        * limits: the most ranges and bytes of a frame.
        * received: the start of an answer that has already arrived.
        * unanswered: how many earlier frames have no answer yet.
        * waits: go on until all frames are answered.
        """
        frames, received, errno, buffer, slots, count, done = memcpy.compiled.send_plan(
            self._native,
            connection.fileno(),
            room,
            number,
            *limits,
            received,
            unanswered,
            waits,
            stop,
        )
        # The buffer has two columns of ``slots`` numbers, of which ``count`` are used.
        columns = np.frombuffer(buffer, np.int64, 2 * slots)
        return Sent(
            frames=frames,
            received=received,
            error=OSError(errno, os.strerror(errno)) if errno else None,
            addresses=columns[:count],
            nbytes=columns[slots : slots + count],
            done=done,
        )


def planned(copies: Copies | CompactCopies, source: Space, target: Space) -> Plan:
    """Check a write in the form in which it was posted or received. Raises BadRange."""
    grids, rest = copies if isinstance(copies, CompactCopies) else ((), copies)
    if rest is NO_RANGES:
        return checked(grids, source, target)
    lists = lists_of(rest)
    try:
        return checked([*grids, *lists], source, target)
    except BadRange:
        # This names a range by its place in the caller's list.
        sources, targets, lengths = (np.asarray(column, np.int64) for column in rest)
        source.regions_of("source", sources, lengths)
        target.regions_of("target", targets, lengths)
        raise


def checked(grids: Iterable[Grid], source: Space, target: Space) -> Plan:
    """Check that one region has each plane, from its start to its last range. Raises BadRange."""
    grids = [grid for grid in grids if grid.ranges]
    if memcpy.compiled is not None:
        packed = tuple([pack_grid(grid) for grid in grids])
        native = memcpy.compiled.check_plan(packed, source.table, target.table)
        if native is not None:
            return Plan(grids, source, target, native)
    # Native code does not say why it rejects a plan.
    for grid in grids:
        shapes = {(len(side.planes), len(side.pages), len(side.slices)) for side in grid[:2]}
        if len(shapes) > 1:
            raise BadRange("the two sides of a grid differ in shape")
        _check_side("source", grid.source, grid.nbytes, source)
        _check_side("target", grid.target, grid.nbytes, target)
    return Plan(grids, source, target)


def _check_side(name: str, side: Lattice, nbytes: int, space: Space) -> None:
    span = int(side.pages.max()) * side.stride + int(side.slices.max()) + nbytes
    least = min(int(side.pages.min()), int(side.slices.min()), side.stride, nbytes - 1)
    if least < 0 or span >= 1 << 63:
        raise BadRange(f"a grid of the {name} has a negative or overflowing offset, or no bytes")
    space.regions_of(name, side.planes, np.full(len(side.planes), span))
