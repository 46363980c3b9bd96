"""Runs the monitors of ``spec/`` as cells of the global state, to check every interleaving.

A monitor folds events into a state of its own, so it is one more local state machine: its cell
holds what it has seen, an operation on the cell is one event. A monitor's response to an event in a
given state is computed once and remembered, like every other local step.

The explorer's time advances only when a process dies (``time_of``), so that a death excuses the
obligations that began before it, but not later ones. A monitor with a time bound therefore never
finds a deadline passed. What it would report if time went by for ever without another event is
*pending*; a behaviour in which the same thing is pending for ever breaks the invariant
(``properties.py``). In a search with a clock (``clock.py``), deadlines also lapse on time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from kvpoll.sim.explorer.frozen import Frozen
from kvpoll.sim.explorer.system import Cell
from kvpoll.spec.invariants import INVARIANTS, Bounds, Invariant, Monitor
from kvpoll.spec.invariants.coverage import CALLS, Coverage, SearchTally, Tally
from kvpoll.spec.trace import Violated

_NOT_STATE: Final = ("bounds", "_report", "_wake", "due")
"""The attributes of a monitor that are no part of its state."""


class TimePassed(NamedTuple):
    """The event of a search with a clock: deadlines before ``t`` lapse."""

    t: float


class MonitorState(Frozen):
    """The frozen state of one monitor.

    * violated: the violation that it has reported, if any. After that it ignores all events.
    * pending: (pair, node) -> the violation that it would report if nothing more happened.
    """

    __slots__ = ("pending", "violated")

    def __init__(self, monitor: Monitor | None, violated: Violated | None = None) -> None:
        state = None
        if monitor is not None:
            state = {
                name: value
                for name, value in vars(monitor).items()
                if name not in _NOT_STATE and not isinstance(value, Tally)
            }
        super().__init__(state, orderless=object)
        self.violated = violated
        self.pending: dict[Hashable, Violated] = {}


class Judge:
    """One invariant's monitor, run on remembered states instead of on one stream.

    tally: what a built-in invariant has checked in any state. It is not part of the states.
    """

    def __init__(self, monitor: type[Monitor], bounds: Bounds) -> None:
        self.invariant = monitor.invariant
        self._class = monitor
        self._bounds = bounds
        self.tally = SearchTally(self.invariant) if self.invariant in INVARIANTS else None
        self._calls = 0

    @property
    def coverage(self) -> Coverage:
        """What the invariant has checked so far. A user's invariant counts its calls."""
        return self.tally.coverage if self.tally else Coverage(CALLS, self._calls)

    def hears(self, event: Any) -> bool:
        """Whether the monitor handles this event."""
        if type(event) is TimePassed:
            return self._class.advance is not Monitor.advance
        return self._class.hears(event)

    def hear(self, events: Iterable[Any], seen: MonitorState | None = None) -> MonitorState:
        """The monitor's state after these events, starting from ``seen``."""
        if seen is not None and seen.violated is not None:
            return seen
        found: list[Violated] = []
        monitor = self._monitor(seen, found)
        if self.tally:
            monitor.report_to(self.tally)
        for event in events:
            if type(event) is TimePassed:
                monitor.advance(event.t)
            elif self.hears(event):
                self._calls += 1
                handler = getattr(monitor, monitor.handles[type(event)])
                handler(event)
            if found:
                break
        if self.tally:
            self.tally.end_step()
        if found:
            return MonitorState(None, found[0])
        state = MonitorState(monitor)
        return self._with_pending(state) if getattr(monitor, "_deadlines", ()) else state

    def _monitor(self, seen: MonitorState | None, found: list[Violated]) -> Any:
        monitor = self._class(self._bounds, found.append, lambda due: None)
        if seen is not None:
            vars(monitor).update(seen.thaw())
        return monitor

    def _with_pending(self, state: MonitorState) -> MonitorState:
        """Fill in ``pending`` with what the monitor would report if every deadline passed.

        It also drops the deadlines that would report nothing. They never lapse without a clock, and
        would make otherwise equal states differ.
        """
        found: list[Violated] = []
        trial = self._monitor(state, found)
        deadlines = list(trial._deadlines)
        kept: list[int] = []
        pending: dict[Hashable, Violated] = {}
        for index, deadline in enumerate(deadlines):
            trial.lapse(*deadline)
            trial._deadlines.clear()
            trial.finish(deadline[0])
            if found and deadline not in deadlines[:index]:
                kept.append(index)
            pending |= {(violated.pair, violated.node): violated for violated in found}
            found.clear()
        if len(kept) < len(deadlines):
            monitor = self._monitor(state, found)
            monitor._deadlines = deque([monitor._deadlines[index] for index in kept])
            state = MonitorState(monitor)
        state.pending = pending
        return state


def judges(
    bounds: Bounds, only: tuple[str, ...] | None = None, known: Mapping[str, Invariant] = INVARIANTS
) -> list[Judge]:
    """Return a ``Judge`` for each invariant that needs no clock, or for those in ``only``."""
    return [
        Judge(invariant.monitor, bounds)
        for name, invariant in known.items()
        if invariant.monitor is not None
        and not invariant.needs_clock
        and (only is None or name in only)
    ]


def cell_of(judge: Judge, start: tuple[Any, ...]) -> Cell:
    """A ``Judge`` as a cell of the global state, after the events of the cluster's start."""
    return Cell(judge.invariant, judge.hear(start), lambda seen, events: judge.hear(events, seen))
