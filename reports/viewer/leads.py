"""Finds the events that lead to a violation, which the page marks.

They are read from the order of the events. They show where to look, and prove nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvpoll.reports.drawing.timeline import Link, Timeline
from kvpoll.spec import trace
from kvpoll.spec.invariants.catalogue import Severity, with_severity
from kvpoll.spec.trace import Pair

ABOUT_PAGES: Final = with_severity(Severity.WRONG_KV, Severity.LATE_WRITE)

REPORTED_BY: Final = {
    "R1": (trace.Surveyed, "never released"),
    "L6": (trace.Stalled, "blocks here"),
    "S10": (trace.LoopStopped, "stops here"),
}

Leads = dict[int, str]
"""Maps an event's index to its part in a violation."""


def leads_of(timeline: Timeline) -> dict[int, Leads]:
    """Return the leads of the first violation of each invariant, by its index."""
    first: dict[str, int] = {}
    for index in timeline.blamed:
        first.setdefault(timeline.events[index].invariant, index)
    return {index: _leads(timeline, index) for index in first.values()}


def _leads(timeline: Timeline, violation: int) -> Leads:
    if entries := timeline.collective_before(violation):
        return dict.fromkeys(entries, "ranks differ")
    pair = timeline.blamed[violation]
    leads = _node_leads(timeline, violation)
    if pair is None:
        return leads
    if timeline.events[violation].invariant in ABOUT_PAGES:
        leads |= _page_leads(timeline, violation, pair)
    return leads or _last_step(timeline, violation, pair)


def _node_leads(timeline: Timeline, violation: int) -> Leads:
    """Return what the node itself has reported at the moment of the violation."""
    violated = timeline.events[violation]
    if violated.invariant not in REPORTED_BY:
        return {}
    kind, part = REPORTED_BY[violated.invariant]
    for index in reversed(range(violation)):
        event = timeline.events[index]
        if event.t < violated.t:
            break
        if isinstance(event, kind) and event.node == violated.node:
            return {index: part}
    return {}


def _page_leads(timeline: Timeline, violation: int, pair: Pair) -> Leads:
    """Return an early release with the write that it endangers, or else the request's writes."""
    foreign = [link for link, owner in timeline.trespasses if owner == pair]
    own = [link for link in timeline.links if link.kind == "write" and link.pair == pair]
    writes = [link for link in foreign + own if link.begin < violation]
    for write in writes:
        for release in _early_releases(timeline, write, violation):
            return {release: "freed too early", write.begin: "uses those pages"}
    node = timeline.events[violation].node
    return {write.begin: "fills the pages" for write in writes if write.target == node}


def _early_releases(timeline: Timeline, write: Link, violation: int) -> Iterator[int]:
    """Yield the releases of a write's source or target pages that precede its end."""
    posted = timeline.events[write.begin]
    for node, pages in ((write.target, posted.target_pages), (write.source, posted.source_pages)):
        # Another attempt in the room may have owned the source, as when decode alone retries.
        for index in reversed(range(min(write.end, violation))):
            event = timeline.events[index]
            if event.node != node or not _is_in_room(timeline.pairs[index], write.pair):
                continue
            if _takes_pages(event) and index < write.begin:
                break
            if not isinstance(event, trace.Released) or event.pool != "kv":
                continue
            # A connector's trace does not list the pages of a release.
            is_whole = not event.pages and (
                node == write.source or timeline.pairs[index] == write.pair
            )
            if is_whole or not set(pages).isdisjoint(event.pages):
                yield index


def _is_in_room(one: Pair | None, other: Pair | None) -> bool:
    return one is not None and other is not None and one[0] == other[0]


def _takes_pages(event: trace.Event) -> bool:
    if isinstance(event, trace.Stepped):
        return event.fact == "RequestOpened"
    return isinstance(event, trace.Reserved | trace.Computed)


def _last_step(timeline: Timeline, violation: int, pair: Pair) -> Leads:
    """Return the request's last step on the node, else its first failure or last step anywhere."""
    events = timeline.events
    steps = [
        index
        for index in range(violation)
        if timeline.pairs[index] == pair and isinstance(events[index], trace.Stepped | trace.Called)
    ]
    local = [index for index in steps if trace.is_of(events[index].node, events[violation].node)]
    failures = [index for index in steps if getattr(events[index], "poll_after", "") == "Failed"]
    if failures and not local:
        return {failures[0]: "fails first"}
    return dict.fromkeys((local or steps)[-1:], "last step")
