"""Lists the calls and faults that have led to a finding, for its bug report."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Any, Final

from kvpoll.fuzzing.checks.calls import STORE
from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.fuzzing.findings.outcomes import is_probe
from kvpoll.fuzzing.findings.titles import title_of
from kvpoll.reports.viewer import wording
from kvpoll.spec import trace

LINES_MAX: Final = 100
"""An issue on GitHub holds 65,536 characters."""

LINES_BEFORE_VIOLATION: Final = LINES_MAX * 3 // 4

NO_ROOM: Final = 0

OPERATOR_COMMANDS: Final = {
    "flush": "the operator resets the cache",
    "preemption": "the operator preempts all requests",
}
"""The faults that are no failures, and their lines."""

SHOWN: Final = (
    trace.Called,
    trace.FaultBegan,
    trace.FaultEnded,
    trace.NodeStopped,
    trace.WriteLanded,
    trace.WriteSettled,
    trace.Lost,
    trace.Resulted,
    trace.GivenUp,
)


def timeline(finding: Finding) -> Iterator[str]:
    """Yield the lines of a table of what has happened, up to the last violation."""
    events = _shown_events(finding)
    affected = _affected_rooms(finding)
    if affected and not any(is_probe(room) for room in affected):
        events = [event for event in events if not is_probe(room_of(event))]
    if affected and len(events) > LINES_MAX:
        events = [event for event in events if room_of(event) in (NO_ROOM, *affected)]
        yield "(only the affected requests)"
    begin = 0
    if len(events) > LINES_MAX:
        begin = max(0, events.index(finding.violations[0]) - LINES_BEFORE_VIOLATION)
    end = begin + LINES_MAX

    width = max(len("rank"), *(len(event.node) for event in events))
    yield f"time (s)  {'rank':{width}}  room"
    if begin:
        yield f"({begin} earlier lines)"
    for event in events[begin:end]:
        yield f"{event.t:8.3f}  {event.node:{width}}  {room_of(event) or '':4}  {_text_of(event)}"
    if len(events) > end:
        yield f"({len(events) - end} later lines)"


def room_of(event: trace.Event) -> int:
    """Return the room that an event is about, or NO_ROOM."""
    request = getattr(event, "incarnation", None) or getattr(event, "pair", None)
    return int(request[0]) if request else NO_ROOM


def _affected_rooms(finding: Finding) -> set[int]:
    rooms = {room_of(violated) for violated in finding.violations}
    for leaked_rooms in finding.evidence.left.values():
        rooms |= leaked_rooms
    return rooms - {NO_ROOM}


def _shown_events(finding: Finding) -> list[trace.Event]:
    """Return the violations and the events worth a line, in order of time and without repeats."""
    has_calls = any(isinstance(event, trace.Called) for event in finding.events)
    # For a driver that records no calls, show the states of its requests instead.
    kinds: tuple[type, ...] = SHOWN if has_calls else (*SHOWN, trace.Stepped)
    end_t = finding.violations[-1].t
    events: list[Any] = [event for event in finding.events if isinstance(event, kinds)]
    events = [event for event in events if event.t <= end_t and not _is_routine(event)]
    in_order = sorted([*events, *finding.violations], key=lambda event: event.t)
    return [next(repeats) for _, repeats in groupby(in_order, _identity)]


def _is_routine(event: object) -> bool:
    if isinstance(event, trace.WriteSettled):
        return event.ok
    return isinstance(event, trace.FaultEnded) and event.kind in OPERATOR_COMMANDS


def _identity(event: trace.Event) -> object:
    return event.node, room_of(event), event.t, wording.label(event)


def _text_of(event: trace.Event) -> str:
    if isinstance(event, trace.Violated):
        return f">>> {title_of(event)}"
    if isinstance(event, trace.FaultBegan) and event.kind in OPERATOR_COMMANDS:
        return OPERATOR_COMMANDS[event.kind]
    if isinstance(event, trace.Called) and event.call == STORE:
        return f"{wording.label(event)}, by {event.code}"
    return wording.label(event)
