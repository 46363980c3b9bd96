"""Schedules repeats at doubling intervals, with one timer for all requests."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.rank import Rank

CHECK_S: Final = 0.5
"""Interval at which the schedule is checked."""

FIRST_S: Final = 0.25
"""The first delay. Each repeat waits as long as the request has so far."""


class Backoff:
    """Calls ``on_due`` for each request whose time has come.

    due: for each request, when it was first scheduled and when it is next due.
    """

    def __init__(self, rank: Rank, on_due: Callable[[Incarnation], None]) -> None:
        self.rank = rank
        self.due: dict[Incarnation, tuple[float, float]] = {}
        self._on_due = on_due
        # A heap by due time. Cancelled entries stay in it, and are skipped when they come up.
        self._queue: list[tuple[float, Incarnation]] = []

    def normalize(self) -> None:
        """Rebuild the heap, so that the explorer sees equal schedules as equal."""
        self._queue = sorted([(due_s, own) for own, (_, due_s) in self.due.items()])

    def schedule(self, own: Incarnation) -> None:
        """Schedule the first call for a request, or its next one."""
        now_s = self.rank.timers.clock_s()
        since_s = self.due[own][0] if own in self.due else now_s
        due_s = now_s + max(FIRST_S, now_s - since_s)
        self.due[own] = since_s, due_s
        heappush(self._queue, (due_s, own))
        self.rank.timers.repeat(CHECK_S, self._check)

    def cancel(self, own: Incarnation) -> None:
        """Make no further call for a request."""
        cancelled = self.due.pop(own, None)
        if cancelled is not None and not self.due:
            self._queue.clear()

    def _check(self) -> bool:
        """Make the calls that are due. Returns whether any request is still scheduled."""
        now_s = self.rank.timers.clock_s()
        ready = dict[Incarnation, None]()
        while self._queue and self._queue[0][0] <= now_s:
            due_s, own = heappop(self._queue)
            if own in self.due and self.due[own][1] == due_s:
                ready[own] = None
        self.rank.timers.spread(self._on_due, list(ready))
        return bool(self.due)
