"""Stand-ins for ``threading``'s locks, threads and thread-local data, with the same names.

Python builds its conditions, events and queues from these.
"""

from __future__ import annotations

import threading
from _thread import get_ident as _real_ident
from typing import Any, Final, NamedTuple, Self

from kvpoll.fuzzing.virtual.kernel import (
    Signal,
    Task,
    current,
    running,
    switch_point,
    wait,
    yield_to_others,
)

_PLAYER_IDENT: Final = _real_ident()


class Lock:
    """A ``threading.Lock`` on which a virtual thread waits."""

    __slots__ = ("__weakref__", "_is_locked", "_released")
    _is_locked: bool
    _released: Signal

    def __init__(self) -> None:
        self._at_fork_reinit()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked:
            if not blocking:
                return False
            timeout_s = None if timeout < 0 else timeout
            if not wait(lambda: not self._is_locked, (self._released,), timeout_s):
                return False
        self._is_locked = True
        return True

    def release(self, *_: object) -> None:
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
        self._is_locked = False
        self._released = Signal()


class _LocalState(NamedTuple):
    """The attributes of a ``Local`` by thread, and the arguments of its constructor."""

    attributes: dict[int, dict[str, object]]
    args: tuple[object, ...]
    kwargs: dict[str, object]


class Local:
    """A ``threading.local``. A subclass's ``__init__`` runs again in each thread."""

    __slots__ = ("__dict__", "__weakref__", "_local_state")

    def __new__(cls, *args: object, **kwargs: object) -> Self:
        self = object.__new__(cls)
        object.__setattr__(self, "_local_state", _LocalState({get_ident(): {}}, args, kwargs))
        return self

    def __getattribute__(self, name: str) -> Any:
        _load_this_thread(self)
        return object.__getattribute__(self, name)

    def __setattr__(self, name: str, value: object) -> None:
        _load_this_thread(self)
        object.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> None:
        _load_this_thread(self)
        object.__delattr__(self, name)


def _load_this_thread(local: Local) -> None:
    """Make the calling thread's attributes the object's ``__dict__``."""
    state: _LocalState = object.__getattribute__(local, "_local_state")
    ident = get_ident()
    is_first_use = ident not in state.attributes
    object.__setattr__(local, "__dict__", state.attributes.setdefault(ident, {}))
    if is_first_use:
        type(local).__init__(local, *state.args, **state.kwargs)


def get_ident() -> int:
    """Return the id of the calling virtual thread, or the native one's for the player."""
    return _PLAYER_IDENT if running.task is None else running.task.ident


def main_thread() -> threading.Thread:
    """Return the main thread of the calling virtual process, or the real one for the player."""
    if running.task is None:
        real: threading.Thread = vars(threading)["_main_thread"]
        return real
    return current().main.thread


# -- methods of ``Thread``


def start(thread: threading.Thread) -> None:
    """Start a thread. As in CPython, it begins to run before this returns."""
    if _task_of(thread) is not None:
        raise RuntimeError("threads can only be started once")
    Task(current(), thread)
    if running.task is not None:
        yield_to_others(running.task)


def join(thread: threading.Thread, timeout: float | None = None) -> None:
    """Wait until a thread has ended, or the time is over."""
    task = _task_of(thread)
    if task is None or task is running.task:
        raise RuntimeError("cannot join the current thread, or one that has not started")
    wait(lambda: task.is_done, (task.ended,), timeout)


def is_alive(thread: threading.Thread) -> bool:
    """Return whether a thread has started and not ended."""
    task = _task_of(thread)
    return task is not None and not task.is_done


def _task_of(thread: threading.Thread) -> Task | None:
    return vars(thread).get("_virtual_task")
