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
from pathlib import Path
from typing import Any, Final, NoReturn

PRELOAD: Final = [
    "kvpoll.harness.cluster.preload",
    "kvpoll.harness.cluster.process",
    *(f"kvpoll.runtime.{name}" for name in ("endpoint", "transports.shm", "transports.tcp")),
]
"""What the usual processes need; a child imports anything else itself."""

PR_SET_PDEATHSIG: Final = 1
END_LIMIT_S: Final = 10.0
PAUSE_LIMIT_S: Final = 60.0


class Child:
    """A process that can be paused, killed and restarted. epoch: the number of its latest start,
    from 0; -1 before.

    fork: ``os.fork`` or a function like it, to copy this process and not the fork server. Nothing
    is pickled then.
    """

    def __init__(self, fork: Callable[[], int] | None = None) -> None:
        self.epoch, self.fork = -1, fork
        self._process: Any = None

    @property
    def pid(self) -> int | None:
        """The process id; None before the first start and after ``kill``."""
        return None if self._process is None else self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status, or minus the signal, if the process has ended by itself;
        otherwise None.
        """
        return None if self._process is None else self._process.exitcode

    def begin(self, log: Path | None, run: Callable[..., None], *arguments: Any) -> None:
        """Start a process that calls ``run(*arguments)``. Everything is pickled.

        log: the file to which its output is appended; None keeps the fork server's streams.
        """
        self.epoch += 1
        if self.fork is not None:
            self._process = _Copy(self.fork() or _live(log, run, arguments, is_copy=True))
            return
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOAD)
        self._process = context.Process(target=_live, args=(log, run, arguments), daemon=True)
        self._process.start()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if there is a process."""
        if self.pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def pause(self) -> None:
        """SIGSTOP, and wait until every thread has stopped. Raises TimeoutError after
        ``PAUSE_LIMIT_S``.
        """
        self.signal(signal.SIGSTOP)
        end_s = time.monotonic() + PAUSE_LIMIT_S
        # only the fork server could use waitpid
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


class _Copy:
    """A direct child, with the part of the interface of ``multiprocessing.Process`` that ``Child``
    uses.
    """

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
        # counted, because the fuzzer may have stopped the clock
        for _ in range(round(limit_s * 1000)):
            if self.exitcode is not None:
                return
            time.sleep(0.001)

    def _reap(self, options: int) -> int | None:
        if self._status is None and (ended := os.waitpid(self.pid, options))[0]:
            self._status = os.waitstatus_to_exitcode(ended[1])
        return self._status


def _is_running(pid: int) -> bool:
    """Whether a process has a thread that has neither stopped nor ended."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in list(Path(f"/proc/{pid}/task").iterdir()):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (thread / "stat").read_bytes().rpartition(b")")[2].split()[0] not in b"TtZX":
                    return True
    return False


def _live(
    log: Path | None, run: Callable[..., None], arguments: tuple[Any, ...], is_copy: bool = False
) -> NoReturn:
    """The main function of a child. It leaves with ``_exit``, since engines have threads that never
    end.
    """
    status = 1
    try:
        if log is not None:
            for stream in (1, 2):  # native libraries print to both
                os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT), stream)
        # Every child is given an end of the pipe that keeps the fork server alive, so that it may
        # fork too.
        if not is_copy:
            os.close(forkserver._forkserver._forkserver_alive_fd)  # type: ignore[attr-defined]
            # or a collection would visit, and so copy, all that the fork server has imported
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
