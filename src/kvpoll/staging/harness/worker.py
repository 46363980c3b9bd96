"""A child process that serves method calls on one object, and can be paused, killed and restarted."""

from __future__ import annotations

import contextlib
import ctypes
import os
import traceback
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, NamedTuple

from kvpoll.staging.cluster.child import END_LIMIT_S, Child

Report = Callable[[Any], None]
"""Sends a picklable value from a worker to its parent, which reads it with ``Worker.receive``."""


class WorkerEnded(RuntimeError):
    """A worker's process ended while its parent was waiting for it."""


class Place(NamedTuple):
    """Where a worker runs.

    namespace: the pid of a process whose user and network namespaces it enters; None stays in the parent's.
    environment: all of its environment variables; None copies the parent's at each start.
    folder: its working directory; None is the parent's.
    log: the file to which its output is appended; None keeps the fork server's streams.
    """

    namespace: int | None = None
    environment: Mapping[str, str] | None = None
    folder: Path | None = None
    log: Path | None = None


class Worker(Child):
    """A ``Child`` with a pipe. Results and reports share that pipe, so receive all reports before a ``call``.

    name: used in errors. limit_s: the longest wait for a result or a report.
    step_s: the longest pause between two calls of the served object's ``step``.
    """

    def __init__(self, name: str, place: Place | None = None, limit_s: float = 60.0, step_s: float = 0.002) -> None:
        super().__init__()
        self.name, self.place, self.limit_s, self.step_s = name, place or Place(), limit_s, step_s
        self.pipe: Connection | None = None

    def start(self, build: Callable[..., Any], *arguments: Any) -> None:
        """Start a process that calls ``build(report, *arguments)``, without waiting for it. Everything is pickled.

        If ``build`` returns None, the process ends. Otherwise it serves calls on the returned object until the pipe is
        closed. If the object has them, its ``step`` runs between calls and its ``close`` at the end.
        """
        self.pipe, theirs = Pipe()
        place = self.place._replace(environment=dict(self.place.environment or os.environ))
        with theirs:
            self.begin(place.log, _run, theirs, place, self.step_s, build, arguments)

    def post(self, method: str, *arguments: Any) -> None:
        """Call a method without waiting, unless the process is down. An exception in the method ends the process."""
        if self.pipe is not None:
            self.pipe.send((method, arguments, False))

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method and return its result. Raises RuntimeError if the method raises, and what ``receive`` does."""
        assert self.pipe is not None, f"the {self.name} is down"
        with contextlib.suppress(ConnectionError):  # receive reports how it has ended
            self.pipe.send((method, arguments, True))
        result = self.receive(method)
        if isinstance(result, Exception):
            raise result
        return result

    def receive(self, during: str = "its start") -> Any:
        """The next report. Raises TimeoutError after ``limit_s``, or WorkerEnded; both name ``during``."""
        assert self.pipe is not None, f"the {self.name} is down"
        if not self.pipe.poll(self.limit_s):
            raise TimeoutError(f"the {self.name} sent nothing for {self.limit_s:g} s during {during}")
        try:
            return self.pipe.recv()
        except (EOFError, OSError):
            self.wait(END_LIMIT_S)
            raise WorkerEnded(f"the {self.name} has ended with status {self.status} during {during}") from None

    def disconnect(self) -> None:
        """Close the pipe. A process that serves calls then closes its object and ends."""
        if self.pipe is not None:
            self.pipe.close()
            self.pipe = None

    def kill(self) -> bool:
        was_up = super().kill()
        self.disconnect()
        return was_up


def enter_namespace(holder: int) -> None:
    """Move this process into the user and network namespaces of the process ``holder``.

    Raises OSError if the kernel refuses, as it does for the user namespace once a process has a second thread.
    """
    for kind in ("user", "net"):
        theirs = Path(f"/proc/{holder}/ns/{kind}")
        if not theirs.samefile(f"/proc/self/ns/{kind}"):
            with theirs.open("rb") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"cannot enter the {kind} namespace of process {holder}")


def _run(pipe: Connection, place: Place, step_s: float, build: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    """The main function of a worker's process."""
    try:
        if place.namespace is not None:
            enter_namespace(place.namespace)
        os.environ.clear()  # it is the fork server's, which may have been started long ago
        os.environ.update(place.environment or {})
        os.chdir(place.folder or ".")
        served = build(pipe.send, *arguments)
        if served is not None:
            _serve(pipe, served, step_s)
    except Exception:
        traceback.print_exc()
        raise


def _serve(pipe: Connection, served: Any, step_s: float) -> None:
    while True:
        wait_s = step_s
        while pipe.poll(wait_s):
            try:
                method, arguments, wants_result = pipe.recv()
            except (EOFError, ConnectionError):
                if hasattr(served, "close"):
                    served.close()
                return
            if wants_result:
                pipe.send(_result_of(served, method, arguments))
            else:
                getattr(served, method)(*arguments)
            wait_s = 0.0
        if hasattr(served, "step"):
            served.step()


def _result_of(served: Any, method: str, arguments: tuple[Any, ...]) -> Any:
    try:
        return getattr(served, method)(*arguments)
    except Exception as error:  # which may not be picklable
        return RuntimeError(f"{method}: {error!r}")
