"""A forked worker that turns a stream of requests into a stream of answers."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection
from typing import Any, cast

from kvpoll.harness.workers.worker import Worker, WorkerEnded
from kvpoll.spec.source import BadInput

Serve = Callable[[Iterable[Any]], Iterable[Any]]


class Child(Worker):
    """Runs ``serve``, which iterates over the requests of ``send`` and yields the answers."""

    def __init__(self, serve: Serve, fork: Callable[[], int] = os.fork) -> None:
        super().__init__("fuzzer's process", limit_s=None, fork=fork)
        self.connect(_stream, serve)
        self.answers = cast(Connection, self.pipe)

    def receive(self, during: str = "a case") -> Any:
        """Wait for the next answer.

        Raises the child's BadInput, RuntimeError for its other exceptions, StopIteration if it has
        no more answers, and WorkerEnded if it or a child of its own has died.
        """
        error_class, value = super().receive(during)
        if error_class is not None:
            raise error_class(value)
        return value

    def close(self) -> int:
        """Kill it. Return its exit status if it had ended by itself, or else 0."""
        status = self.status
        self.kill()
        return status or 0


def _stream(pipe: Connection, serve: Serve) -> None:
    """Send (None, answer) for each answer, and at the end (class of exception, its argument)."""
    try:
        for answer in serve(iter(pipe.recv, None)):
            pipe.send((None, answer))
        pipe.send((StopIteration, None))
    except WorkerEnded as error:
        pipe.send((WorkerEnded, str(error)))
    except BadInput as error:
        pipe.send((BadInput, str(error)))
    except BaseException:
        pipe.send((RuntimeError, traceback.format_exc()))
