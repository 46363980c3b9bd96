"""Runs the timers of a rank on a host that has a clock: the simulator and the runtime."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any, Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Clock, Item

SLICE: Final = 64
SLICE_PAUSE_S: Final = 0.0
"""A mass event handles ``SLICE`` rooms at a time, and then lets the host run other work for this
long.
"""

IDLE_S: Final = 0.02
"""After this long without such work, a new slice begins."""


class Timers:
    """Implements ``host.Timers``.

    All timers of one name have the same duration, so they expire in the order in which they were
    armed. Each name therefore needs only one pending call of the host, whose time is in
    ``_wakeups_s``.
    That call is ``_ring``, whose name appears in stored counterexamples.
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
        self._wakeups_s: dict[str, float] = {}
        self._jumped = False
        self._repeats: set[Callable[[], bool]] = set()
        self._unfinished: deque[tuple[Callable[[Any], object], Sequence[Any], int]] = deque()
        self._left_in_slice = SLICE
        self._worked_s = 0.0
        self.stopped = False

    def arm(self, incarnation: Incarnation, name: str) -> None:
        due = self._due[name]
        due_s = self.host.now + self.durations_s[name]
        if incarnation in due:
            del due[incarnation]
        is_out_of_order = self._jumped and bool(due) and due_s < due[next(reversed(due))]
        due[incarnation] = due_s
        if is_out_of_order:
            # The timers that were armed before the wall clock was set back run longer.
            self._due[name] = OrderedDict(sorted(due.items(), key=lambda timer: timer[1]))
        if name not in self._wakeups_s or due_s < self._wakeups_s[name]:
            self._wake_at(due_s, name)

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
        should_repeat = not self.stopped
        try:
            should_repeat = should_repeat and function()
        finally:  # an exception in one request must not end the checks of the others
            if should_repeat:
                self.repeat(interval_s, function)

    def spread(self, function: Callable[[Item], object], items: Sequence[Item]) -> None:
        """Call a function with each item. All mass events share one slice, which bounds a step."""
        if self._left_in_slice and not self._unfinished and self.host.now > self._worked_s + IDLE_S:
            self._left_in_slice = SLICE
        done = self._run(function, items, done=0)
        if done < len(items):
            self._unfinished.append((function, items, done))

    def _run(self, function: Callable[[Item], object], items: Sequence[Item], done: int) -> int:
        """Handle items from index ``done`` until the slice is used up. Returns the next index."""
        while done < len(items) and self._left_in_slice:
            self._left_in_slice = self._left_in_slice - 1
            self._worked_s = self.host.now
            if not self._left_in_slice:
                self.host.after(SLICE_PAUSE_S, self._next_slice)
            function(items[done])
            done += 1
        return done

    def _next_slice(self) -> None:
        self._left_in_slice = SLICE
        while self._unfinished and self._left_in_slice and not self.stopped:
            function, items, done = self._unfinished.popleft()
            done = self._run(function, items, done)
            if done < len(items):
                self._unfinished.appendleft((function, items, done))

    def cancel(self, incarnation: Incarnation, name: str) -> None:
        self._due[name].pop(incarnation, None)

    def due_s(self, pair: tuple[int, int], name: str) -> float | None:
        """Return when the named timer of this room fires, or None if it is not running."""
        for incarnation, due_s in self._due.get(name, {}).items():
            if incarnation.pair == pair:
                return due_s
        return None

    def fire_now(self, pair: tuple[int, int], name: str) -> None:
        """Fire the named timer of a room now, ahead of any others."""
        incarnation = next(own for own in self._due[name] if own.pair == pair)
        del self._due[name][incarnation]
        self._fire(incarnation, name)

    def armed(self) -> int:
        return sum(map(len, self._due.values()))

    def overdue(self) -> int:
        before = self.host.now - 1e-6
        return sum(
            1
            for due in self._due.values()
            for _ in takewhile(lambda due_s: due_s < before, due.values())
        )

    def jump(self, offset_s: float) -> None:
        """Apply a jump of the wall clock to the running timers. New ones are not affected."""
        self._jumped = True
        for name, due in self._due.items():
            if due:
                self._due[name] = OrderedDict(
                    (incarnation, due_s - offset_s) for incarnation, due_s in due.items()
                )
                self._wake_at(max(self.host.now, next(iter(self._due[name].values()))), name)

    def _wake_at(self, due_s: float, name: str) -> None:
        """Schedule the one pending call of the host for this timer name."""
        self._wakeups_s[name] = due_s
        self.host.after(max(0.0, due_s - self.host.now), self._ring, name, due_s)

    def _ring(self, name: str, due_s: float) -> None:
        """Fire the timers of this name that are due, at most one slice of them."""
        # A call of the host cannot be cancelled, so one that was superseded does nothing.
        if self.stopped or self._wakeups_s.get(name) != due_s:
            return
        now = self.host.now
        # This keeps ``arm`` from scheduling a call meanwhile. The next one is scheduled below.
        self._wakeups_s[name] = now
        try:
            for _ in range(SLICE):
                due = self._due[name]
                incarnation = next(iter(due), None)
                if incarnation is None or due[incarnation] > now + 1e-9:
                    break
                del due[incarnation]
                self._fire(incarnation, name)
        finally:
            self._wakeups_s.pop(name, None)
            due = self._due[name]
            if due:
                next_due_s = next(iter(due.values()))
                self._wake_at(max(now, next_due_s), name)
