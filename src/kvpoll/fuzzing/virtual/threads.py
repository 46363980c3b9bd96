"""Locks, threads and thread-local data for virtual processes. Python builds conditions and queues
from these.
"""

from __future__ import annotations

import threading
from _thread import get_ident as _real_ident
from typing import Any, Final, Self

from kvpoll.fuzzing.virtual.kernel import Signal, Task, current, running, switch_point, wait

_PLAYER: Final = _real_ident()


class Lock:
    """``threading.Lock``."""

    __slots__ = ("__weakref__", "_is_locked", "_released")
    _is_locked: bool
    _released: Signal

    def __init__(self) -> None:
        self._at_fork_reinit()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked and not (
            blocking
            and wait(
                lambda: not self._is_locked, (self._released,), None if timeout < 0 else timeout
            )
        ):
            return False
        self._is_locked = True
        return True

    def release(self, *_: Any) -> None:
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        self._is_locked = False
        if self._released:
            self._released.notify()

    def __enter__(self) -> bool:
        switch_point()
        return self.acquire()

    __exit__ = release

    def locked(self) -> bool:
        return self._is_locked

    def _at_fork_reinit(self) -> None:
        self._is_locked, self._released = False, Signal()


class Local:
    """``threading.local``. A subclass's ``__init__`` runs again in each thread."""

    __slots__ = ("__dict__", "__weakref__", "_local_state")

    def __new__(cls, *arguments: Any, **more: Any) -> Self:
        self = object.__new__(cls)
        object.__setattr__(self, "_local_state", ({get_ident(): {}}, arguments, more))
        return self

    def __getattribute__(self, name: str) -> Any:
        return object.__getattribute__(_of_this_thread(self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(_of_this_thread(self), name, value)

    def __delattr__(self, name: str) -> None:
        object.__delattr__(_of_this_thread(self), name)


def _of_this_thread(local: Local) -> Local:
    values, arguments, more = object.__getattribute__(local, "_local_state")
    is_new = (ident := get_ident()) not in values
    object.__setattr__(local, "__dict__", values.setdefault(ident, {}))
    if is_new:
        type(local).__init__(local, *arguments, **more)
    return local


def get_ident() -> int:
    """``threading.get_ident``."""
    return _PLAYER if running.task is None else running.task.ident


def main_thread() -> Any:
    """``threading.main_thread``."""
    return vars(threading)["_main_thread"] if running.task is None else current().main.thread


def start(thread: threading.Thread) -> None:
    """``Thread.start``. As in CPython, the new thread begins to run before this returns."""
    if "_virtual_task" in vars(thread):
        raise RuntimeError("threads can only be started once")
    Task(current(), thread)
    if running.task is not None:
        running.task.wake()
        running.kernel.player.switch()


def join(thread: threading.Thread, timeout: float | None = None) -> None:
    """``Thread.join``."""
    task = vars(thread).get("_virtual_task")
    if task is None or task is running.task:
        raise RuntimeError("cannot join the current thread, or one that has not started")
    wait(lambda: task.is_done, (task.ended,), timeout)


def is_alive(thread: threading.Thread) -> bool:
    """``Thread.is_alive``."""
    task = vars(thread).get("_virtual_task")
    return task is not None and not task.is_done
