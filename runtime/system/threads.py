"""The one way to start a thread in the runtime, and the record of unexpected exceptions (defects).

No exception ends a thread silently. It is logged and counted, and then one of three things happens:

- Inside ``repeat``, the thread fails the requests that were affected and carries on.
- A ``Thread`` with ``recover`` serves one job, such as a connection. ``recover`` fails that job,
  and the thread ends.
- Any other ``Thread`` is reported as broken, which turns its endpoint's health to not ok.

A thread reports to the same ``Defects`` as the thread that created it. So a transport needs no
extra argument, and its threads still appear in the health of its endpoint.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from kvpoll.runtime.system import graph_capture
from kvpoll.runtime.system.logs import is_due

KINDS_MAX: Final = 100
"""Different defects that are counted by name; further ones are counted together."""

PAUSE_S: Final = 0.05
"""The pause after a step of ``repeat`` has raised, so that a lasting fault is no busy loop."""

FAILURES_MAX: Final = 20
"""A thread is reported as broken while at least this many steps in a row have raised."""

_log = logging.getLogger("kvpoll.runtime")
_local = threading.local()


class Defects:
    """The unexpected exceptions of one endpoint or server. Safe to use from any thread.

    counts: by the exception's type and text. broken: threads that have died, or fail at every step.
    """

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.counts: Counter[str] = Counter()
        self.broken: set[threading.Thread] = set()
        self._logged: dict[str, float] = {}
        self._lock = threading.RLock()

    def note(self, error: BaseException, where: str | None = None) -> str:
        """Count an exception, and log it with its traceback at a limited rate. Returns its type and
        text.

        where: what has raised it, for the log; by default the calling thread.
        """
        try:
            kind = text = f"{type(error).__name__}: {error}"
        except Exception:  # its __str__ is faulty too
            kind = text = type(error).__name__
        with self._lock:
            if kind not in self.counts and len(self.counts) >= KINDS_MAX:
                kind = "others"
            count = self.counts[kind] = self.counts[kind] + 1
        if is_due(self._logged, kind):
            where = where or f"thread {threading.current_thread().name!r}"
            _log.error("%s: %s (%d times, in %s)", self.owner, kind, count, where, exc_info=error)
        return text

    def broken_names(self) -> list[str]:
        """The names of the broken threads."""
        return sorted(thread.name for thread in list(self.broken))

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Make this the record of the calling thread, and of the threads that it
        creates meanwhile.
        """
        former, _local.defects = current(), self
        try:
            yield
        finally:
            _local.defects = former


_UNOWNED: Final = Defects("kvpoll")


def current() -> Defects:
    """The record of the calling thread. Outside any endpoint or server it is one that only the log
    shows.
    """
    return getattr(_local, "defects", _UNOWNED)


def note(error: BaseException, where: str | None = None) -> str:
    """``Defects.note`` on the record of the calling thread."""
    return current().note(error, where)


def contain(function: Callable[..., Any], *arguments: Any) -> None:
    """Call a function, and record what it raises instead of passing it on."""
    try:
        function(*arguments)
    except BaseException as error:
        note(error)


def no_recovery(reason: str) -> None:
    """A ``recover`` for work that leaves nothing to clean up."""


def repeat(
    step: Callable[[], object],
    goes_on: Callable[[], object],
    recover: Callable[[str], None] = no_recovery,
) -> None:
    """Call ``step`` while ``goes_on()``. After an exception, call ``recover`` with its text, pause,
    and continue.
    """
    defects, thread, failures = current(), threading.current_thread(), 0
    while goes_on():
        try:
            step()
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and thread is threading.main_thread():
                raise
            failures += 1
            recover(defects.note(error))
            if failures == FAILURES_MAX:
                defects.broken.add(thread)
                _log.error("%s: thread %r fails at every step", defects.owner, thread.name)
            time.sleep(PAUSE_S)
        else:
            if failures:
                failures = 0
                defects.broken.discard(thread)
    defects.broken.discard(thread)


@contextmanager
def starting_with(prepare: Callable[[], None] | None) -> Iterator[None]:
    """Each ``Thread`` that the calling thread creates meanwhile, and each that those create, calls
    this first.
    """
    former = getattr(_local, "prepare", None)
    _local.prepare = prepare or former
    try:
        yield
    finally:
        _local.prepare = former


class Thread(threading.Thread):
    """A thread whose exceptions are recorded.

    recover: called in the thread, with the text of the exception, to fail what the thread was
    doing. Without it, or if it raises, the thread is reported as broken for good. defects: by
    default the record of the creating thread.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[], object],
        recover: Callable[[str], None] | None = None,
        *,
        defects: Defects | None = None,
        daemon: bool = True,
    ) -> None:
        super().__init__(name=name, target=work, daemon=daemon)
        self._recover, self._defects = recover, defects or current()
        self._prepare: Callable[[], None] | None = getattr(_local, "prepare", None)
        self._kept: list[object] | None = []

    def keep(self, memory: object) -> None:
        """Keep an object alive until this thread has ended. Any thread may call it."""
        kept = self._kept
        if kept is not None:
            kept.append(memory)

    def run(self) -> None:
        """Do the work, and record any exception."""
        # like the target, it must not keep its object alive
        recover, self._recover = self._recover, None
        with self._defects.collecting(), starting_with(self._prepare):
            try:
                if self._prepare is not None:
                    self._prepare()
                # Even with a pool on the host, an engine's events and callbacks call CUDA in our
                # threads.
                graph_capture.relax_this_thread()
                super().run()
            except BaseException as error:
                if not _has_recovered(recover, note(error)):
                    self._defects.broken.add(self)
                    _log.error("%s: thread %r has died", self._defects.owner, self.name)
            finally:
                self._kept = None


def _has_recovered(recover: Callable[[str], None] | None, reason: str) -> bool:
    if recover is None:
        return False
    try:
        recover(reason)
    except BaseException as error:
        note(error)
        return False
    return True
