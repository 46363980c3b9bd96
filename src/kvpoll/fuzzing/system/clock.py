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
"""How many processes can have an alarm. Each has a slot in shared memory."""

NO_ALARM: Final = 0.0

Function = Callable[..., Any]

_REAL: Final[dict[str, Any]] = {
    name: getattr(time, name)
    for name in ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "sleep")
}
_alarms: Alarms | None = None
"""Set only in the forks of a virtual clock. Elsewhere the replacements call the real functions."""


class Clock:
    """The real clock, and the interface of the virtual one."""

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
        """Return when the process with this number wants to be woken."""
        return math.inf

    def reset(self, slot: int) -> None:
        """Forget the alarms of an earlier process with this number."""

    def adopt(self, slot: int) -> Callable[[], None]:
        """Put the calling process on this clock. Return what it must call when it is woken."""
        return lambda: None


class VirtualClock(Clock):
    """A clock that changes only when it is advanced. ``install`` must have been called."""

    is_virtual = True

    def __init__(self) -> None:
        # Doubles: the present time, and then the earliest alarm of each slot.
        self._shared = memoryview(mmap.mmap(-1, 8 * (1 + SLOTS))).cast("d")
        self._origins = {"time": math.ceil(time.time()), "monotonic": math.ceil(time.monotonic())}

    @property
    def now(self) -> float:
        return self._shared[0]

    def advance(self, by_s: float) -> None:
        self._shared[0] = round(self.now + by_s, 6)

    def due(self, slot: int) -> float:
        alarm_t = self._shared[1 + slot]
        return math.inf if alarm_t == NO_ALARM else alarm_t

    def reset(self, slot: int) -> None:
        self._shared[1 + slot] = NO_ALARM

    def adopt(self, slot: int) -> Callable[[], None]:
        global _alarms
        _alarms = Alarms(self._shared, 1 + slot, self._origins)
        return _alarms.ring


class Alarms:
    """The timed waits of one process. The earliest deadline is published at ``shared[index]``."""

    def __init__(self, shared: memoryview[float], index: int, origins: dict[str, int]) -> None:
        self._shared = shared
        self._index = index
        self._origins = origins
        self._lock = threading.RLock()
        self._deadlines: dict[Callable[[], object], float] = {}

    def read(self, clock: str) -> float:
        """Return the value of the clock "time" or "monotonic"."""
        return self._origins[clock] + self._now()

    @contextlib.contextmanager
    def after(self, delay_s: float, wake: Callable[[], object]) -> Iterator[None]:
        """Call ``wake`` if the block lasts for ``delay_s``."""
        with self._lock:
            self._deadlines[wake] = self._now() + max(delay_s, 1e-6)
            self._publish()
        try:
            yield
        finally:
            with self._lock:
                self._deadlines.pop(wake, None)
                self._publish()

    @contextlib.contextmanager
    def readable_after(self, delay_s: float) -> Iterator[int]:
        """Provide a file descriptor that becomes readable after ``delay_s``."""
        timer = os.eventfd(0)
        try:
            with self.after(delay_s, lambda: os.eventfd_write(timer, 1)):
                yield timer
        finally:
            os.close(timer)

    def ring(self) -> None:
        """End the waits whose time has come."""
        with self._lock:
            expired = [wake for wake, due_t in self._deadlines.items() if due_t <= self._now()]
            for wake in expired:
                del self._deadlines[wake]
                wake()
            self._publish()

    def _now(self) -> float:
        return self._shared[0]

    def _publish(self) -> None:
        self._shared[self._index] = min(self._deadlines.values(), default=NO_ALARM)


def install() -> None:
    """Replace Python's clocks and timed waits, also where a module has imported them by name."""
    if time.sleep is _sleep:
        return
    replacements = {name: _clock_reader(name) for name in _REAL} | {"sleep": _sleep}
    rebind([(real, replacements[name]) for name, real in _REAL.items()], spared=[_REAL])
    for owner, name, wrap in (
        (threading.Condition, "wait", _wrap_condition_wait),
        (selectors.EpollSelector, "select", _wrap_select),
        (zmq.Poller, "poll", _wrap_zmq_poll),
        (socket.socket, "recv", _wrap_receive),
        (socket.socket, "recv_into", _wrap_receive),
    ):
        setattr(owner, name, wrap(getattr(owner, name)))


def _clock_reader(name: str) -> Function:
    """Return the replacement for a function of ``time`` that reads a clock."""
    clock = "time" if name.startswith("time") else "monotonic"
    is_in_ns = name.endswith("_ns")

    def read() -> Any:
        if _alarms is None:
            return _REAL[name]()
        seconds = _alarms.read(clock)
        return int(seconds * 1e9) if is_in_ns else seconds

    # A class may store it. Like a built-in function, it must not become a method then.
    return staticmethod(read)


def _sleep(delay_s: float) -> None:
    if _alarms is None or delay_s <= 0:
        _REAL["sleep"](delay_s)
        return
    with _alarms.readable_after(delay_s) as timer:
        os.eventfd_read(timer)


def _wrap_condition_wait(real: Function) -> Function:
    def wait(condition: Any, timeout: float | None = None) -> object:
        """Act as ``Condition.wait``, with an alarm in place of the lock's timeout."""
        if _alarms is None or timeout is None or timeout <= 0:
            return real(condition, timeout)
        waiter = threading.Lock()

        def expire() -> None:
            with contextlib.suppress(RuntimeError):  # It was notified at the same moment.
                waiter.release()

        waiter.acquire()
        condition._waiters.append(waiter)
        saved = condition._release_save()
        try:
            with _alarms.after(timeout, expire):
                waiter.acquire()
        finally:
            condition._acquire_restore(saved)
        was_notified = waiter not in condition._waiters
        if not was_notified:
            condition._waiters.remove(waiter)
        return was_notified

    return wait


def _until_readable(alarms: Alarms, file: int, timeout_s: float) -> bool:
    """Wait for a descriptor on the virtual clock, and return whether it is readable."""
    with alarms.readable_after(timeout_s) as timer:
        poller = select.poll()
        poller.register(file, select.POLLIN)
        poller.register(timer, select.POLLIN)
        return file in dict(poller.poll())


def _wrap_select(real: Function) -> Function:
    def select_(selector: selectors.EpollSelector, timeout: float | None = None) -> object:
        if _alarms is None or timeout is None or timeout <= 0:
            return real(selector, timeout)
        _until_readable(_alarms, selector.fileno(), timeout)
        return real(selector, 0)

    return select_


def _wrap_zmq_poll(real: Function) -> Function:
    def poll(poller: zmq.Poller, timeout: float | None = None) -> object:
        if _alarms is None or timeout is None or timeout <= 0:
            return real(poller, timeout)
        with _alarms.readable_after(timeout / 1000) as timer:
            ready = zmq.zmq_poll([*poller.sockets, (timer, zmq.POLLIN)], -1)
        return [(file, events) for file, events in ready if file != timer]

    return poll


def _wrap_receive(real: Function) -> Function:
    def receive(connection: socket.socket, *args: object) -> object:
        timeout_s = connection.gettimeout()
        if _alarms is None or not timeout_s:
            return real(connection, *args)
        if not _until_readable(_alarms, connection.fileno(), timeout_s):
            raise TimeoutError("timed out")
        return real(connection, *args)

    return receive
