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

from kvpoll.runtime.transports.plans.ranges import Integers

try:
    compiled: Any = import_module("kvpoll.runtime.transports.plans._memcpy")
except ImportError:
    compiled = None

_INT64: Final = np.dtype(np.int64)
# Unlike ``ctypes.memmove``, this one keeps the GIL.
_memmove: Final = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memmove", ctypes.PyDLL(None))
)

_IOV_MAX: Final = 1024


def copy_each(sources: Integers, targets: Integers, nbytes: Integers) -> None:
    """Copy checked ranges between addresses, without the extension."""
    for each in zip(targets.tolist(), sources.tolist(), nbytes.tolist(), strict=True):
        _memmove(*each)


def page_runs(
    ours: Integers, theirs: Integers, strides: tuple[int, int], nbytes: int
) -> tuple[Integers, ...]:
    """Sort pairs of pages by the second, and join neighbours that fill their stride.

    Returns both sorted lists, the offsets of the runs on both sides, and their lengths.
    """
    if compiled is not None:
        found = compiled.page_runs(ours.tobytes(), theirs.tobytes(), *strides, nbytes)
        return tuple([np.frombuffer(column, np.int64) for column in found])
    order = np.argsort(theirs)
    ours, theirs = ours[order], theirs[order]
    is_edge = np.ones(len(order) + 1, np.bool_)
    if strides == (nbytes, nbytes):
        is_edge[1:-1] = (np.diff(ours) != 1) | (np.diff(theirs) != 1)
    edges = is_edge.nonzero()[0]
    starts = (
        pages[edges[:-1]] * stride for pages, stride in zip((ours, theirs), strides, strict=True)
    )
    return ours, theirs, *starts, np.diff(edges) * nbytes


def sums(rows: Integers, columns: Integers, as_list: bool) -> Any:
    """Return ``rows[p] + columns[n]``, row by row, as a list or an int32 array.

    Unlike numpy, the extension keeps the GIL.
    """
    if compiled is not None and rows.dtype is columns.dtype is _INT64:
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
    if compiled is not None:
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
