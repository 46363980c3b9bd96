"""Lists and kills all processes of a server, including those that have left its process group."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from typing import Final, NamedTuple

import psutil

POLL_S: Final = 0.01


class _Process(NamedTuple):
    pid: int
    parent: int
    session: int


def kill_session(leader: int) -> None:
    """Kill a process, the members of its session and their descendants, and wait for their exit.

    A signal to the process group is not enough: the ranks under vLLM's supervisor have groups of
    their own.
    """
    doomed = {leader}
    while doomed := _with_descendants(doomed, leader):
        for pid in doomed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)


def family_of(leader: int) -> set[int]:
    """Return a process, the members of its session and all their descendants."""
    return _with_descendants({leader}, leader)


def _with_descendants(pids: set[int], session: int) -> set[int]:
    """Return those of ``pids`` that still run, the members of a session, and their descendants."""
    processes = _running()
    found = {
        process.pid for process in processes if process.pid in pids or process.session == session
    }
    while True:
        children = {process.pid for process in processes if process.parent in found}
        if children <= found:
            break
        found |= children
    return found


def _running() -> list[_Process]:
    """List all processes but the zombies, which only wait for a parent to collect their status."""
    processes = []
    for each in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):  # It has exited meanwhile.
            if each.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
                processes.append(_Process(each.pid, each.ppid(), os.getsid(each.pid)))
    return processes
