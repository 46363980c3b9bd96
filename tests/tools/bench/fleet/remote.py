"""Objects in forked processes, whose methods are called by name."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, Self

from kvpoll.fuzzing.system.forks import Child

LIMIT_S: Final = 90.0


class Remote:
    """The object ``build(*arguments)`` in a forked process, which is killed after ``with``."""

    def __init__(self, build: Callable[..., object], *arguments: object) -> None:
        def serve(calls: Iterable[tuple[str, tuple]]) -> Iterator[object]:
            served = build(*arguments)
            gc.freeze()  # The engines do this after their start.
            for method, method_arguments in calls:
                yield getattr(served, method)(*method_arguments)

        self.child = Child(serve)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.child.close()

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method, and return its result."""
        return call_together([self], method, *arguments)[0]


def call_together(remotes: Sequence[Remote], method: str, *arguments: object) -> list[Any]:
    """Call a method in all of these processes at once, and return their results."""
    for remote in remotes:
        remote.child.send((method, arguments))
    return [remote.child.receive() for remote in remotes]


def until(condition: Callable[[], object], pause_s: float = 0.05) -> None:
    """Wait for a condition. The pause is long, since a check can visit thousands of requests."""
    deadline_s = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline_s, "the measured event did not happen"
        time.sleep(pause_s)
