"""Tunes Python's garbage collector for work that creates many small objects and keeps most
of them.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

KEPT_BETWEEN: Final = 400_000
"""Allocations between collections. With Python's default of 700, collecting takes a fifth of an
exploration.
"""


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Collect garbage less often inside this context."""
    former = gc.get_threshold()
    gc.set_threshold(KEPT_BETWEEN, *former[1:])
    try:
        yield
    finally:
        gc.set_threshold(*former)
