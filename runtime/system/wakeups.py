"""Wakes a thread through a non-blocking eventfd, without releasing the GIL.

The functions of ``os`` release it, and a busy engine then keeps it for a whole switch interval.
"""

from __future__ import annotations

import ctypes
from typing import Final

_WITH_GIL: Final = ctypes.PyDLL(None)
_ONE: Final = ctypes.c_uint64(1)
_IGNORED: Final = ctypes.byref(ctypes.c_uint64())


def signal(eventfd: int) -> None:
    """Make an eventfd readable."""
    _WITH_GIL.eventfd_write(eventfd, _ONE)


def clear(eventfd: int) -> None:
    """Consume the signals of an eventfd, if it has any."""
    _WITH_GIL.eventfd_read(eventfd, _IGNORED)
