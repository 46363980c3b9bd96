"""A copy plan that native code checks, expands and moves (docs/decisions/0014-one-call-copies.md).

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
from typing import Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.compact import CompactCopies, CompactPlan, Grid, Lattice
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, Space, as_bytes, plan_of

_INT64: Final = np.dtype(np.int64)

PackedSide = tuple[bytes, bytes, int, bytes]
"""A ``Lattice`` with its arrays as bytes: planes, pages, stride and slices."""

PackedGrid = tuple[PackedSide, PackedSide, int]
"""A ``Grid`` in that form: source, target and nbytes."""

_Packed = tuple[tuple[PackedGrid, ...], bytes, bytes, bytes]
"""The grids, and the columns of the further ranges, as ``_plans.h`` reads them."""


class Sent(NamedTuple):
    """The result of one call of ``WholePlan.send``.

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


class WholePlan:
    """A checked plan in native code. That tracks its progress, so it can be moved only once."""

    def __init__(
        self, native: object, total: int, packed: _Packed, source: Space, target: Space
    ) -> None:
        self._native = native
        self.total = total
        self.packed = packed
        self._spaces = (source, target)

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
        packed_grids, *columns = self.packed
        grids = [unpack_grid(each) for each in packed_grids]
        rest = Copies(*(np.frombuffer(column, np.int64) for column in columns))
        return _in_python(CompactCopies(grids, rest) if grids else rest, *self._spaces)


def planned(copies: Copies | CompactCopies, source: Space, target: Space) -> Planned:
    """Check a write's ranges, as a ``WholePlan`` where that is possible. Raises BadRange."""
    has_extension = hasattr(memcpy.compiled, "check_plan")
    if has_extension and (packed := _packed(copies)) is not None:
        checked = memcpy.compiled.check_plan(*packed, source.table, target.table)
        if checked is not None:
            native, total = checked
            return WholePlan(native, total, packed, source, target)
    # Native code does not say why it rejects a plan. This call raises the precise error.
    return _in_python(copies, source, target)


def _in_python(copies: Copies | CompactCopies, source: Space, target: Space) -> Planned:
    if isinstance(copies, CompactCopies):
        return CompactPlan(copies, source, target)
    return plan_of(copies, source, target)


def _packed(copies: Copies | CompactCopies) -> _Packed | None:
    """Pack the copies for native code. Returns None unless all columns are flat int64 arrays."""
    grids, rest = copies if isinstance(copies, CompactCopies) else ((), copies)
    try:
        packed = tuple(pack_grid(grid) for grid in grids if grid.ranges)
        return packed, _bytes(rest.source), _bytes(rest.target), _bytes(rest.nbytes)
    except TypeError:
        return None


def pack_grid(grid: Grid) -> PackedGrid:
    """A grid with its arrays as bytes. Raises TypeError unless they are int64."""
    return _pack_lattice(grid.source), _pack_lattice(grid.target), grid.nbytes


def unpack_grid(packed: PackedGrid) -> Grid:
    """The inverse of ``pack_grid``. Raises ValueError."""
    source, target, nbytes = packed
    return Grid(_unpack_lattice(source), _unpack_lattice(target), nbytes)


def _pack_lattice(side: Lattice) -> PackedSide:
    return _bytes(side.planes), _bytes(side.pages), side.stride, _bytes(side.slices)


def _unpack_lattice(side: PackedSide) -> Lattice:
    planes, pages, stride, slices = side
    return Lattice(
        planes=np.frombuffer(planes, np.int64),
        pages=np.frombuffer(pages, np.int64),
        stride=stride,
        slices=np.frombuffer(slices, np.int64),
    )


def _bytes(column: Integers) -> bytes:
    if not isinstance(column, np.ndarray) or column.dtype != _INT64 or column.ndim != 1:
        raise TypeError
    return as_bytes(column)
