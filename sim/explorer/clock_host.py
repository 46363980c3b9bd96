"""The explorer's host with a clock, which advances in ticks.

A delay of a tick or more is rounded up to whole ticks, and so is every timer and retry. Anything
shorter takes no time, and happens in any order with all else in that tick. Each process holds the
time, so its steps can still be cached.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvpoll.sim.explorer.host import Host, Members
from kvpoll.sim.explorer.process import POLL_MAX_S, Process, Timers
from kvpoll.sim.simulator.call_names import name_of, repeater
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import Incarnation

LINKS: Final = "links"
"""The entry of ``Members`` that is down during a partition."""


class ClockedProcess(Process):
    """A process with the time. due: (when, name, call) of its delayed calls, earliest first."""

    timers: list[ClockedTimers]  # type: ignore[assignment]

    def __init__(self) -> None:
        self.now_s = 0.0
        super().__init__()

    def forget(self) -> None:
        super().forget()
        self.due: list[tuple[float, str, Callable[[], None]]] = []

    def normalize(self) -> None:
        super().normalize()
        self.due.sort(key=lambda each: each[:2])


class ClockedHost(Host):
    """The host of all processes. tick_s: the resolution of its clock."""

    PROCESS = ClockedProcess
    process: ClockedProcess
    tick_s: float

    def time_in(self, members: Members) -> float:
        return self.process.now_s

    def due_s(self, delay_s: float) -> float:
        """Return when a delay that starts now is over."""
        # Without rounding, floating-point errors would add ticks and make equal states differ.
        ticks = math.ceil(round(delay_s / self.tick_s, 6))
        return round(self.process.now_s + ticks * self.tick_s, 6)

    def is_silent(self, node: str, other: str) -> bool:
        return not self.alive.get(LINKS, True) and not NodeName.parse(other).is_bootstrap

    def emit(self, event: Any) -> None:
        super().emit(event._replace(t=self.process.now_s))

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        timers = ClockedTimers(self, durations_s, fire)
        self.process.timers.append(timers)
        return timers

    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        if delay_s < self.tick_s:
            super().after(delay_s, function, *arguments)
        else:
            self.later(delay_s, function, *arguments)

    def later(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        self.process.due.append(
            (self.due_s(delay_s), name_of(function), partial(function, *arguments))
        )

    forget_after = later


class ClockedTimers(Timers):
    """The timers of one rank.

    due: when each running one fires.
    repeated: the names of its periodic calls.
    """

    host: ClockedHost

    def __init__(
        self,
        host: ClockedHost,
        durations_s: dict[str, float],
        fire: Callable[[Incarnation, str], None],
    ) -> None:
        super().__init__(host, fire)
        self.durations_s = durations_s
        self.due: dict[tuple[Incarnation, str], float] = {}
        self.repeated: set[str] = set()

    def normalize(self) -> None:
        """Drop the times of the timers that were cancelled or have fired."""
        self.due = {timer: self.due[timer] for timer in sorted(self.running)}

    def arm(self, incarnation: Incarnation, name: str) -> None:
        super().arm(incarnation, name)
        self.due[incarnation, name] = self.host.due_s(self.durations_s[name])

    def renew(self, incarnation: Incarnation, name: str) -> bool:
        is_running = (incarnation, name) in self.running
        if is_running:
            self.arm(incarnation, name)
        return is_running

    def clock_s(self) -> float:
        return self.host.process.now_s

    def repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        name = name_of(function)
        call = partial(self._repeat, interval_s, function)
        if interval_s <= POLL_MAX_S:
            super().repeat(interval_s, function)
        elif name not in self.repeated:
            self.repeated.add(name)
            self.host.process.due.append((self.host.due_s(interval_s), name, call))

    @repeater
    def _repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        self.repeated.discard(name_of(function))
        super()._repeat(interval_s, function)


# -- what can happen to such a process, as in ``acts.py``


def wake(process: ClockedProcess, index: int) -> None:
    """Make a delayed call."""
    _, _, call = process.due.pop(index)
    call()


def set_time(process: ClockedProcess, now_s: float) -> None:
    """Advance the clock."""
    process.now_s = now_s
