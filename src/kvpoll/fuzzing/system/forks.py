"""A forked worker that turns a stream of requests into a stream of answers."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection
from typing import Any, NamedTuple, cast

from kvpoll.fuzzing.refusal import Refusal
from kvpoll.harness.workers.worker import Worker, WorkerEnded
from kvpoll.spec.source import BadInput

Serve = Callable[[Iterable[Any]], Iterable[Any]]
"""Iterates over the requests, and yields the answers. Both are pickled."""


class _Answer(NamedTuple):
    """One value that ``serve`` has yielded."""

    value: object


class _End(NamedTuple):
    """The last message of a child: the exception that its parent is to raise.

    Only a ``Refusal`` is sent as it is, because other exceptions may not be picklable.
    """

    error: Exception


class Child(Worker):
    """A forked process that runs ``serve`` on the requests of ``send``, until one is None.

    answers: the pipe, which is readable when ``receive`` would not block.
    """

    def __init__(self, serve: Serve, fork: Callable[[], int] = os.fork) -> None:
        super().__init__("fuzzer's process", limit_s=None, fork=fork)
        self.connect(_stream, serve)
        self.answers = cast(Connection, self.pipe)

    def receive(self, during: str = "a case") -> Any:
        """Wait for the next answer.

        Raises the child's BadInput, RuntimeError for its other exceptions, StopIteration if it has
        no more answers, and WorkerEnded if it or a child of its own has died.
        """
        reply: _Answer | _End = super().receive(during)
        if isinstance(reply, _End):
            raise reply.error
        return reply.value

    def close(self) -> int:
        """Kill it. Return its exit status if it had ended by itself, or else 0."""
        status = self.status
        self.kill()
        return status or 0


def _stream(pipe: Connection, serve: Serve) -> None:
    """The main function of the child: send each answer, and then why there are no more."""
    requests = iter(pipe.recv, None)
    try:
        for answer in serve(requests):
            pipe.send(_Answer(answer))
        pipe.send(_End(StopIteration()))
    except WorkerEnded as error:
        pipe.send(_End(WorkerEnded(str(error))))
    except Refusal as error:
        pipe.send(_End(error))
    except BadInput as error:
        pipe.send(_End(BadInput(str(error))))
    except BaseException:
        pipe.send(_End(RuntimeError(traceback.format_exc())))
