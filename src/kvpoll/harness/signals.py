"""Temporary signal handlers, so that a run can stop its processes before it exits."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterator
from types import FrameType

Handler = Callable[[int, FrameType | None], object]


@contextlib.contextmanager
def handling_signals(handler: Handler, *numbers: int) -> Iterator[None]:
    """Send these signals to ``handler`` until the block ends."""
    former_handlers = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, former in former_handlers.items():
            signal.signal(number, former)
