"""Temporary signal handlers, so that a run can stop its processes before it exits."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
def hearing(handler: Callable[[int, Any], Any], *numbers: int) -> Iterator[None]:
    """Send these signals to ``handler`` until the block ends."""
    former = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, before in former.items():
            signal.signal(number, before)
