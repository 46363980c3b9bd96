"""What a connector takes from the scheduler's thread: the time of its calls, and the GIL time of its other threads."""

import ctypes
import time

_library = ctypes.CDLL(None)
_library.gil_calibrate()
_takes, _held_ns = (ctypes.c_long.in_dll(_library, name) for name in ("gil_takes", "gil_held_ns"))


class Meter:
    """Measures from its creation on. ``with meter`` counts the time of the scheduler's own thread."""

    def __init__(self):
        self._before, self.own_ns, self._depth = (_takes.value, _held_ns.value), 0, 0

    def __enter__(self):
        self._depth += 1
        if self._depth == 1:
            self._began_ns = time.thread_time_ns()

    def __exit__(self, *error):
        self._depth -= 1
        if not self._depth:
            self.own_ns += time.thread_time_ns() - self._began_ns

    def per_request(self, count):
        held_ns = _held_ns.value - self._before[1] + self.own_ns
        return {"takes": (_takes.value - self._before[0]) / count, "gil_ms": held_ns / count / 1e6}
