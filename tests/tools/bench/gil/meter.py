"""What a connector takes from the scheduler's thread: the time of its calls, and the GIL time of
its other threads.
"""

import ctypes
import time
from collections import Counter
from statistics import median

_library = ctypes.CDLL(None)
_library.gil_calibrate()
_takes, _held_ns = (ctypes.c_long.in_dll(_library, name) for name in ("gil_takes", "gil_held_ns"))

CLOCK_NS = median(-time.thread_time_ns() + time.thread_time_ns() for _ in range(1001))
"""The cost of reading the clock. Left in, it would bring the ratio of two cheap calls closer
to 1.
"""


def spin(length_s):
    """Keep a core busy, without the GIL."""
    _library.gil_spin(ctypes.c_double(length_s))


class Meter:
    """Measures from its creation on. counts: by figure; those that end in "_ms" are time of the
    scheduler's thread.
    """

    def __init__(self):
        self._before, self.counts, self._is_timing = (
            (_takes.value, _held_ns.value),
            Counter(),
            False,
        )

    def call(self, figure, function, *given, **named):
        """Call a function, and add its CPU time to a figure, unless an outer call is
        being timed.
        """
        if self._is_timing:
            return function(*given, **named)
        self._is_timing, began_ns = True, time.thread_time_ns()
        result = function(*given, **named)
        ended_ns, self._is_timing = time.thread_time_ns(), False
        self.counts[figure] += (ended_ns - began_ns - CLOCK_NS) / 1e6
        return result

    def per_request(self, count):
        own_ms = sum(
            value for figure, value in self.counts.copy().items() if figure.endswith("_ms")
        )
        whole = {
            "takes": _takes.value - self._before[0],
            "gil_ms": own_ms + (_held_ns.value - self._before[1]) / 1e6,
        }
        return {figure: value / count for figure, value in {**self.counts, **whole}.items()}
