"""A child process that serves method calls on one object, and can be paused and restarted."""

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
    """A worker's process ended while its parent was waiting for it.

    reason: the message of the exception that ended it, if it was started with ``reports_crash``.
    """

    reason = ""


class CallFailed(RuntimeError):
    """A method has raised an exception in a worker. ``traceback`` is the worker's, as text."""

    traceback = ""


class Place(NamedTuple):
    """Where a worker runs.

    * namespace: the pid of a process whose user and network namespaces it enters; None stays in the
      parent's.
    * environment: all of its environment variables; None copies the parent's at each start.
    * folder: its working directory; None is the parent's.
    * log: the file to which its output is appended; None keeps the fork server's streams.
    """

    namespace: int | None = None
    environment: Mapping[str, str] | None = None
    folder: Path | None = None
    log: Path | None = None


class _Call(NamedTuple):
    """A method call on its way to a worker."""

    method: str
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    wants_result: bool


class _Crash(NamedTuple):
    """The last message of a worker that an exception is ending."""

    reason: str


class Worker(Child):
    """A ``Child`` with a pipe to its parent.

    Results and reports share that pipe, so receive all reports before a ``call``.

    * name: what errors call it.
    * limit_s: the longest wait for a result or a report, or None.
    * step_s: the longest pause between two calls of the served object's ``step``.
    * fork: see ``Child``.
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
        self.name = name
        self.place = place or Place()
        self.limit_s = limit_s
        self.step_s = step_s
        self.pipe: Connection | None = None

    def start(
        self,
        build: Callable[..., Any],
        *arguments: Any,
        explains: bool = False,
        reports_crash: bool = False,
    ) -> None:
        """Start a process that calls ``build(report, *arguments)``, and do not wait for it.

        If ``build`` returns None, the process ends. Otherwise it serves calls on the returned
        object until the pipe is closed. If the object has them, its ``step`` runs between calls and
        its ``close`` at the end. Arguments and results are pickled.

        An exception in ``build`` or ``step`` is printed, and ends the process. Two options change
        that:

        * explains: it becomes the failure of the next call instead.
        * reports_crash: its message also becomes the ``reason`` of ``WorkerEnded``.
        """
        main: Callable[..., None] = _serve
        if explains:
            main = _serve_or_explain
        elif reports_crash:
            main = _serve_or_report_crash
        self.connect(main, self.step_s, build, arguments)

    def connect(self, main: Callable[..., None], *arguments: Any) -> None:
        """Start a process that calls ``main(pipe, *arguments)``, and uses the pipe as it likes."""
        # ``Pipe`` would use ``socket.socketpair``, which the fuzzer replaces.
        own_end, child_end = _socket.socketpair()
        own_end.setblocking(True)
        child_end.setblocking(True)
        self.pipe = Connection(own_end.detach())

        place = self.place
        if self.fork is None:
            place = place._replace(environment=dict(place.environment or os.environ))
        with Connection(child_end.detach()) as child_pipe:
            self.begin(place.log, _run, child_pipe, place, main, arguments)

    def send(self, message: Any) -> None:
        """Send a message. If the process has ended, ``receive`` reports that."""
        assert self.pipe is not None, f"the {self.name} is down"
        with contextlib.suppress(ConnectionError):
            self.pipe.send(message)

    def post(self, method: str, *arguments: Any) -> None:
        """Call a method without waiting for it, unless the process is down.

        An exception in the method ends the process.
        """
        if self.pipe is not None:
            self.pipe.send(_Call(method, arguments, {}, wants_result=False))

    def call(self, method: str, /, *arguments: Any, **named: Any) -> Any:
        """Call a method, and return its result.

        Raises CallFailed if the method raises an exception, and otherwise what ``receive`` does.
        """
        self.send(_Call(method, arguments, named, wants_result=True))
        result = self.receive(method)
        if isinstance(result, Exception):
            raise result
        return result

    def expect(self, method: str, /, *arguments: Any, **named: Any) -> Any:
        """Like ``call``, but raise AssertionError if the method raises, blocks or ends the process.

        In a conformance suite, each of these is a defect of the code under test.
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
        """Return the next report.

        Raises TimeoutError after ``limit_s``, or WorkerEnded. Their messages name ``during``.
        """
        assert self.pipe is not None, f"the {self.name} is down"
        if self.limit_s is not None and not self.pipe.poll(self.limit_s):
            raise TimeoutError(
                f"the {self.name} sent nothing for {self.limit_s:g} s during {during}"
            )
        try:
            report = self.pipe.recv()
        except (EOFError, OSError):
            raise self._ended(during) from None
        if isinstance(report, _Crash):
            raise self._ended(during, report.reason)
        return report

    def _ended(self, during: str, reason: str = "") -> WorkerEnded:
        """Wait for the exit of a process that is ending, and describe it."""
        self.wait(END_LIMIT_S)
        ended = WorkerEnded(f"the {self.name} has ended with status {self.status} during {during}")
        ended.reason = reason
        return ended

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
        path = Path(f"/proc/{holder}/ns/{kind}")
        if path.samefile(f"/proc/self/ns/{kind}"):
            continue
        with path.open("rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                problem = f"cannot enter the {kind} namespace of process {holder}"
                raise OSError(ctypes.get_errno(), problem)


def failure(during: str, error: BaseException) -> CallFailed:
    """Describe an exception for the parent. The exception itself may not be picklable."""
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
            os.environ.clear()  # It is the fork server's, which may have been started long ago.
            os.environ.update(place.environment)
        os.chdir(place.folder or ".")
        main(pipe, *arguments)
    except Exception:
        traceback.print_exc()
        raise


def _serve(
    pipe: Connection, step_s: float, build: Callable[..., Any], arguments: tuple[Any, ...]
) -> None:
    """Build the object, and serve calls on it until the pipe is closed."""
    served = build(pipe.send, *arguments)
    if served is None:
        return
    wait_s = step_s
    while True:
        if hasattr(served, "step") and not pipe.poll(wait_s):
            served.step()
            wait_s = step_s
            continue
        try:
            call = _Call(*pipe.recv())
        except (EOFError, ConnectionError):
            break
        _execute(call, served, pipe)
        wait_s = 0.0  # Step as soon as no further call is queued.
    if hasattr(served, "close"):
        served.close()


def _execute(call: _Call, served: object, pipe: Connection) -> None:
    try:
        result = getattr(served, call.method)(*call.arguments, **call.keywords)
    except Exception as error:
        if not call.wants_result:
            raise
        result = failure(call.method, error)
    if call.wants_result:
        pipe.send(result)


def _serve_or_report_crash(pipe: Connection, *arguments: Any) -> None:
    """Like ``_serve``, but send the parent the message of an exception that ends the process."""
    try:
        _serve(pipe, *arguments)
    except Exception as error:
        with contextlib.suppress(OSError):  # The parent may have closed the pipe.
            pipe.send(_Crash(reason=" ".join(str(error).splitlines())))
        raise


def _serve_or_explain(pipe: Connection, *arguments: Any) -> None:
    """Like ``_serve``, but send the parent an exception that is raised outside a call."""
    try:
        _serve(pipe, *arguments)
    except Exception as error:
        pipe.send(failure("outside a call", error))
        with contextlib.suppress(EOFError, OSError):
            while True:  # An exit with unread calls would reset the connection.
                pipe.recv_bytes()
