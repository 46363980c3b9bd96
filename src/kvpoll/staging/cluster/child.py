"""The processes of a cluster: forked from one that has imported everything, so that each is up in milliseconds.

A crashed rank is back as fast as a scenario says, not after the second that imports take. The forking is done by
multiprocessing's fork server. Nobody outlives it: it ends with the process that asked for it, however that ends, and
then the kernel kills its children, even one that stands still.
"""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing import forkserver
from pathlib import Path
from typing import Any, Final

PRELOAD: Final = [
    "kvpoll.staging.cluster.process",
    *(f"kvpoll.runtime.{name}" for name in ("endpoint", "transports.shm", "transports.tcp")),
]
"""What the usual processes need; a child imports anything else itself."""

PR_SET_PDEATHSIG: Final = 1
END_LIMIT_S: Final = 10.0


class Child:
    """One process over all its lives. epoch: of the present or last life, -1 before the first. pid: None while down."""

    def __init__(self) -> None:
        self.epoch = -1
        self._process: Any = None

    @property
    def pid(self) -> int | None:
        """Of the life that was begun last, until it was ended by ``kill``."""
        return None if self._process is None else self._process.pid

    @property
    def status(self) -> int | None:
        """Exit status, or minus the signal, of a life that has ended by itself; None while it lives, or is down."""
        return None if self._process is None else self._process.exitcode

    def begin(self, log: Path, run: Callable[..., None], *arguments: Any) -> None:
        """A new life: ``run(*arguments)`` in a process that prints to ``log``. Everything is pickled."""
        self.epoch += 1
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOAD)
        self._process = context.Process(target=_live, args=(str(log), run, arguments), daemon=True)
        self._process.start()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if there is a process."""
        if self.pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> bool:
        """SIGKILL, and wait until the operating system says that it is gone. False: it was down."""
        if self._process is None:
            return False
        self._process.kill()
        self.wait(END_LIMIT_S)
        self._process = None
        return True

    def wait(self, limit_s: float) -> None:
        """Wait until it has ended by itself."""
        if self._process is not None:
            self._process.join(limit_s)


def _live(log: str, run: Callable[..., None], arguments: tuple[Any, ...]) -> None:
    """The life of a child. It leaves with ``_exit``, since engines have threads that never end."""
    status = 1
    try:
        for stream in (1, 2):  # engines print where they like
            os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT), stream)
        # Every child is given an end of the pipe that keeps the fork server alive, so that it may fork too.
        os.close(forkserver._forkserver._forkserver_alive_fd)  # type: ignore[attr-defined]
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        run(*arguments)
        status = 0
    except Exception as error:
        print(f"kvpoll: {type(error).__name__}: {error}", file=sys.stderr, flush=True)
        if os.environ.get("KVPOLL_DEBUG"):
            traceback.print_exc()
    finally:
        os._exit(status)
