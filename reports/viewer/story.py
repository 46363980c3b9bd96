"""Finds the turning points of a run that no single event states: where a fault has struck, where a
rank has given up, and what the requests have suffered.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.sim.inputs.faults import table
from kvpoll.spec import trace
from kvpoll.spec.evidence.liveness import ProbeUnanswered
from kvpoll.spec.invariants.catalogue import Severity, with_severity

STRIKE_MARK: Final = "fault:"

MARKED_ONCE: Final = ("server_errors", "duplicate_messages")
"""These effects act on a share of the traffic, but the trace marks only their first hit."""

NEIGHBOURS_MAX: Final = 50

REGISTRATION: Final = "PUT /route"
GIVEN_UP_AFTER_S: Final = 60.0
"""A rank that has not tried again for so long has given up. The reference waits for 30 s."""


class Story:
    """The turning points of a timeline. Each collection has the indexes of events.

    * armed: the beginnings and ends of the faults that wait for a request, message or write.
    * strikes: the kind of fault that has its effect at an event other than its beginning.
    * blows: all events at which a fault has its effect, in order.
    * last_tries: the failed registrations after which a running rank never tries again.
    * overdue: for an unanswered request that is reported only when the run ends, its deadline.
    * harm: the first outage, else the first hang, else the first failed request, else None.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self.armed: set[int] = set()
        self.strikes: dict[int, str] = {}
        self.blows: list[int] = []
        self._find_faults()
        self.last_tries = set(self._last_tries())
        self.overdue = self._overdue()
        self.harm = self._harm()

    def label(self, index: int, plain: str) -> str:
        """Add an event's part in the story to its label."""
        event = self._timeline.events[index]
        if index in self.strikes:
            strikes = f"{self.strikes[index]} strikes"
            return strikes if isinstance(event, trace.Marked) else f"{strikes}: {plain}"
        if index in self.armed:
            change = "armed" if isinstance(event, trace.FaultBegan) else "disarmed"
            return f"fault is {change}: {event.kind}"
        return f"gives up after {plain}" if index in self.last_tries else plain

    def _find_faults(self) -> None:
        events = self._timeline.events
        began: dict[str, int] = {}
        blows = set()
        for index, event in enumerate(events):
            if isinstance(event, trace.FaultBegan):
                began[event.kind] = index
                blows.add(index)
            elif isinstance(event, trace.Marked) and event.mark.startswith(STRIKE_MARK):
                kind = event.mark.removeprefix(STRIKE_MARK)
                if kind in began and (_picks(kind) or event.t > events[began[kind]].t):
                    self.strikes[self._struck(index) if _picks(kind) else index] = kind
                    blows.discard(began[kind])
        picking = set(filter(_picks, self.strikes.values()))
        for index, event in enumerate(events):
            if isinstance(event, trace.FaultBegan | trace.FaultEnded) and event.kind in picking:
                self.armed.add(index)
        self.blows = sorted({*blows, *self.strikes} - self.armed)

    def _struck(self, mark: int) -> int:
        """Return the first event of the request that a fault has picked, or else the mark.

        A mark names only the fault's target. The events of the same instant tell rank and request.
        """
        timeline = self._timeline
        events = timeline.events
        lanes = timeline.lanes_of(events[mark].node) or tuple(timeline.roles)
        subjects = {
            index: (events[index].node, timeline.pairs[index])
            for index in self._same_instant(mark)
            if timeline.pairs[index] and events[index].node in lanes
            if not isinstance(events[index], trace.Violated)
        }
        nearest = next(iter(subjects.values()), None)
        return min((index for index in subjects if subjects[index] == nearest), default=mark)

    def _same_instant(self, index: int) -> Iterator[int]:
        """Yield the neighbours of an event that have its time: those before it, then the others."""
        events = self._timeline.events
        for step in (-1, 1):
            for other in range(index + step, index + step * NEIGHBOURS_MAX, step):
                if not 0 <= other < len(events) or events[other].t != events[index].t:
                    break
                yield other

    def _last_tries(self) -> Iterator[int]:
        events = self._timeline.events
        failed: dict[str, int] = {}
        for index, event in enumerate(events):
            is_registration = getattr(event, "route", "") == REGISTRATION
            if is_registration and isinstance(event, trace.Answered) and event.status != 200:
                failed[event.node] = index
            elif is_registration:
                failed.pop(event.node, None)
            elif isinstance(event, trace.NodeStopped):
                stopped = [failed.pop(node) for node in [*failed] if trace.is_of(node, event.node)]
                yield from (at for at in stopped if event.t - events[at].t >= GIVEN_UP_AFTER_S)
        yield from (at for at in failed.values() if events[-1].t - events[at].t >= GIVEN_UP_AFTER_S)

    def _overdue(self) -> dict[int, float]:
        """Only the end of a run shows that a request has waited behind one that never ends."""
        events = self._timeline.events
        admitted_t = {event.rid: event.t for event in events if isinstance(event, trace.Admitted)}
        deadlines = {}
        for index in self._timeline.blamed:
            evidence = events[index].evidence
            if isinstance(evidence, ProbeUnanswered) and events[index].t == events[-1].t:
                deadlines[index] = admitted_t.get(evidence.rid, math.inf) + evidence.bound_s
        return {index: t for index, t in deadlines.items() if t < events[-1].t}

    def _harm(self) -> int | None:
        events = self._timeline.events
        for severity in (Severity.OUTAGE, Severity.HANG):
            invariants = with_severity(severity)
            found = [at for at in self._timeline.blamed if events[at].invariant in invariants]
            if found:
                return min(found, key=lambda at: self.overdue.get(at, events[at].t))
        for index, event in enumerate(events):
            if isinstance(event, trace.Resulted) and not event.ok:
                return index
        return None


def _picks(kind_name: str) -> bool:
    """Whether a fault does nothing until it picks a request, a message or a write."""
    kind = table().get(kind_name)
    if kind is None or kind.effect in MARKED_ONCE:
        return False
    return "share" in kind.parameters or "count" in kind.parameters
