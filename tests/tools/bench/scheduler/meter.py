"""Times a connector's calls in the scheduler's thread, and its other threads' use of the GIL.

``meter.c`` counts the latter. It must be preloaded, and the main thread must import this module.
"""

import ctypes
import time
from collections import Counter
from collections.abc import Callable
from enum import Enum, auto
from statistics import median
from typing import Any

from tools.bench.scheduler.figures import Costs

_library = ctypes.CDLL(None)
_library.gil_calibrate()
_gil_takes = ctypes.c_long.in_dll(_library, "gil_takes")
_gil_held_ns = ctypes.c_long.in_dll(_library, "gil_held_ns")


def _time_nothing_ns() -> int:
    began_ns = time.thread_time_ns()
    return time.thread_time_ns() - began_ns


CLOCK_NS = median(_time_nothing_ns() for _ in range(1001))
"""The cost of reading the clock. Left in, it would bring the ratio of two cheap calls towards 1."""


class Work(Enum):
    """What a timed call does."""

    BACKEND = auto()
    """SGLang's scheduler calls its backend."""
    HOOKS = auto()
    """vLLM's scheduler calls its connector."""
    WORKER = auto()
    """vLLM's worker calls its connector."""
    PICKLING = auto()
    """vLLM passes the connector's metadata and output between scheduler and worker."""
    INPUT = auto()
    """kvpoll computes a prompt's digest before vLLM's scheduler gets the request."""


class Meter:
    """Measures from its creation on. Its users add to ``polls`` and ``control_bytes``."""

    def __init__(self) -> None:
        self.polls = 0
        self.control_bytes = 0
        self._spent_ms: Counter[Work] = Counter()
        self._is_timing = False
        self._takes_before = _gil_takes.value
        self._held_before_ns = _gil_held_ns.value

    def call(self, work: Work, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function and count its CPU time, unless it is part of a call that is timed."""
        if self._is_timing:
            return function(*args, **kwargs)
        self._is_timing = True
        began_ns = time.thread_time_ns()
        result = function(*args, **kwargs)
        ended_ns = time.thread_time_ns()
        self._is_timing = False
        self._spent_ms[work] += (ended_ns - began_ns - CLOCK_NS) / 1e6
        return result

    def per_request(self, requests: int) -> Costs:
        """Return the costs so far, divided among so many requests."""
        other_threads_ms = (_gil_held_ns.value - self._held_before_ns) / 1e6
        return Costs(
            gil_ms=(self._spent_ms.total() + other_threads_ms) / requests,
            hooks_ms=self._spent_ms[Work.HOOKS] / requests,
            input_ms=self._spent_ms[Work.INPUT] / requests,
            pickling_ms=self._spent_ms[Work.PICKLING] / requests,
            gil_takes=(_gil_takes.value - self._takes_before) / requests,
            control_bytes=self.control_bytes / requests,
            polls=self.polls / requests,
        )


def spin(length_s: float) -> None:
    """Keep a core busy, without the GIL."""
    _library.gil_spin(ctypes.c_double(length_s))
