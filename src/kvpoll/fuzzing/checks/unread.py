"""Finds the exceptions that end a future or an asyncio task whose result nobody reads.

``concurrent.futures`` never reports those, and asyncio only when the task is garbage collected.
"""

from __future__ import annotations

import asyncio
import functools
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, ClassVar, Final

from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.checks.calls import Calls, Moment
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.fuzzing.virtual.kernel import Process, current, running
from kvpoll.spec import trace

PATIENCE_S: Final = 3.0
"""If a case is cut short, a younger exception might still have been read."""


class Unread:
    """The futures of one cluster that have failed. present: that of the running case."""

    present: ClassVar[Unread]

    def __init__(self, cluster: Cluster, calls: Calls) -> None:
        self._cluster, self._calls, Unread.present = cluster, calls, self
        self.failed: dict[Any, tuple[Moment, Process]] = {}
        _install()

    def ended(self, future: Any) -> None:
        """Note a future of either kind that is done. Its public methods would mark the exception as
        read.
        """
        error = future._exception
        frames = (
            traceback.walk_tb(error.__traceback__)
            if running.task and isinstance(error, Exception)
            else ()
        )
        if any(sources.is_tested(frame.f_code.co_filename) for frame, _ in frames):
            self.failed[future] = self._calls.now(), current()

    def report(self) -> None:
        """Record each exception that is still unread, at the time when it was raised (S10)."""
        cluster = self._cluster
        for future, (at, process) in self.failed.items():
            is_early = cluster.is_broken and cluster.processes.clock.now < at.t + PATIENCE_S
            could_read = not (
                is_early or process.is_dead or process.is_paused or process.is_starved
            )
            if could_read and getattr(future, "_log_traceback", True):
                cluster.evidence.raised.append(raised := sources.describe_error(future._exception))
                self._calls.insert(
                    at, trace.LoopStopped(at.t, at.node, "unawaited task's", str(raised))
                )


@functools.cache
def _install() -> None:
    def completing(original: Callable[..., None], future: Future[Any]) -> None:
        Unread.present.ended(future)
        original(future)

    def reading(
        original: Callable[..., Any], future: Future[Any], *arguments: Any, **more: Any
    ) -> Any:
        try:
            return original(future, *arguments, **more)
        finally:
            Unread.present.failed.pop(future, None)

    def creating(original: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        future = original(*arguments, **more)
        future.add_done_callback(Unread.present.ended)
        return future

    around(Future, "_invoke_callbacks", completing)
    for name in ("result", "exception"):
        around(Future, name, reading)
    for name in ("create_task", "run_in_executor"):
        around(asyncio.BaseEventLoop, name, creating)
