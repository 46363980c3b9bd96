"""The timers of a rank on a host that has a clock: the simulator and the runtime."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import takewhile

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Host


class Timers:
    """Implements ``host.Timers``. All timers of one name have the same duration, so they expire in the order in which
    they were armed, and each name needs only one pending call of the host (``_rings``).
    """

    has_clock = True

    def __init__(self, host: Host, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]) -> None:
        self.host = host
        self.durations_s = durations_s
        self._fire = fire
        self._due: dict[str, OrderedDict[Incarnation, float]] = {name: OrderedDict() for name in durations_s}
        self._rings: dict[str, float] = {}
        self._jumped = False
        self._repeats: set[Callable[[], bool]] = set()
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
        if not self.stopped and function():
            self.repeat(interval_s, function)

    def cancel(self, incarnation: Incarnation, name: str) -> None:
        self._due[name].pop(incarnation, None)

    def due_s(self, pair: tuple[int, int], name: str) -> float | None:
        """When the named timer of this room fires, or None if it is not running."""
        return next((at for incarnation, at in self._due.get(name, {}).items() if incarnation.pair == pair), None)

    def ring(self, pair: tuple[int, int], name: str) -> None:
        """Fire the named timer of a room now, ahead of any others."""
        incarnation = next(each for each in self._due[name] if each.pair == pair)
        del self._due[name][incarnation]
        self._fire(incarnation, name)

    def armed(self) -> int:
        return sum(map(len, self._due.values()))

    def overdue(self) -> int:
        before = self.host.now - 1e-6
        return sum(1 for due in self._due.values() for _ in takewhile(lambda at: at < before, due.values()))

    def jump(self, offset_s: float) -> None:
        """Apply a jump of the wall clock. Running timers fire earlier or later; new ones are not affected."""
        self._jumped = True
        for name, due in self._due.items():
            if due:
                self._due[name] = OrderedDict((incarnation, at - offset_s) for incarnation, at in due.items())
                self._ring_at(max(self.host.now, next(iter(self._due[name].values()))), name)

    def _ring_at(self, at: float, name: str) -> None:
        """Schedule the one pending call of the host for this timer name."""
        self._rings[name] = at
        self.host.after(max(0.0, at - self.host.now), self._ring, name, at)

    def _ring(self, name: str, at: float) -> None:
        if self.stopped or self._rings.get(name) != at:
            return
        now = self.host.now
        self._rings[name] = now  # what a timer that rings arms anew is seldom the next one to ring
        try:
            while (due := self._due[name]) and due[incarnation := next(iter(due))] <= now + 1e-9:
                del due[incarnation]
                self._fire(incarnation, name)
        finally:
            self._rings.pop(name, None)
            if due := self._due[name]:
                self._ring_at(max(now, due[next(iter(due))]), name)
