"""Puts a mistake into a function, to show that a test on the emulator notices it."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def mutated(function: Any, old: str, new: str) -> Iterator[None]:
    """Inside the block, an undecorated function runs with ``old`` replaced by ``new``."""
    source = textwrap.dedent(inspect.getsource(function))
    original = function.__code__
    defined = {}
    if source.count(old) != 1:
        raise ValueError(f"{function.__qualname__} must contain {old!r} once; update the mutant")
    exec(source.replace(old, new), function.__globals__, defined)
    function.__code__ = defined[function.__name__].__code__
    try:
        yield
    finally:
        function.__code__ = original
