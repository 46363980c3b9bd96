"""A forked process that answers requests over a pipe."""

from __future__ import annotations

import contextlib
import os
import signal
import traceback
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection, Pipe
from typing import Any, NoReturn

from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing.system.processes import die_with_parent


class Child:
    """Runs ``serve`` in a forked process. That gets the requests as an iterable, and yields the answers."""

    def __init__(self, serve: Callable[[Iterable[Any]], Iterable[Any]], fork: Callable[[], int] = os.fork) -> None:
        (requests, self._requests), (self.answers, answers) = Pipe(duplex=False), Pipe(duplex=False)
        self.pid = fork()
        if not self.pid:
            _serve(serve, requests, answers)
        requests.close()
        answers.close()

    def send(self, request: Any) -> None:
        """Send a request, which is not None."""
        with contextlib.suppress(BrokenPipeError):  # ``receive`` reports why it has ended
            self._requests.send(request)

    def receive(self) -> Any:
        """Wait for the next answer. Raises the child's BadInput, RuntimeError for its other exceptions, StopIteration
        if it has no more answers, and EOFError if it has died.
        """
        error, value = self.answers.recv()
        if error is not None:
            raise error(value)
        return value

    def close(self) -> int:
        """Kill it, and return its exit code."""
        os.kill(self.pid, signal.SIGKILL)
        self._requests.close()
        self.answers.close()
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


def _serve(serve: Callable[[Iterable[Any]], Iterable[Any]], requests: Connection, answers: Connection) -> NoReturn:
    try:
        die_with_parent()
        for answer in serve(iter(requests.recv, None)):
            answers.send((None, answer))
        answers.send((StopIteration, None))
    except BadInput as error:
        answers.send((BadInput, str(error)))
    except BaseException:
        answers.send((RuntimeError, traceback.format_exc()))
    finally:
        os._exit(0)
