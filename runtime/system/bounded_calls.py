"""Limits the wait for a call that cannot be interrupted, such as one into a library or a GPU."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Final

from kvpoll.runtime.system import clock, threads

EXIT_LIMIT_S: Final = 3.0
"""How long the interpreter's exit waits for the calls that have outlasted their limit.

A library that is only slow could crash if the process ended in the middle of its shutdown.
"""

_running: set[threading.Thread] = set()
os.register_at_fork(after_in_child=_running.clear)


def finish_within(limit_s: float, name: str, work: Callable[[], object]) -> bool:
    """Call ``work`` in a thread of this name, and return whether it has ended within the limit.

    Otherwise it goes on, and so keeps alive all that it refers to. An exception within the limit
    is passed on. Inside another such call, only the outer limit counts.
    """
    if threading.current_thread() in _running or sys.is_finalizing():
        work()
        return True
    errors: list[Exception] = []

    def run() -> None:
        _running.add(threading.current_thread())
        try:
            work()
        except Exception as error:
            errors.append(error)
        finally:
            _running.discard(threading.current_thread())

    thread = threads.Thread(name, run)
    try:
        thread.start()
    except RuntimeError:  # The process is exiting, or has reached its limit of threads.
        work()
        return True
    thread.join(max(0.0, limit_s))
    if errors:
        raise errors.pop()
    return not thread.is_alive()


@atexit.register
def _await_running() -> None:
    until_s = clock.wall_s() + EXIT_LIMIT_S
    for thread in _running.copy():
        thread.join(max(0.0, until_s - clock.wall_s()))
