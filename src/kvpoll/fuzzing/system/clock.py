"""Time for the processes of a case: the real clock, or a virtual one that only the player moves.

With the virtual clock, a forked process reads the time from shared memory. Each of its timed waits
becomes an alarm: ``time.sleep``, the waits of ``threading`` and ``queue.Queue``, asyncio, ZeroMQ's
poller and socket timeouts. Timers of native code, and ``Lock.acquire``, stay on the real clock.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import select
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import zmq

from kvpoll.fuzzing.system.rebinding import rebind

SLOTS: Final = 512

_REAL: Final[dict[str, Any]] = {
    name: getattr(time, name)
    for name in ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "sleep")
}
_alarms: Alarms | None = None
"""Set only in the forked processes of a virtual clock. Elsewhere the replaced functions call the
real ones.
"""


class Clock:
    """The real clock. now: seconds since the case began."""

    is_virtual = False

    def __init__(self) -> None:
        self._began = time.monotonic()

    @property
    def now(self) -> float:
        """Seconds since the case began."""
        return round(time.monotonic() - self._began, 6)

    def advance(self, by_s: float) -> None:
        """Let time pass."""
        time.sleep(by_s)

    def due(self, slot: int) -> float:
        """When the process with this number wants to be woken."""
        return math.inf

    def reset(self, slot: int) -> None:
        """Forget the alarms of an earlier process with this number."""

    def adopt(self, slot: int) -> Callable[[], None]:
        """Put the calling process on this clock. Returns what it must call when it is woken."""
        return lambda: None


class VirtualClock(Clock):
    """A clock that changes only when it is advanced. ``install`` must have been called."""

    is_virtual = True

    def __init__(self) -> None:
        self._shared = memoryview(mmap.mmap(-1, 8 * (1 + SLOTS))).cast("d")
        self._origins = {"time": math.ceil(time.time()), "monotonic": math.ceil(time.monotonic())}

    @property
    def now(self) -> float:
        return self._shared[0]

    def advance(self, by_s: float) -> None:
        self._shared[0] = round(self.now + by_s, 6)

    def due(self, slot: int) -> float:
        return self._shared[1 + slot] or math.inf

    def reset(self, slot: int) -> None:
        self._shared[1 + slot] = 0.0

    def adopt(self, slot: int) -> Callable[[], None]:
        global _alarms
        _alarms = Alarms(self._shared, 1 + slot, self._origins)
        return _alarms.ring


class Alarms:
    """The timed waits of one process. The earliest deadline is published in shared memory."""

    def __init__(self, shared: Any, slot: int, origins: dict[str, int]) -> None:
        self._shared, self._slot, self._origins = shared, slot, origins
        self._lock = threading.RLock()
        self._waiting: dict[Callable[[], Any], float] = {}

    def read(self, clock: str) -> float:
        """The value of ``time.time`` or ``time.monotonic``."""
        return float(self._origins[clock] + self._shared[0])

    @contextlib.contextmanager
    def after(self, delay_s: float, wake: Callable[[], Any]) -> Iterator[None]:
        """Call ``wake`` if the block lasts for ``delay_s``."""
        with self._lock:
            self._waiting[wake] = self._shared[0] + max(delay_s, 1e-6)
            self._publish()
        try:
            yield
        finally:
            with self._lock:
                self._waiting.pop(wake, None)
                self._publish()

    @contextlib.contextmanager
    def readable_after(self, delay_s: float) -> Iterator[int]:
        """A file descriptor that becomes readable after ``delay_s``."""
        bell = os.eventfd(0)
        try:
            with self.after(delay_s, lambda: os.eventfd_write(bell, 1)):
                yield bell
        finally:
            os.close(bell)

    def ring(self) -> None:
        """End the waits whose time has come."""
        with self._lock:
            for wake in [wake for wake, due in self._waiting.items() if due <= self._shared[0]]:
                del self._waiting[wake]
                wake()
            self._publish()

    def _publish(self) -> None:
        self._shared[self._slot] = min(self._waiting.values(), default=0.0)


def install() -> None:
    """Replace Python's clocks and timed waits in this process, also where a module has imported
    them by name.
    """
    if time.sleep is _sleep:
        return
    replacements = {name: _reader(name) for name in _REAL} | {"sleep": _sleep}
    rebind([(real, replacements[name]) for name, real in _REAL.items()], spared=[_REAL])
    for owner, name, replacement in (
        (threading.Condition, "wait", _wait),
        (selectors.EpollSelector, "select", _select),
        (zmq.Poller, "poll", _poll),
        (socket.socket, "recv", _receive),
        (socket.socket, "recv_into", _receive),
    ):
        setattr(owner, name, replacement(getattr(owner, name)))


def _reader(name: str) -> Callable[[], Any]:
    """A ``staticmethod``, because a class may store it: like a built-in function, it must not
    become a method.
    """
    clock = "time" if name.startswith("time") else "monotonic"
    if name.endswith("_ns"):
        return staticmethod(
            lambda: _REAL[name]() if _alarms is None else int(_alarms.read(clock) * 1e9)
        )
    return staticmethod(lambda: _REAL[name]() if _alarms is None else _alarms.read(clock))


def _sleep(delay_s: float) -> None:
    if _alarms is None or delay_s <= 0:
        _REAL["sleep"](delay_s)
        return
    with _alarms.readable_after(delay_s) as bell:
        os.eventfd_read(bell)


def _wait(real: Any) -> Any:
    def wait(condition: Any, timeout: float | None = None) -> Any:
        if _alarms is None or timeout is None or timeout <= 0:
            return real(condition, timeout)
        waiter = threading.Lock()

        def expire() -> None:
            with contextlib.suppress(RuntimeError):  # it was notified at the same moment
                waiter.release()

        waiter.acquire()
        condition._waiters.append(waiter)
        saved = condition._release_save()
        try:
            with _alarms.after(timeout, expire):
                waiter.acquire()
        finally:
            condition._acquire_restore(saved)
        if waiter in condition._waiters:
            condition._waiters.remove(waiter)
            return False
        return True

    return wait


def _until_readable(alarms: Alarms, file: int, timeout_s: float) -> bool:
    with alarms.readable_after(timeout_s) as bell:
        poller = select.poll()
        poller.register(file, select.POLLIN)
        poller.register(bell, select.POLLIN)
        return file in dict(poller.poll())


def _select(real: Any) -> Any:
    def select_(selector: Any, timeout: float | None = None) -> Any:
        if _alarms is None or timeout is None or timeout <= 0:
            return real(selector, timeout)
        _until_readable(_alarms, selector.fileno(), timeout)
        return real(selector, 0)

    return select_


def _poll(real: Any) -> Any:
    def poll(poller: Any, timeout: float | None = None) -> Any:
        if _alarms is None or timeout is None or timeout <= 0:
            return real(poller, timeout)
        with _alarms.readable_after(timeout / 1000) as bell:
            ready = zmq.zmq_poll([*poller.sockets, (bell, zmq.POLLIN)], -1)
        return [each for each in ready if each[0] != bell]

    return poll


def _receive(real: Any) -> Any:
    def receive(connection: socket.socket, *arguments: Any) -> Any:
        timeout_s = connection.gettimeout()
        if (
            _alarms is not None
            and timeout_s
            and not _until_readable(_alarms, connection.fileno(), timeout_s)
        ):
            raise TimeoutError("timed out")
        return real(connection, *arguments)

    return receive
