"""Finds the steps in which a scheduler or worker waits for anything but its own ranks (L6)."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.virtual.kernel import Kernel, Task
from kvpoll.spec import trace

RECORDED_S: Final = 1.0
"""The shortest stall that enters the trace. The invariant has its own, longer bound."""


@dataclass
class _Stall:
    """When a step was first and last seen blocked, and how long at each source line."""

    first_t: float
    last_t: float
    waited_ms: Counter[str] = field(default_factory=Counter)


class Stalls:
    """The blocked steps of one cluster."""

    def __init__(self, cluster: Cluster, kernel: Kernel) -> None:
        self._cluster = cluster
        self._kernel = kernel
        # A thread rests between its steps, so the number of its rests identifies a step.
        self._stalls: dict[tuple[Task, int], _Stall] = {}

    def check(self) -> None:
        """Note the steps that are blocked now, and record those that no longer are."""
        now = self._kernel.clock.now
        ended = self._stalls
        self._stalls = {}
        for task in self._blocked_tasks():
            stall = ended.pop((task, task.rests), None) or _Stall(first_t=now, last_t=now)
            stall.waited_ms[waits_in(task)] += round(1000 * (now - stall.last_t))
            stall.last_t = now
            self._stalls[task, task.rests] = stall
        for (task, _), stall in ended.items():
            blocked_s = stall.last_t - stall.first_t
            if blocked_s >= RECORDED_S:
                # A brief wait may have come before the one that is to blame.
                place, _ = stall.waited_ms.most_common(1)[0]
                self._cluster.emit(trace.Stalled, task.process.name, round(blocked_s, 1), place)

    def _blocked_tasks(self) -> Iterator[Task]:
        for process in self._kernel.values():
            if process.is_ready and not (process.is_paused or process.is_starved):
                yield from (task for task in process.tasks if task.is_main and not task.is_resting)


def waits_in(task: Task) -> str:
    """Return the source line at which a thread waits."""
    return sources.innermost(traceback.walk_stack(task.greenlet.gr_frame))
