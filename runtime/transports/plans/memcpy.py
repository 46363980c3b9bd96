"""Copies, sends or receives many ranges of host memory in one call
(docs/decisions/0014-one-call-copies.md).

A thread that releases the GIL waits 5 ms to get it back while another thread computes, as an
engine's scheduler does. So a short copy keeps the GIL, and a long one releases it once. That needs
``_memcpy.c``. If it was not compiled, all copies keep the GIL, and socket I/O reacquires it after
each system call.
"""

from __future__ import annotations

import ctypes
import socket
from importlib import import_module
from typing import Any, Final

import numpy as np

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans.ranges import BadRange, Integers, Space, plan_of

try:
    compiled: Any = import_module("kvpoll.runtime.transports.plans._memcpy")
except ImportError:
    compiled = None

_INT64: Final = np.dtype(np.int64)
# Unlike ``ctypes.memmove``, this one keeps the GIL.
_memmove: Final = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memmove", ctypes.PyDLL(None))
)

ADDRESSES: Final = Space([1 << 62])
"""The space in which offsets are addresses, for ranges that were checked before."""

_IOV_MAX: Final = 1024


def copy(copies: Copies, source: Space, target: Space, is_long: bool) -> bool:
    """Copy ranges between two spaces of this process, which do not overlap.

    Returns False, with nothing copied, if ``plan_of`` would refuse a range.

    is_long: release the GIL meanwhile, and write past the CPU's caches.
    """
    columns = [column.tobytes() for column in copies if column.dtype is _INT64 and column.ndim == 1]
    if compiled is not None and len(columns) == len(copies):
        return bool(compiled.copy(*columns, source.table, target.table, is_long))
    try:
        plan = plan_of(copies, source, target, merged=False)
    except BadRange:
        return False
    for each in zip(plan.target.tolist(), plan.source.tolist(), plan.nbytes.tolist(), strict=True):
        _memmove(*each)
    return True


def sums(rows: Integers, columns: Integers, as_list: bool) -> Any:
    """Return ``rows[p] + columns[n]``, row by row, as a list or an int32 array.

    Unlike numpy, the extension keeps the GIL.
    """
    if hasattr(compiled, "sums") and rows.dtype is columns.dtype is _INT64:
        found = compiled.sums(rows.tobytes(), columns.tobytes(), as_list)
        return found if as_list else np.frombuffer(found, np.int32)
    found = (rows[:, None] + columns).ravel()
    return found.tolist() if as_list else found.astype(np.int32)


def stream(
    connection: socket.socket,
    sends: bool,
    addresses: Integers,
    nbytes: Integers,
    done: int,
    stop: bytearray,
) -> int:
    """Send or receive checked ranges over a non-blocking socket, from byte ``done`` on. Returns the
    new ``done``.

    It returns early when nothing has moved for 20 ms, and within a millisecond or two of another
    thread setting ``stop[0]``. Raises OSError, also when the connection has ended.
    """
    if hasattr(compiled, "stream"):  # A build from older source lacks it.
        position: int = compiled.stream(
            connection.fileno(), sends, addresses.tobytes(), nbytes.tobytes(), done, stop
        )
        return position
    ends = np.cumsum(nbytes)
    while done < ends[-1] and not stop[0]:
        first = int(np.searchsorted(ends, done, side="right"))
        batch = slice(first, first + _IOV_MAX)
        rows = zip(addresses[batch].tolist(), nbytes[batch].tolist(), strict=True)
        views = [
            memoryview((ctypes.c_ubyte * length).from_address(address)).cast("B")
            for address, length in rows
        ]
        done_of_first = done - int(ends[first] - nbytes[first])
        views[0] = views[0][done_of_first:]
        try:
            moved = connection.sendmsg(views) if sends else connection.recvmsg_into(views)[0]
        except BlockingIOError:
            break
        if not moved:
            raise ConnectionResetError("the connection has ended")
        done += moved
    return done
