"""Selects from a `Timeline` what the figure shows of one request: states, arrows, faults and marks,
in seconds.

Nothing is drawn or checked here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvpoll.reports.drawing import palette
from kvpoll.reports.drawing.style import Warp, clock, warp
from kvpoll.reports.drawing.timeline import ROLES, Timeline, lane_order, pair_of, pick_focus
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair


class Bar(NamedTuple):
    """A stretch of time in one state. machine: "poll" or "lease". begin_s = end_s for a passing
    state.
    """

    node: str
    machine: str
    state: str
    begin_s: float
    end_s: float


class Arrow(NamedTuple):
    """A message, HTTP request (with its response) or write. kind: "message", "request" or "write".

    * outcome: "arrived", "lost", "failed" or "pending" (the trace ends first; end_s is then the
      trace's end).
    * own: False for another attempt at the same room, or for another request's write into this
      one's pages.
    """

    kind: str
    label: str
    source: str
    target: str
    begin_s: float
    end_s: float
    outcome: str
    own: bool = True


class Fault(NamedTuple):
    """An injected fault: the lanes it struck, the lanes it cut off, and when, within the window."""

    kind: str
    node: str
    struck: tuple[str, ...]
    severed: tuple[str, ...]
    begin_s: float
    end_s: float


class Mark(NamedTuple):
    """A point on a lane. label: its note below the panel, or ""."""

    kind: str
    node: str
    at_s: float
    label: str = ""


class Beat(NamedTuple):
    """A collective that a rank entered. agrees: kind and shape are the same on every rank that
    entered it. label: its kind and shape.
    """

    node: str
    at_s: float
    agrees: bool
    label: str = ""


class Story(NamedTuple):
    """The data of one panel: what happened to the request ``pair`` between ``begin_s`` and
    ``end_s``.

    lanes, roles: the nodes from top to bottom, and the role of each, such as "prefill".
    bars: poll and lease states.
    arrows: messages, HTTP requests and writes.
    beats: collectives.
    violations: the Violated events of this request, and those that name no request.
    healed_s: when the fault phase ended, or None.
    unreleased: the ranks that still hold the request or its pages when the run is over.
    """

    pair: Pair | None
    begin_s: float
    end_s: float
    lanes: tuple[str, ...]
    bars: list[Bar]
    arrows: list[Arrow]
    faults: list[Fault]
    marks: list[Mark]
    beats: list[Beat]
    violations: list[Any]
    healed_s: float | None
    roles: Mapping[str, str] = MappingProxyType({})
    unreleased: tuple[str, ...] = ()

    @property
    def anchors(self) -> list[float]:
        """The times that need space on the axis. Collectives are left out, because a poll loop
        enters them all the time.
        """
        times = [self.begin_s, self.end_s]
        times += [t for bar in self.bars for t in (bar.begin_s, bar.end_s)]
        times += [t for arrow in self.arrows for t in (arrow.begin_s, arrow.end_s)]
        times += [t for fault in self.faults for t in (fault.begin_s, fault.end_s)]
        times += [mark.at_s for mark in self.marks] + [event.t for event in self.violations]
        times += [self.healed_s] if self.healed_s is not None else []
        return sorted({min(max(t, self.begin_s), self.end_s) for t in times})


NOBODY: Final[Pair] = (-1, -1)
"""The placeholder pair for a trace without requests."""

REQUESTS_LIMIT: Final = 24
"""The most HTTP requests that are all drawn. Beyond it, only the first and last of each
kind are.
"""


def bars(events: Sequence[Any], pair: Pair) -> list[Bar]:
    """The poll and lease states of the request ``pair``, (room, attempt), on every rank, in order
    of their end.

    events: a trace's events in time order. Each ``Bar`` has its begin and end in seconds.
    """
    return _bars(Timeline(events), pair)


def _bars(timeline: Timeline, pair: Pair) -> list[Bar]:
    events, spans = timeline.events, (span for span in timeline.spans if span.pair == pair)
    return [
        Bar(span.node, span.machine, span.state, events[span.begin].t, events[span.end].t)
        for span in spans
    ]


def look_of(bar: Bar) -> palette.Look | None:
    """The look of a bar's state; None for a state that is drawn as nothing."""
    return palette.poll_look(bar.state) if bar.machine == "poll" else palette.lease_look(bar.state)


def arrows(events: Sequence[Any], pair: Pair) -> list[Arrow]:
    """Messages, HTTP requests and writes that concern ``pair``, in order of departure.

    HTTP requests name no pair: all of them are returned.
    """
    return sorted(_arrows(Timeline(events), pair), key=_departure)


def _departure(arrow: Arrow) -> tuple[float, float]:
    return arrow.begin_s, arrow.end_s


def _arrows(timeline: Timeline, pair: Pair) -> Iterator[Arrow]:
    foreign = {link for link, owner in timeline.trespasses if owner == pair}
    for link in timeline.links:
        (room, attempt), label = link.pair or pair, link.label
        if link in foreign:
            label = f"write of room {room}" if room != pair[0] else f"write of attempt {attempt}"
        elif link.kind == "message" and room == pair[0] and attempt != pair[1]:
            label = f"{label} (attempt {attempt})"
        elif (room, attempt) != pair:
            continue
        times = timeline.events[link.begin].t, timeline.events[link.end].t
        yield Arrow(
            link.kind,
            label,
            link.source,
            link.target,
            *times,
            link.outcome,
            (room, attempt) == pair,
        )


def lanes(events: Sequence[Any], pair: Pair) -> tuple[str, ...]:
    """The nodes that took part in the request, top to bottom.

    They include the bootstrap servers that were called, and any rank that wrote into the request's
    pages (S1).
    """
    return _lanes(Timeline(events), pair)


def _lanes(timeline: Timeline, pair: Pair) -> tuple[str, ...]:
    events = timeline.events
    nodes: set[str] = set()
    for event in events:
        if pair_of(event) != pair or isinstance(event, trace.Violated):
            continue
        nodes.add(event.node)
        if isinstance(event, trace.Admitted):
            nodes.update(event.prefill, event.decode)
        nodes.update(
            getattr(event, name)
            for name in ("to", "sender", "target", "peer")
            if hasattr(event, name)
        )
    nodes.update(e.server for e in events if isinstance(e, trace.Requested) and e.node in nodes)
    nodes.update(link.source for link, owner in timeline.trespasses if owner == pair)
    servers = {f"B{NodeName.parse(node).number}" for node in nodes}
    nodes.update(e.node for e in events if isinstance(e, trace.FaultBegan) and e.node in servers)
    return tuple(sorted(nodes, key=lambda node: lane_order(node, timeline.roles.get(node, ""))))


def _everybody(events: Sequence[Any]) -> tuple[str, ...]:
    """All processes of a trace that has no request, and those that they called."""
    nodes = {
        event.node for event in events if isinstance(event, trace.NodeStarted | trace.Requested)
    }
    nodes.update(event.server for event in events if isinstance(event, trace.Requested))
    return tuple(sorted(nodes, key=lane_order))


def story(events: Sequence[Any], focus: Pair | None = None) -> Story:
    """Extract the ``Story`` of one request from a trace's events, which must be in time order.

    focus: the request's (room, attempt); the default is that of ``pick_focus``. If the trace has no
    request, the story covers all nodes.
    """
    pair = focus if focus is not None else pick_focus(events)
    if not events:
        return Story(pair, 0.0, 1.0, (), [], [], [], [], [], [], None)
    timeline = Timeline(events)
    taking_part = _lanes(timeline, pair) if pair is not None else _everybody(events)
    pair = pair or NOBODY
    drawn = sorted(_arrows(timeline, pair), key=_departure)
    drawn = [
        arrow for arrow in drawn if arrow.source in taking_part and arrow.target in taking_part
    ]
    violations = [e for e in events if isinstance(e, trace.Violated) and e.pair in (pair, None)]
    begin_s, end_s = _window(events, pair, drawn, violations)
    unreleased = tuple(node for node, held in timeline.unreleased if held == pair)
    if unreleased:
        end_s = events[-1].t
    drawn = _thinned(
        [arrow for arrow in drawn if arrow.begin_s <= end_s and arrow.end_s >= begin_s]
    )
    clipped = [arrow._replace(end_s=min(arrow.end_s, end_s)) for arrow in drawn]
    return Story(
        pair,
        begin_s,
        end_s,
        taking_part,
        [
            bar._replace(end_s=min(bar.end_s, end_s))
            for bar in _bars(timeline, pair)
            if bar.begin_s <= end_s
        ],
        clipped,
        _faults(timeline, taking_part, begin_s, end_s),
        _marks(events, pair, taking_part, begin_s, end_s),
        _beats(timeline, taking_part, begin_s, end_s),
        violations,
        next(
            (e.t for e in events if isinstance(e, trace.Healed) and begin_s <= e.t <= end_s), None
        ),
        {lane: timeline.roles.get(lane) or ROLES.get(lane[:1], "") for lane in taking_part},
        unreleased,
    )


def _window(
    events: Sequence[Any], pair: Pair, drawn: Sequence[Arrow], violations: Sequence[Any]
) -> tuple[float, float]:
    """The time range to draw, in seconds: the request's events, and earlier HTTP requests if there
    are few.
    """
    times = [e.t for e in events if pair_of(e) == pair] + [event.t for event in violations]
    begin_s, end_s = min(times, default=events[0].t), max(times, default=events[-1].t)
    settled = [a.end_s for a in drawn if a.kind != "request" and a.own and a.outcome != "pending"]
    end_s = max([end_s, *settled])
    set_up = [
        arrow.begin_s for arrow in drawn if arrow.kind == "request" and arrow.begin_s < begin_s
    ]
    return min([begin_s, *set_up]) if len(set_up) <= REQUESTS_LIMIT else begin_s, end_s


def _thinned(drawn: list[Arrow]) -> list[Arrow]:
    """At most the first and last of each kind of HTTP request, once there are more than a figure
    can hold.
    """
    if sum(arrow.kind == "request" for arrow in drawn) <= REQUESTS_LIMIT:
        return drawn
    alike: dict[tuple[str, str], list[Arrow]] = defaultdict(list)
    for arrow in drawn:
        if arrow.kind == "request":
            alike[arrow.source, arrow.label].append(arrow)
    kept = {id(group[place]) for group in alike.values() for place in (0, -1)}
    return [arrow for arrow in drawn if arrow.kind != "request" or id(arrow) in kept]


def _faults(
    timeline: Timeline, taking_part: Sequence[str], begin_s: float, end_s: float
) -> list[Fault]:
    found = []
    for outage in timeline.outages:
        since_s, until_s = timeline.events[outage.begin].t, timeline.events[outage.end].t
        struck = tuple(lane for lane in taking_part if lane in outage.struck or lane == outage.node)
        severed = tuple(lane for lane in taking_part if lane in outage.severed)
        if since_s <= end_s and until_s >= begin_s and struck:
            found.append(
                Fault(
                    outage.kind,
                    outage.node,
                    struck,
                    severed,
                    max(since_s, begin_s),
                    min(until_s, end_s),
                )
            )
    return found


def _marks(
    events: Sequence[Any], pair: Pair, taking_part: Sequence[str], begin_s: float, end_s: float
) -> list[Mark]:
    rids = {e.rid for e in events if isinstance(e, trace.Admitted) and e.pair == pair}
    found = ((e, _mark(e, pair, rids)) for e in events if begin_s <= e.t <= end_s)
    return [
        Mark(kind_and_label[0], node, event.t, kind_and_label[1])
        for event, kind_and_label in found
        if kind_and_label is not None
        for node in taking_part
        if trace.is_of(node, event.node)
    ]


def _mark(event: Any, pair: Pair, rids: set[str]) -> tuple[str, str] | None:
    """Kind and label of the mark that stands for an event, or None. An engine's event marks all its
    ranks.
    """
    match event:
        case trace.NodeStopped():
            return "stopped", ""
        case trace.NodeStarted() if event.t > 0:
            return "started", ""
        case trace.LoopStopped():
            return "loop stopped", f"{event.loop} loop stopped: {event.cause}"
        case trace.IllegalFactRaised() if event.incarnation.pair == pair:
            return "illegal fact", f"illegal fact {event.fact} in {event.state}"
        case trace.Committed() if event.incarnation.pair == pair:
            return "decoding starts", ""
        case trace.Admitted() if event.pair == pair:
            return "admitted", ""
        case trace.Resulted() if event.pair == pair:
            told = "" if event.ok else f"client told: {event.cause or 'no cause'}"
            return "answered" if event.ok else "refused", told
        case trace.Decided() if event.rid in rids:
            return f"agreed: {event.outcome}", ""
    return None


def _collective_label(event: trace.CollectiveEntered) -> str:
    shape = event.shape
    if isinstance(shape, tuple | list):
        shape = ", ".join(map(str, shape)) or "empty"
    return f"{event.kind} ({shape})"


def _beats(
    timeline: Timeline, taking_part: Sequence[str], begin_s: float, end_s: float
) -> list[Beat]:
    return [
        Beat(event.node, event.t, index not in timeline.mismatches, _collective_label(event))
        for index, event in enumerate(timeline.events)
        if isinstance(event, trace.CollectiveEntered)
        and event.node in taking_part
        and begin_s <= event.t <= end_s
    ]


# --- the time axes of a figure --------------------------------------------------------------------

_SHARED_LEAST: Final = 0.45
"""A common axis is worth it while every panel uses at least this share of it."""


def axes_of(stories: Sequence[Story]) -> list[Warp]:
    """The time axis of each panel. All share one, unless that would leave a panel mostly empty."""
    joint = warp(t for told in stories for t in told.anchors)
    if all(joint(told.end_s) - joint(told.begin_s) >= _SHARED_LEAST for told in stories):
        return [joint] * len(stories)
    return [warp(told.anchors) for told in stories]


def findings(told: Story, most: int = 6) -> list[str]:
    """One line per violated invariant and node, with a count of repeats. Lines beyond ``most`` are
    only counted.
    """
    first: dict[tuple[str, str], Any] = {}
    count: dict[tuple[str, str], int] = defaultdict(int)
    for event in told.violations:
        key = (event.invariant, event.node)
        first.setdefault(key, event)
        count[key] += 1
    lines = [
        f"{event.invariant} at {clock(event.t, 0.001)} s, {event.node}: "
        f"{event.evidence.plain()}" + (f" (and {count[key] - 1} more)" if count[key] > 1 else "")
        for key, event in first.items()
    ]
    return lines if len(lines) <= most else [*lines[:most], f"and {len(lines) - most} more"]
