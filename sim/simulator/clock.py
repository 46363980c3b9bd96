"""Adds plain calls to SimPy's environment, because a run awaits nearly nothing.

A ``Timeout`` for each call would make a run take 1.4 times as long.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Container
from heapq import heappop, heappush
from typing import Any, Final, Protocol

import simpy
from simpy.core import SimTime
from simpy.events import NORMAL, EventPriority

from kvpoll.spec.invariants import Watch

SOON_S: Final = 0.5
"""Calls with a shorter delay have a heap of their own. It is small, so it takes few comparisons."""

Call = tuple[float, int, int, Any, tuple[Any, ...]]
"""A time, a priority, a number from ``Clock.order``, a function and its arguments."""


class Timed(Protocol):
    """Has the time that the clock sets, and the invariants' deadlines that it checks."""

    now: float
    watch: Watch


class Clock(simpy.Environment):
    """Runs calls and SimPy's events by their time, then their priority, then their order.

    soon, late: the heaps of calls, onto which ``World.after`` pushes. Each of SimPy's events has a
        call without a function in ``late``, which keeps its place among the others.
    order: numbers the calls.
    """

    def __init__(self, world: Timed) -> None:
        super().__init__()
        self._world = world
        self.soon: list[Call] = []
        self.late: list[Call] = []
        self.order = itertools.count()
        self._numbers_skipped = 0

    def schedule(
        self, event: simpy.Event, priority: EventPriority = NORMAL, delay: SimTime = 0
    ) -> None:
        super().schedule(event, priority, delay)
        heappush(self.late, (self.now + delay, priority, next(self.order), None, ()))

    def step(self) -> None:
        """Run all calls before SimPy's next event, and that event.

        Invariants' deadlines are checked before each.
        """
        world = self._world
        late = self.late
        soon = self.soon
        watch = world.watch
        while soon or late:
            # Comparing the times first is faster than comparing whole entries, and mostly decides.
            if soon and (not late or soon[0][0] < late[0][0] or soon[0] < late[0]):
                now, _, _, function, arguments = heappop(soon)
            else:
                now, _, _, function, arguments = heappop(late)
                if function is None:
                    world.now = now
                    watch.advance(now)
                    break
            world.now = now
            if now > watch.due:
                watch.advance(now)
            function(*arguments)
        super().step()

    def run_due_calls(self) -> None:
        """Run the calls without a delay, and those that they schedule, while no time passes."""
        while self.soon and self.soon[0][0] <= self._world.now:
            _, _, _, function, arguments = heappop(self.soon)
            function(*arguments)

    def scheduled_count(self) -> int:
        """Count the calls and events that have been scheduled."""
        count = next(self.order) - self._numbers_skipped
        self._numbers_skipped += 1
        return count

    def last_due_s(self, functions: Container[Callable[..., object]]) -> float:
        """Return when the last pending call of one of these unbound methods is due, or -inf."""
        times_s = (
            float(due_s)
            for due_s, _, _, method, _ in (*self.late, *self.soon)
            if getattr(method, "__func__", None) in functions
        )
        return max(times_s, default=-math.inf)
