"""Interrupts a virtual thread that never lets the others run.

Such a thread is in an endless loop, or in a wait that is not virtual.
"""

from __future__ import annotations

import contextlib
import faulthandler
import signal
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvpoll.fuzzing.virtual.kernel import running


class Limit(NamedTuple):
    """How long a thread may run by one of the system's timers, and how an excess is reported."""

    timer: int
    limit_s: float
    applies_during_start: bool
    complaint: str


LIMITS: Final = {
    signal.SIGPROF: Limit(
        timer=signal.ITIMER_PROF, limit_s=5.0, applies_during_start=False, complaint="never waits"
    ),
    signal.SIGALRM: Limit(
        timer=signal.ITIMER_REAL,
        limit_s=120.0,
        applies_during_start=True,
        complaint="blocks in a call that the fuzzer does not control",
    ),
}
"""The limits in CPU time and in real time, by the signal of their timers."""


class NeverYields(BaseException):
    """Raised in the thread that has exceeded a limit."""


@contextlib.contextmanager
def watching() -> Iterator[None]:
    """Watch the threads that run in this block."""
    last_seen: dict[int, object] = {}

    def check(signal_number: int, frame: object) -> None:
        limit = LIMITS[signal.Signals(signal_number)]
        task = running.task
        if task is None or not (task.process.is_ready or limit.applies_during_start):
            return
        # If two signals in a row find the same run, the thread has not waited in between.
        this_run = (task, task.runs, running.kernel.clock.now)
        if last_seen.get(signal_number) == this_run:
            raise NeverYields(f"the thread {limit.complaint}")
        last_seen[signal_number] = this_run

    faulthandler.enable(2, all_threads=False)
    for signal_number, limit in LIMITS.items():
        signal.signal(signal_number, check)
        signal.setitimer(limit.timer, limit.limit_s, limit.limit_s)
    try:
        yield
    finally:
        for limit in LIMITS.values():
            signal.setitimer(limit.timer, 0)
