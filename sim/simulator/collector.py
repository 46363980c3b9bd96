"""Tunes Python's garbage collector for work that keeps many small objects."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

KEPT_BETWEEN: Final = 400_000
"""Allocations between two collections.

With Python's default of 700, collecting takes a fifth of an exploration.
"""


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Collect garbage less often inside this context."""
    thresholds = gc.get_threshold()
    gc.set_threshold(KEPT_BETWEEN, *thresholds[1:])
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
