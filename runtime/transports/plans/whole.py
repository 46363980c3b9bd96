"""A whole copy plan handed to native code, which expands and moves it in one call
(docs/decisions/0014).

Beside a busy engine, every release of the GIL costs 5 ms, and numpy releases it in almost every
step of planning. A ``WholePlan`` is checked without releasing it, and moved with a single release.
Without the compiled extension, and for transports that need the ranges in Python, the plans of
``ranges.py`` and ``compact.py`` do the same piece by piece.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.compact import CompactCopies, CompactPlan, Grid, Lattice
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, Space, as_bytes, plan_of

_INT64: Final = np.dtype(np.int64)

PackedSide = tuple[bytes, bytes, int, bytes]
PackedGrid = tuple[PackedSide, PackedSide, int]
_Packed = tuple[tuple[PackedGrid, ...], bytes, bytes, bytes]
"""The grids, and the columns of the further ranges, as ``_plans.h`` reads them."""


class Sent(NamedTuple):
    """The result of one call of ``WholePlan.send``.

    * frames: how many frames it began.
    * heard: the response bytes that were passed in, and those that it received.
    * error: the connection's error, if any.
    * addresses, nbytes, done: the ranges of the last frame and how much of it was sent, if it is
      incomplete.
    """

    frames: int
    heard: bytes
    error: OSError | None
    addresses: Integers
    nbytes: Integers
    done: int


class WholePlan:
    """A validated copy plan in native code, which tracks its progress. A plan can be moved only
    once.
    """

    def __init__(
        self, native: Any, total: int, packed: _Packed, source: Space, target: Space
    ) -> None:
        self._native, self.total, self.packed, self._spaces = (
            native,
            total,
            packed,
            (source, target),
        )

    def until_taken(self) -> Iterator[WholePlan]:
        """Yield this plan repeatedly, while it has ranges that no call has begun to move."""
        while memcpy.compiled.plan_left(self._native):
            yield self

    def copy(self, mapped: Space, connection: socket.socket, stop: bytearray) -> bool:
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
        heard: bytes,
        unanswered: int,
        waits: bool,
        stop: bytearray,
    ) -> Sent:
        """Send tcp frames (``tcp_owner.Frame``) for a packed incarnation, numbered from ``number``
        on.

        limits: ranges and bytes of a frame. heard: the start of an answer that has already been
        received. unanswered: earlier frames without an answer. waits: go on until all frames are
        answered. It returns early at a refusal, after 20 ms without progress, and at the end of a
        frame once ``stop[0]`` is set.
        """
        given = connection.fileno(), room, number, *limits, heard, unanswered, waits, stop
        frames, heard, errno, buffer, slots, count, done = memcpy.compiled.send_plan(
            self._native, *given
        )
        columns = np.frombuffer(buffer, np.int64, 2 * slots)
        error = OSError(errno, os.strerror(errno)) if errno else None
        return Sent(frames, heard, error, columns[:count], columns[slots : slots + count], done)

    @property
    def target_region(self) -> Integers:
        """See ``Planned``."""
        return self.in_python.target_region

    def pieces(self) -> Iterator[Plan]:
        """See ``Planned``."""
        return self.in_python.pieces()

    @cached_property
    def in_python(self) -> Planned:
        """The same ranges as a ``Plan`` or a ``CompactPlan``."""
        grids = [unpack_grid(each) for each in self.packed[0]]
        rest = Copies(*(np.frombuffer(column, np.int64) for column in self.packed[1:]))
        return _in_python(CompactCopies(grids, rest) if grids else rest, *self._spaces)


def planned(copies: Copies | CompactCopies, source: Space, target: Space) -> Planned:
    """The checked ranges of a write, as a ``WholePlan`` where that is possible. Raises BadRange."""
    # not in an older build
    if hasattr(memcpy.compiled, "check_plan") and (packed := _packed(copies)) is not None:
        checked = memcpy.compiled.check_plan(*packed, source.table, target.table)
        if checked is not None:
            return WholePlan(checked[0], checked[1], packed, source, target)
    return _in_python(copies, source, target)  # which also raises the precise error


def _in_python(copies: Copies | CompactCopies, source: Space, target: Space) -> Planned:
    return (
        CompactPlan(copies, source, target)
        if isinstance(copies, CompactCopies)
        else plan_of(copies, source, target)
    )


def _packed(copies: Copies | CompactCopies) -> _Packed | None:
    """Pack the copies for native code. Returns None unless all columns are one-dimensional int64
    arrays.
    """
    grids, rest = copies if isinstance(copies, CompactCopies) else ((), copies)
    try:
        packed = tuple(pack_grid(grid) for grid in grids if grid.ranges)
        return packed, _bytes(rest.source), _bytes(rest.target), _bytes(rest.nbytes)
    except TypeError:
        return None


def pack_grid(grid: Grid) -> PackedGrid:
    """A grid with its arrays as bytes. Raises TypeError unless they are int64."""
    return _side(grid.source), _side(grid.target), grid.nbytes


def unpack_grid(packed: PackedGrid) -> Grid:
    """The inverse of ``pack_grid``. Raises ValueError."""
    return Grid(_lattice(packed[0]), _lattice(packed[1]), packed[2])


def _side(side: Lattice) -> PackedSide:
    return _bytes(side.planes), _bytes(side.pages), side.stride, _bytes(side.slices)


def _lattice(side: PackedSide) -> Lattice:
    planes, pages, slices = (
        np.frombuffer(column, np.int64) for column in (side[0], side[1], side[3])
    )
    return Lattice(planes, pages, side[2], slices)


def _bytes(column: Integers) -> bytes:
    if not isinstance(column, np.ndarray) or column.dtype != _INT64 or column.ndim != 1:
        raise TypeError
    return as_bytes(column)
