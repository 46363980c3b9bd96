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
from kvpoll.fuzzing.checks.calls import Calls, Position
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
        self._cluster = cluster
        self._calls = calls
        self.failed: dict[Any, tuple[Position, Process]] = {}
        Unread.present = self
        _install()

    def ended(self, future: Any) -> None:
        """Note a future of either kind that is done."""
        # The public methods would mark the exception as read.
        error = future._exception
        if not (running.task and isinstance(error, Exception)):
            return
        files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
        if any(map(sources.is_tested, files)):
            self.failed[future] = self._calls.now(), current()

    def report(self) -> None:
        """Record each exception that is still unread, at the time when it was raised (S10)."""
        for future, (at, process) in self.failed.items():
            # asyncio clears this flag on a read. Other futures leave ``failed`` when they are read.
            is_unread = getattr(future, "_log_traceback", True)
            if is_unread and self._could_have_read(process, at):
                raised = sources.describe_error(future._exception)
                self._cluster.evidence.raised.append(raised)
                stopped = trace.LoopStopped(at.t, at.node, "unawaited task's", str(raised))
                self._calls.insert(at, stopped)

    def _could_have_read(self, process: Process, raised_at: Position) -> bool:
        is_recent = self._cluster.processes.clock.now < raised_at.t + PATIENCE_S
        if self._cluster.is_broken and is_recent:
            return False
        return not (process.is_dead or process.is_paused or process.is_starved)


@functools.cache
def _install() -> None:
    """Hook the futures of both kinds, once in a process."""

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
