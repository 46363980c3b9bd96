"""The timers of a rank on a host that has a clock: the simulator and the runtime."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any, Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Clock, Item

SLICE: Final = 64
SLICE_PAUSE_S: Final = 0.0
"""How many rooms a mass event handles before the host runs something else, and the delay until the
next slice.
"""

IDLE_S: Final = 0.02
"""After this long without such work, a new slice begins."""


class Timers:
    """Implements ``host.Timers``. All timers of one name have the same duration, so they expire in
    the order in which they were armed, and each name needs only one pending call of the host
    (``_rings``).
    """

    def __init__(
        self, host: Clock, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> None:
        self.host = host
        self.durations_s = durations_s
        self._fire = fire
        self._due: dict[str, OrderedDict[Incarnation, float]] = {
            name: OrderedDict() for name in durations_s
        }
        self._rings: dict[str, float] = {}
        self._jumped = False
        self._repeats: set[Callable[[], bool]] = set()
        self._unfinished: deque[tuple[Callable[[Any], object], Sequence[Any], int]] = deque()
        self._left_in_slice, self._worked_s = SLICE, 0.0
        self.stopped = False

    def arm(self, incarnation: Incarnation, name: str) -> None:
        due, at = self._due[name], self.host.now + self.durations_s[name]
        if incarnation in due:
            del due[incarnation]
        is_late = self._jumped and bool(due) and at < due[next(reversed(due))]
        due[incarnation] = at
        if is_late:  # those armed before the wall clock was set back run longer
            self._due[name] = OrderedDict(sorted(due.items(), key=lambda each: each[1]))
        if name not in self._rings or at < self._rings[name]:
            self._ring_at(at, name)

    def renew(self, incarnation: Incarnation, name: str) -> bool:
        is_running = incarnation in self._due[name]
        if is_running:
            self.arm(incarnation, name)
        return is_running

    def clock_s(self) -> float:
        return self.host.now

    def repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        if function not in self._repeats:
            self._repeats.add(function)
            self.host.after(interval_s, self._repeat, interval_s, function)

    def _repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        self._repeats.remove(function)
        goes_on = not self.stopped
        try:
            goes_on = goes_on and function()
        finally:  # an exception in one request must not end the checks of the others
            if goes_on:
                self.repeat(interval_s, function)

    def spread(self, function: Callable[[Item], object], items: Sequence[Item]) -> None:
        """All mass events share one slice, so many at once take no longer than one."""
        if self._left_in_slice and not self._unfinished and self.host.now > self._worked_s + IDLE_S:
            self._left_in_slice = SLICE
        if (done := self._run(function, items, 0)) < len(items):
            self._unfinished.append((function, items, done))

    def _run(self, function: Callable[[Item], object], items: Sequence[Item], done: int) -> int:
        while done < len(items) and self._left_in_slice:
            self._left_in_slice, self._worked_s = self._left_in_slice - 1, self.host.now
            if not self._left_in_slice:
                self.host.after(SLICE_PAUSE_S, self._next_slice)
            function(items[done])
            done += 1
        return done

    def _next_slice(self) -> None:
        self._left_in_slice = SLICE
        while self._unfinished and self._left_in_slice and not self.stopped:
            function, items, done = self._unfinished.popleft()
            if (done := self._run(function, items, done)) < len(items):
                self._unfinished.appendleft((function, items, done))

    def cancel(self, incarnation: Incarnation, name: str) -> None:
        self._due[name].pop(incarnation, None)

    def due_s(self, pair: tuple[int, int], name: str) -> float | None:
        """When the named timer of this room fires, or None if it is not running."""
        return next(
            (at for incarnation, at in self._due.get(name, {}).items() if incarnation.pair == pair),
            None,
        )

    def ring(self, pair: tuple[int, int], name: str) -> None:
        """Fire the named timer of a room now, ahead of any others."""
        incarnation = next(each for each in self._due[name] if each.pair == pair)
        del self._due[name][incarnation]
        self._fire(incarnation, name)

    def armed(self) -> int:
        return sum(map(len, self._due.values()))

    def overdue(self) -> int:
        before = self.host.now - 1e-6
        return sum(
            1 for due in self._due.values() for _ in takewhile(lambda at: at < before, due.values())
        )

    def jump(self, offset_s: float) -> None:
        """Apply a jump of the wall clock. Running timers fire earlier or later; new ones are not
        affected.
        """
        self._jumped = True
        for name, due in self._due.items():
            if due:
                self._due[name] = OrderedDict(
                    (incarnation, at - offset_s) for incarnation, at in due.items()
                )
                self._ring_at(max(self.host.now, next(iter(self._due[name].values()))), name)

    def _ring_at(self, at: float, name: str) -> None:
        """Schedule the one pending call of the host for this timer name."""
        self._rings[name] = at
        self.host.after(max(0.0, at - self.host.now), self._ring, name, at)

    def _ring(self, name: str, at: float) -> None:
        if self.stopped or self._rings.get(name) != at:
            return
        now, left = self.host.now, SLICE
        self._rings[name] = now  # what a timer that rings arms anew is seldom the next one to ring
        try:
            while (
                left
                and (due := self._due[name])
                and due[incarnation := next(iter(due))] <= now + 1e-9
            ):
                del due[incarnation]
                left -= 1
                self._fire(incarnation, name)
        finally:
            self._rings.pop(name, None)
            if due := self._due[name]:
                self._ring_at(max(now, due[next(iter(due))]), name)
