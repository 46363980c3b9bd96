"""Runs one rank's clock, timers, and calls posted by other threads, in a single thread.

``after`` means the same here as in the simulator. Time is the protocol time of ``system/clock.py``,
in seconds since an origin that all processes of a cluster share. ``speed`` makes it run faster than
wall time, so that a scenario with deadlines of minutes runs in seconds, while messages and bytes
take their real time.
"""

from __future__ import annotations

import heapq
import itertools
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.threads import Defects, repeat

WAIT_MAX_S: Final = 1.0
"""The loop sleeps at most this many wall seconds, which only bounds the cost of a missed
wake-up.
"""

CALLS_MAX: Final = 64
"""Most posted calls, or timers, to run in a row.

Then messages are read, and the engine sees what has changed.
"""


class Loop:
    """Runs the timers and posted calls of one process, between reads of its control plane."""

    def __init__(
        self, plane: ControlPlane, origin: float | None = None, speed: float = 1.0
    ) -> None:
        """Create a loop that is not running yet.

        origin: the monotonic time at which the trace starts; by default, now.
        speed: how many seconds of the loop pass in one real second.
        """
        self.plane = plane
        # This is one tuple, so that another thread never sees a new origin with the old speed.
        self.clock = (clock.now_s() if origin is None else origin, speed)
        self.stopped = False
        # ``Defects`` counts unexpected exceptions, and is unrelated to a profile's defects. It is
        # shared with the plane's thread. A test cluster's stand-in for the plane has none.
        self.defects: Defects = getattr(plane, "defects", None) or Defects(plane.node)
        self.failed = self.defects.counts
        self._due: list[tuple[float, int, Callable[..., Any], tuple[Any, ...]]] = []
        # Timers with the same time run in the order of their creation.
        self._order = itertools.count()
        self._soon: deque[tuple[Callable[..., Any], tuple[Any, ...]]] = deque()
        self._posted: deque[tuple[Callable[..., Any], tuple[Any, ...]]] = deque()
        self._thread: int | None = None  # The id of the thread that is running ``turn``.

    @property
    def now(self) -> float:
        """Return the seconds since the origin, which pass ``speed`` times as fast as real ones."""
        origin, speed = self.clock
        return (clock.now_s() - origin) * speed

    @property
    def origin(self) -> float:
        """Return the monotonic time at which the trace's time was, or would have been, zero."""
        return self.clock[0]

    @origin.setter
    def origin(self, origin: float) -> None:
        self.clock = (origin, self.speed)

    @property
    def speed(self) -> float:
        """Return how many seconds of the loop pass in one real second."""
        return self.clock[1]

    def change_speed(self, at: float, speed: float) -> None:
        """Change the speed from the monotonic time ``at`` on, without a jump.

        Processes that get the same arguments agree again, however late each gets them. That needs
        ``at`` to be in the past, and the speed not to fall.
        """
        origin, former = self.clock
        self.clock = (at - (at - origin) * former / speed, speed)

    # -- from the loop's own thread

    def after(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function later."""
        heapq.heappush(self._due, (self.now + delay_s, next(self._order), function, arguments))

    def soon(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function after the one that is running, before any timer."""
        self._soon.append((function, arguments))

    # -- from any thread

    def post(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Have the loop call a function, and wake it."""
        self._posted.append((function, arguments))
        # The loop checks this queue before it sleeps, so it need not wake itself.
        if threading.get_ident() != self._thread:
            self.plane.wake()

    def stop(self) -> None:
        """End ``run`` after the turn that is under way."""
        self.stopped = True
        self.plane.wake()

    # -- turning

    def run(self, receive: Callable[[], None]) -> None:
        """Run turns until ``stop``. ``receive`` handles the control plane's messages."""
        with self.defects.collecting():
            repeat(lambda: self.turn(receive), lambda: not self.stopped)

    def has_reached(self, t: float) -> bool:
        """Return whether the time ``t`` has come, and all timers that were due by then have run.

        Timers are late in a process that was paused, or is short of CPU time.
        """
        return self.now >= t and not (self._due and self._due[0][0] <= t)

    def turn(self, receive: Callable[[], None], wait_s: float = WAIT_MAX_S) -> None:
        """Handle messages, posted calls and due timers, then sleep until there is more to do.

        ``wait_s`` bounds the sleep, in wall seconds; 0 never sleeps.
        """
        self._thread = threading.get_ident()
        self.contain(receive)
        # The engine's callbacks for these messages run now, so that their calls need no further
        # turn.
        self._call(self._soon)
        self.call_posted()
        self._call(self._soon)
        now = self.now
        left = CALLS_MAX
        # The first entry of the heap has the earliest time. What a timer has queued goes before the
        # next.
        while self._due and self._due[0][0] <= now and not self._soon and left:
            left -= 1
            _, _, function, arguments = heapq.heappop(self._due)
            self.contain(function, *arguments)
        self.contain(self.plane.flush)
        if not (self._soon or self._posted or self.stopped):
            due_s = (self._due[0][0] - self.now) / self.speed if self._due else wait_s
            if due_s > 0 and wait_s > 0:
                self.plane.wait(min(wait_s, due_s))
        self._thread = None

    def call_posted(self) -> bool:
        """Run up to ``CALLS_MAX`` of the calls posted so far. Returns whether those were all."""
        count = len(self._posted)
        if count:
            self._call(self._posted, min(count, CALLS_MAX))
        return count <= CALLS_MAX

    def _call(
        self, queue: deque[tuple[Callable[..., Any], tuple[Any, ...]]], count: int = 0
    ) -> None:
        """Run the calls that are in a queue now, or the first ``count``. Later ones wait."""
        for _ in range(count or len(queue)):
            function, arguments = queue.popleft()
            try:  # This is ``contain``, written out to save a call.
                function(*arguments)
            except BaseException as error:
                self.note(error)

    def contain(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function now. An exception is counted, and does not stop the loop (S10)."""
        try:
            function(*arguments)
        except BaseException as error:  # including a callback's SystemExit or CancelledError
            self.note(error)

    def note(self, error: BaseException) -> None:
        """Count an unexpected exception, and log it at a limited rate."""
        self.defects.note(error)
