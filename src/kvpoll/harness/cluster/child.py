"""Child processes, forked from multiprocessing's fork server, which has imported what they need.

A crashed rank therefore restarts in milliseconds, as soon as a scenario asks, and not after the
second that imports take. No child outlives its parent: the fork server ends with the parent,
however that ends, and the kernel then kills its children, even paused ones.

A child that needs what its parent has imported or built, such as an engine, is forked from the
parent instead.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import multiprocessing
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final, NoReturn

PRELOAD: Final = [
    "kvpoll.harness.cluster.preload",
    "kvpoll.harness.cluster.process",
    "kvpoll.runtime.api.endpoint",
    "kvpoll.runtime.transports.shm",
    "kvpoll.runtime.transports.tcp",
]
"""What the usual processes need; a child imports anything else itself."""

PR_SET_PDEATHSIG: Final = 1
END_LIMIT_S: Final = 10.0
PAUSE_LIMIT_S: Final = 60.0

STOPPED_OR_ENDED: Final = (b"T", b"t", b"Z", b"X")
"""The states in ``/proc/PID/stat`` of a thread that does not run."""


class Child:
    """A process that can be paused, killed and restarted.

    * epoch: the number of its latest start, from 0. It is -1 before the first.
    * fork: ``os.fork`` or a function like it, to copy this process and not the fork server. Nothing
      is pickled then.
    """

    def __init__(self, fork: Callable[[], int] | None = None) -> None:
        self.epoch = -1
        self.fork = fork
        self._process: BaseProcess | _ForkedProcess | None = None

    @property
    def pid(self) -> int | None:
        """The process id; None before the first start and after ``kill``."""
        return None if self._process is None else self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status, or minus the signal. None unless the process has ended by itself."""
        return None if self._process is None else self._process.exitcode

    def begin(self, log: Path | None, run: Callable[..., None], *arguments: Any) -> None:
        """Start a process that calls ``run(*arguments)``. Without ``fork``, both are pickled.

        log: the file to which its output is appended; None keeps the fork server's streams.
        """
        self.epoch += 1
        if self.fork is not None:
            pid = self.fork()
            if pid == 0:
                _child_main(log, run, arguments, is_copy=True)
            self._process = _ForkedProcess(pid)
            return
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOAD)
        self._process = context.Process(target=_child_main, args=(log, run, arguments), daemon=True)
        self._process.start()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if there is a process."""
        if self.pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def pause(self) -> None:
        """Send SIGSTOP, and wait until every thread has stopped. Raises TimeoutError."""
        self.signal(signal.SIGSTOP)
        end_s = time.monotonic() + PAUSE_LIMIT_S
        # Only the fork server, which is its parent, could use waitpid.
        while self.pid is not None and _is_running(self.pid):
            if time.monotonic() > end_s:
                raise TimeoutError(f"process {self.pid} has not stopped")
            time.sleep(0.001)

    def resume(self) -> None:
        """SIGCONT."""
        self.signal(signal.SIGCONT)

    def kill(self) -> bool:
        """SIGKILL, and wait until the process is gone. Returns False if it was down already."""
        if self._process is None:
            return False
        self._process.kill()
        self.wait(END_LIMIT_S)
        self._process = None
        return True

    def wait(self, limit_s: float) -> None:
        """Wait at most ``limit_s`` seconds for the process to end by itself."""
        if self._process is not None:
            self._process.join(limit_s)


class _ForkedProcess:
    """A direct child, with those methods of ``multiprocessing.Process`` that ``Child`` uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._status: int | None = None

    @property
    def exitcode(self) -> int | None:
        return self._reap(os.WNOHANG)

    def kill(self) -> None:
        if self.exitcode is None:
            os.kill(self.pid, signal.SIGKILL)
            self._reap(0)

    def join(self, limit_s: float) -> None:
        # The sleeps are counted, because the fuzzer may have stopped the clock.
        for _ in range(round(limit_s * 1000)):
            if self.exitcode is not None:
                return
            time.sleep(0.001)

    def _reap(self, options: int) -> int | None:
        if self._status is None:
            pid, wait_status = os.waitpid(self.pid, options)
            if pid != 0:
                self._status = os.waitstatus_to_exitcode(wait_status)
        return self._status


def _is_running(pid: int) -> bool:
    """Return whether a process has a thread that has neither stopped nor ended."""
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
    except (FileNotFoundError, ProcessLookupError):
        return False
    return any(map(_is_thread_running, threads))


def _is_thread_running(folder: Path) -> bool:
    try:
        stat = (folder / "stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return False
    # The state follows the thread's name, which is in parentheses and may contain anything.
    state = stat.rpartition(b")")[2].split()[0]
    return state not in STOPPED_OR_ENDED


def _child_main(
    log: Path | None, run: Callable[..., None], arguments: tuple[Any, ...], is_copy: bool = False
) -> NoReturn:
    """Run a child. It leaves with ``_exit``, since engines have threads that never end."""
    status = 1
    try:
        if log is not None:
            for stream in (1, 2):  # Native libraries print to both.
                os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT), stream)
        if not is_copy:
            # Every child is given an end of the pipe that keeps the fork server alive. With that
            # end open, the fork server would outlive the parent, and so would the child.
            os.close(forkserver._forkserver._forkserver_alive_fd)  # type: ignore[attr-defined]
            # A collection would visit, and so copy, all that the fork server has imported.
            gc.freeze()
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        run(*arguments)
        status = 0
    except Exception as error:
        print(f"kvpoll: {type(error).__name__}: {error}", file=sys.stderr, flush=True)
        if os.environ.get("KVPOLL_DEBUG"):
            traceback.print_exc()
    finally:
        os._exit(status)
