"""A child process that serves method calls on one object, and can be paused, killed
and restarted.
"""

from __future__ import annotations

import _socket
import contextlib
import ctypes
import os
import traceback
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from kvpoll.harness.cluster.child import END_LIMIT_S, Child

Report = Callable[[Any], None]
"""Sends a picklable value from a worker to its parent, which reads it with ``Worker.receive``."""


class WorkerEnded(RuntimeError):
    """A worker's process ended while its parent was waiting for it."""


class CallFailed(RuntimeError):
    """A method has raised an exception in a worker. traceback: the worker's, as text."""

    traceback = ""


class Place(NamedTuple):
    """Where a worker runs.

    namespace: the pid of a process whose user and network namespaces it enters; None stays in the
        parent's.
    environment: all of its environment variables; None copies the parent's at each start.
    folder: its working directory; None is the parent's.
    log: the file to which its output is appended; None keeps the fork server's streams.
    """

    namespace: int | None = None
    environment: Mapping[str, str] | None = None
    folder: Path | None = None
    log: Path | None = None


class Worker(Child):
    """A ``Child`` with a pipe. Results and reports share that pipe, so receive all reports before a
    ``call``.

    name: used in errors. limit_s: the longest wait for a result or a report, or None. fork: see
        ``Child``.
    step_s: the longest pause between two calls of the served object's ``step``.
    """

    def __init__(
        self,
        name: str,
        place: Place | None = None,
        limit_s: float | None = 60.0,
        step_s: float = 0.002,
        fork: Callable[[], int] | None = None,
    ) -> None:
        super().__init__(fork)
        self.name, self.place, self.limit_s, self.step_s = name, place or Place(), limit_s, step_s
        self.pipe: Connection | None = None

    def start(self, build: Callable[..., Any], *arguments: Any, explains: bool = False) -> None:
        """Start a process that calls ``build(report, *arguments)``, without waiting for it.
        Everything is pickled.

        If ``build`` returns None, the process ends. Otherwise it serves calls on the returned
        object until the pipe is closed. If the object has them, its ``step`` runs between calls and
        its ``close`` at the end.

        explains: an exception in ``build`` or ``step`` becomes the failure of the next call.
        """
        self.connect(_serve_or_explain if explains else _serve, self.step_s, build, arguments)

    def connect(self, main: Callable[..., None], *arguments: Any) -> None:
        """Start a process that calls ``main(pipe, *arguments)``, for an exchange that is not made
        of calls.
        """
        # the fuzzer replaces the ``socket`` module's, which ``Pipe`` would use
        ends = _socket.socketpair()
        for end in ends:
            end.setblocking(True)
        self.pipe, theirs = (Connection(end.detach()) for end in ends)
        place = (
            self.place
            if self.fork
            else self.place._replace(environment=dict(self.place.environment or os.environ))
        )
        with theirs:
            self.begin(place.log, _run, theirs, place, main, arguments)

    def send(self, message: Any) -> None:
        """Send a message. If the process has ended, ``receive`` reports that."""
        assert self.pipe is not None, f"the {self.name} is down"
        with contextlib.suppress(ConnectionError):
            self.pipe.send(message)

    def post(self, method: str, *arguments: Any) -> None:
        """Call a method without waiting, unless the process is down. An exception in the method
        ends the process.
        """
        if self.pipe is not None:
            self.pipe.send((method, arguments, {}, False))

    def call(self, method: str, /, *arguments: Any, **named: Any) -> Any:
        """Call a method and return its result. Raises CallFailed if the method raises, and what
        ``receive`` does.
        """
        self.send((method, arguments, named, True))
        result = self.receive(method)
        if isinstance(result, Exception):
            raise result
        return result

    def expect(self, method: str, /, *arguments: Any, **named: Any) -> Any:
        """``call`` in a conformance suite: it is an AssertionError if the method raises, blocks or
        ends the process.
        """
        try:
            return self.call(method, *arguments, **named)
        except TimeoutError:
            problem = (
                f"{method} did not return within {self.limit_s:g} s: "
                f"the {self.name} blocks its caller"
            )
        except CallFailed as error:
            problem = f"{self.name} raised {error.traceback.splitlines()[-1]}\n{error.traceback}"
        except WorkerEnded as error:
            problem = str(error)
        raise AssertionError(problem)

    def receive(self, during: str = "its start") -> Any:
        """The next report. Raises TimeoutError after ``limit_s``, or WorkerEnded; both name
        ``during``.
        """
        assert self.pipe is not None, f"the {self.name} is down"
        if self.limit_s is not None and not self.pipe.poll(self.limit_s):
            raise TimeoutError(
                f"the {self.name} sent nothing for {self.limit_s:g} s during {during}"
            )
        try:
            return self.pipe.recv()
        except (EOFError, OSError):
            self.wait(END_LIMIT_S)
            raise WorkerEnded(
                f"the {self.name} has ended with status {self.status} during {during}"
            ) from None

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

    Raises OSError if the kernel refuses, as it does for the user namespace once a process has a
    second thread.
    """
    for kind in ("user", "net"):
        theirs = Path(f"/proc/{holder}/ns/{kind}")
        if not theirs.samefile(f"/proc/self/ns/{kind}"):
            with theirs.open("rb") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(
                        ctypes.get_errno(), f"cannot enter the {kind} namespace of process {holder}"
                    )


def failure(during: str, error: BaseException) -> CallFailed:
    """What the parent gets in the place of an exception, which may not be picklable."""
    failed = CallFailed(f"{during}: {error!r}")
    failed.traceback = "".join(traceback.format_exception(error))
    return failed


def _run(
    pipe: Connection, place: Place, main: Callable[..., None], arguments: tuple[Any, ...]
) -> None:
    """The main function of a worker's process."""
    try:
        if place.namespace is not None:
            enter_namespace(place.namespace)
        if place.environment is not None:
            os.environ.clear()  # it is the fork server's, which may have been started long ago
            os.environ.update(place.environment)
        os.chdir(place.folder or ".")
        main(pipe, *arguments)
    except Exception:
        traceback.print_exc()
        raise


def _serve(
    pipe: Connection, step_s: float, build: Callable[..., Any], arguments: tuple[Any, ...]
) -> None:
    served = build(pipe.send, *arguments)
    while served is not None:
        wait_s = step_s
        while not hasattr(served, "step") or pipe.poll(wait_s):
            try:
                method, given, named, wants_result = pipe.recv()
            except (EOFError, ConnectionError):
                if hasattr(served, "close"):
                    served.close()
                return
            try:
                result = getattr(served, method)(*given, **named)
            except Exception as error:
                if not wants_result:
                    raise
                result = failure(method, error)
            if wants_result:
                pipe.send(result)
            wait_s = 0.0
        served.step()


def _serve_or_explain(pipe: Connection, *arguments: Any) -> None:
    try:
        _serve(pipe, *arguments)
    except Exception as error:
        pipe.send(failure("outside a call", error))
        with contextlib.suppress(EOFError, OSError):
            while True:  # an exit with unread calls would reset the connection
                pipe.recv_bytes()
