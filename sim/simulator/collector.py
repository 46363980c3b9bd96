"""Python's garbage collector, for work that makes many small objects and keeps most of them."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

KEPT_BETWEEN: Final = 400_000
"""Objects after which it looks for garbage; by default 700, and then it takes a fifth of an exploration's time."""


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Meanwhile it looks for garbage less often."""
    former = gc.get_threshold()
    gc.set_threshold(KEPT_BETWEEN, *former[1:])
    try:
        yield
    finally:
        gc.set_threshold(*former)
