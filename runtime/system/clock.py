"""The only place where the runtime reads the time.

There are two readings, both in seconds. Outside tests they are the same function,
``time.monotonic``.

* ``now_s`` is protocol time. Timeouts, heartbeats, silences and expiries are read from it. A test
  may replace it with a clock that moves only when the test advances it, so that no test has to wait
  for a timeout.
* ``wall_s`` is real time, which no test advances. It bounds real blocking: a caller's
  ``timeout_s``, joining a thread, and a wait for a socket or a native library. It also measures how
  long real work takes. On a stopped clock such a wait would never end, and on one that jumps it
  would end before the other thread had a chance to run.

Never compare a value of one with a value of the other. Write ``clock.now_s()``, since a function
that was imported by name cannot be replaced. The readings are plain aliases, so that they add no
Python call to the path of a request.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

now_s: Callable[[], float] = time.monotonic
wall_s: Final[Callable[[], float]] = time.monotonic


def calendar_us() -> int:
    """Return the microseconds since 1970. An operator can set this time back, so it must not
    measure a duration.
    """
    return time.time_ns() // 1000


def process_age_s() -> float:
    """Return the time since this process was created. Raises OSError without Linux's /proc."""
    # The fields follow the command's name, which may contain spaces and parentheses.
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    started_s = int(fields[19]) / os.sysconf("SC_CLK_TCK")
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_s


def thread_cpu_s() -> float:
    """Return the CPU time that the calling thread has used."""
    return time.thread_time()
