"""Interrupts a virtual thread that never lets the others run: an endless loop, or a wait that is
not virtual.
"""

from __future__ import annotations

import contextlib
import faulthandler
import signal
from collections.abc import Iterator
from typing import Any, Final

from kvpoll.fuzzing.virtual.kernel import running

LIMITS_S: Final = {
    (signal.ITIMER_PROF, signal.SIGPROF): 5.0,
    (signal.ITIMER_REAL, signal.SIGALRM): 120.0,
}
"""In CPU time, which applies only once its process has started, and in real time."""


class NeverYields(BaseException):
    """Raised in the thread."""


@contextlib.contextmanager
def watching() -> Iterator[None]:
    """Watch the threads that run in this block."""
    seen: dict[int, Any] = {}

    def look(number: int, _: Any) -> None:
        task = running.task
        if task is not None and (task.process.is_ready or number == signal.SIGALRM):
            before, seen[number] = seen.get(number), (task, task.runs, running.kernel.clock.now)
            if before == seen[number]:
                how = (
                    "blocks in a call that the fuzzer does not control"
                    if number == signal.SIGALRM
                    else "never waits"
                )
                raise NeverYields(f"the thread {how}")

    faulthandler.enable(2, all_threads=False)
    for (timer, number), limit_s in LIMITS_S.items():
        signal.signal(number, look)
        signal.setitimer(timer, limit_s, limit_s)
    try:
        yield
    finally:
        for timer, _ in LIMITS_S:
            signal.setitimer(timer, 0)
