"""Many ranges of host memory copied in one call (docs/decisions/0014-one-call-copies.md).

Who gives the interpreter's lock away waits 5 ms for it where another thread computes, as an engine's scheduler does. So
a short copy keeps the lock, and a long one gives it away once. That takes ``_memcpy.c``; where pip had no compiler for
it, all copies keep the lock.
"""

from __future__ import annotations

import ctypes
from importlib import import_module
from typing import Any, Final

import numpy as np

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.ranges import BadRange, Space, plan_of

try:
    compiled: Any = import_module("kvpoll.runtime.transports._memcpy")
except ImportError:
    compiled = None

_INT64: Final = np.dtype(np.int64)
_memmove: Final = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memmove", ctypes.PyDLL(None))
)


def copy(copies: Copies, source: Space, target: Space, is_long: bool) -> bool:
    """Copy these ranges between two spaces of this process, which do not overlap. False, and nothing is copied, where
    ``plan_of`` would refuse one. is_long: let other threads run meanwhile, and write past the caches.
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
