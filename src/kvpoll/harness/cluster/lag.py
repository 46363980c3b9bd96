"""Notices when the machine cannot keep up with the clock of a cluster.

At speed 20, a process that waits 0.1 s for a core has been silent for a whole heartbeat interval.
The timeouts that follow say nothing about the protocol. So each loop measures how late its timers
run, and the launcher collects that. All times are in the cluster's seconds, unless named otherwise.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from kvpoll.runtime.hosting.loop import Loop

TICK_WALL_S: Final = 0.02
"""A loop measures at this interval, and reports a timer that is later than this."""


class Lag(NamedTuple):
    """Something that was due on ``node`` at ``due_t`` happened ``late_s`` later."""

    node: str
    due_t: float
    late_s: float


def watch_lag(loop: Loop, report: Callable[..., None]) -> None:
    """Call ``report(due_t=, late_s=)`` whenever the loop is late. Call it in the loop's thread."""

    def tick(due_t: float) -> None:
        interval_s = TICK_WALL_S * loop.speed
        late_s = loop.now - due_t
        if late_s > interval_s:
            report(due_t=due_t, late_s=late_s)
        loop.after(interval_s, tick, loop.now + interval_s)

    tick(loop.now)


class Lags:
    """Collects the lags of all nodes that exceed ``tolerance_s``.

    A node that a fault has paused is late on purpose, so only the time since it resumed counts.
    """

    def __init__(self, tolerance_s: float) -> None:
        self.tolerance_s = tolerance_s
        self.excessive: list[Lag] = []
        self._resumed_t: dict[str, float] = {}
        self._rest_t = math.inf
        self._rest_speedup = 1.0
        self._rest_tolerance_s = tolerance_s

    def begin_rest(self, t: float, speedup: float, tolerance_s: float) -> None:
        """Note that the last, idle phase begins, in which the clock is ``speedup`` times faster.

        tolerance_s: replaces that of the earlier phases, in seconds of the faster clock.
        """
        self._rest_t = t
        self._rest_speedup = speedup
        self._rest_tolerance_s = tolerance_s

    def resumed(self, node: str, t: float) -> None:
        """Note the end of a node's pause."""
        self._resumed_t[node] = t

    def add(self, node: str, due_t: float, late_s: float) -> None:
        """Note that a node was late. The lag is kept in seconds of the run's own speed."""
        happened_t = due_t + late_s
        runnable_t = max(due_t, self._resumed_t.get(node, -math.inf))
        busy_s = max(0.0, min(happened_t, self._rest_t) - runnable_t)
        at_rest_s = max(0.0, happened_t - max(runnable_t, self._rest_t))
        if busy_s > self.tolerance_s:
            self.excessive.append(Lag(node, due_t=runnable_t, late_s=busy_s))
        elif at_rest_s > self._rest_tolerance_s:
            due_at_rest_t = max(runnable_t, self._rest_t)
            self.excessive.append(Lag(node, due_at_rest_t, late_s=at_rest_s / self._rest_speedup))

    def any_before(self, t: float) -> bool:
        """Return whether the cluster had fallen behind by this time."""
        return any(lag.due_t <= t for lag in self.excessive)

    def advice(self, speed: float, tolerance_s: float) -> list[str]:
        """Describe the worst lag before the idle phase, with a speed that would tolerate it."""
        busy = [lag for lag in self.excessive if lag.due_t < self._rest_t]
        if not busy:
            return []
        worst = max(busy, key=lambda lag: lag.late_s)
        # A lag grows in proportion to the speed. Half of the speed that just fits leaves a margin.
        fitting_speed = speed * tolerance_s / worst.late_s
        advised_speed = float(f"{fitting_speed / 2:.1g}")  # One significant digit.
        return [
            f"this machine could not keep up with --speed {speed:g}: {worst.node} fell "
            f"{worst.late_s:.1f} s behind, so requests may have failed or waited for that alone; "
            f"repeat with --speed {advised_speed:g}, or on an idle machine"
        ]

    def advice_at_rest(self, speed: float) -> list[str]:
        """Describe the worst lag of the idle phase in wall time. A lower speed would not help."""
        at_rest = [lag for lag in self.excessive if lag.due_t >= self._rest_t]
        if not at_rest:
            return []
        worst = max(at_rest, key=lambda lag: lag.late_s)
        return [
            f"{worst.node} was blocked for {worst.late_s / speed:.1f} s of wall time "
            "while the run waited for its last timeouts; repeat on an idle machine"
        ]
