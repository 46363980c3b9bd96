"""Waits for device events in threads of its own, so that the rank's loop need not poll them.

An event is usually pending for a whole forward pass, and each poll takes the GIL from the engine.
The end of a wait proves nothing: it only makes the rank query the event.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Final

from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.threads import Thread

THREADS_MAX: Final = 4
"""Most events to wait for at once. Each has a thread, since they may happen in any order."""

BACKSTOP_S: Final = 0.25
"""Interval of the rank's checks during a wait, by which it notices a request that has failed."""

SPIN_S: Final = 0.002
SPIN_SHARE: Final = 0.2
POLL_AFTER_SPIN_S: Final = 60.0
"""A wait that takes this much CPU time, and this share of a core, has events polled for a while.

CUDA spins unless the event was made with ``blocking=True``, which an event does not reveal.
"""


@dataclass(slots=True, eq=False)
class Wait:
    """One call of an event's ``synchronize``. check: has the rank query its events."""

    synchronize: Callable[[], object]
    check: Callable[[], None]
    has_returned: bool = False


class DeviceWaiter:
    """The waits of one rank. Only the loop's thread may call ``start``."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._queue: SimpleQueue[Wait | None] = SimpleQueue()
        self._threads: list[Thread] = []
        self._waits: list[Wait] = []
        self._polls_until_s = 0.0
        self._has_backstop = False

    def start(self, synchronize: Callable[[], object], check: Callable[[], None]) -> Wait | None:
        """Call ``check`` in the loop after the event. Returns None if it must be polled instead."""
        for wait in self._waits:
            if wait.synchronize == synchronize:  # The requests of a batch share their event.
                return wait
        if clock.wall_s() < self._polls_until_s or not self._find_thread():
            return None
        wait = Wait(synchronize, check)
        self._waits.append(wait)
        self._queue.put(wait)
        if not self._has_backstop:
            self._has_backstop = True
            self._loop.after(BACKSTOP_S, self._backstop)
        return wait

    def close(self, limit_s: float) -> None:
        """End the threads. One whose event is still pending after the limit ends with that."""
        until_s = clock.wall_s() + limit_s
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join(max(0.0, until_s - clock.wall_s()))

    def _find_thread(self) -> bool:
        """Return whether a thread is free, after starting one if necessary."""
        if len(self._waits) == len(self._threads) < THREADS_MAX:
            thread = Thread("kvpoll-device-wait", self._run, defects=self._loop.defects)
            with suppress(RuntimeError):  # The process may have reached its limit of threads.
                thread.start()
                self._threads.append(thread)
        return len(self._waits) < len(self._threads)

    def _backstop(self) -> None:
        self._has_backstop = bool(self._waits)
        if self._waits:
            self._loop.after(BACKSTOP_S, self._backstop)
            self._waits[0].check()

    def _returned(self, wait: Wait) -> None:
        wait.has_returned = True
        self._waits.remove(wait)
        wait.check()

    def _run(self) -> None:
        while wait := self._queue.get():
            began_s = clock.wall_s()
            cpu_before_s = clock.thread_cpu_s()
            with suppress(BaseException):  # The rank's query reports the device's error.
                wait.synchronize()
            cpu_s = clock.thread_cpu_s() - cpu_before_s
            if cpu_s > SPIN_S and cpu_s > SPIN_SHARE * (clock.wall_s() - began_s):
                self._polls_until_s = clock.wall_s() + POLL_AFTER_SPIN_S
            self._loop.post(self._returned, wait)
