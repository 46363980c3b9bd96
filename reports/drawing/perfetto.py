"""Exports timelines in Perfetto's protobuf format, for https://ui.perfetto.dev and its trace
processor.

Each run is a group with one group per lane. A lane has a track of instant events, joined by flows
for messages, HTTP requests and writes, and tracks of slices for poll states, lease states, page
ownership and faults.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

from perfetto.protos.perfetto.trace.perfetto_trace_pb2 import Trace, TrackDescriptor, TrackEvent

from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.reports.viewer import wording


def export(runs: Mapping[str, Timeline]) -> bytes:
    """The bytes of a Perfetto trace with these runs, by name."""
    writer = _Writer()
    for name, timeline in runs.items():
        writer.add(name, timeline)
    return bytes(writer.trace.SerializeToString())


class _Writer:
    """Appends packets to one trace. Tracks and flows share one sequence of ids."""

    def __init__(self) -> None:
        self.trace = Trace()
        self._ids = count(1)

    def add(self, name: str, timeline: Timeline) -> None:
        run = self._track(name)
        groups = {
            lane: self._track(f"{lane} {role}".strip(), run)
            for lane, role in timeline.roles.items()
        }
        tracks = {lane: self._track("events", group) for lane, group in groups.items()}
        self._instants(timeline, tracks, self._track("cluster", run))
        # Slices on one track must nest, so overlapping ones get sibling tracks, which Perfetto
        # merges by their name.
        busy_until: dict[tuple[str, str], dict[int, int]] = defaultdict(dict)
        for begin, end, lane, kind, label in sorted(_slices(timeline)):
            if lane in groups:
                siblings = busy_until[lane, kind]
                free = next((track for track, until in siblings.items() if until <= begin), None)
                track = free or self._track(kind, groups[lane])
                siblings[track] = end
                self._event(
                    timeline.events[begin].t, track, TrackEvent.TYPE_SLICE_BEGIN
                ).name = _text(label)
                self._event(timeline.events[end].t, track, TrackEvent.TYPE_SLICE_END)

    def _instants(self, timeline: Timeline, tracks: Mapping[str, int], cluster: int) -> None:
        instants = []
        for event, pair in zip(timeline.events, timeline.pairs, strict=True):
            instant = self._event(event.t, tracks.get(event.node, cluster), TrackEvent.TYPE_INSTANT)
            instant.name = _text(wording.label(event))
            instant.categories.append(type(event).__name__)
            about = {"node": event.node, **({"request": timeline.names[pair]} if pair else {})}
            for heading, value in (about | wording.facts(event)).items():
                instant.debug_annotations.add(name=_text(heading), string_value=_text(value))
            instants.append(instant)
        for link in timeline.links:
            if link.outcome != "pending" and link.begin < link.end:
                flow = next(self._ids)
                instants[link.begin].flow_ids.append(flow)
                instants[link.end].terminating_flow_ids.append(flow)

    def _track(self, name: str, parent: int | None = None) -> int:
        uuid = next(self._ids)
        track = TrackDescriptor(
            uuid=uuid, parent_uuid=parent, name=_text(name), sibling_order_rank=uuid
        )
        track.child_ordering = TrackDescriptor.EXPLICIT
        self.trace.packet.add(track_descriptor=track)
        return uuid

    def _event(self, t: float, track: int, kind: Any) -> Any:
        event = self.trace.packet.add(
            timestamp=max(0, round(t * 1e9)), trusted_packet_sequence_id=1
        ).track_event
        event.type, event.track_uuid = kind, track
        return event


def _slices(timeline: Timeline) -> Iterator[tuple[int, int, str, str, str]]:
    """(begin, end, lane, track name, label) of everything that lasts."""
    for span in timeline.spans:
        yield (
            span.begin,
            span.end,
            span.node,
            span.machine,
            f"{span.state} ({timeline.names[span.pair]})",
        )
    for hold in timeline.holds:
        label = f"{wording.pages_of(hold.pool, hold.pages)} ({timeline.names[hold.pair]})"
        yield hold.begin, hold.end, hold.node, "pages", label
    for outage in timeline.outages:
        yield from (
            (outage.begin, outage.end, lane, "faults", outage.kind) for lane in outage.struck
        )


def _text(text: str) -> str:
    """Replace lone surrogates, which an undecodable file name can contain and protobuf refuses."""
    return text.encode(errors="replace").decode()
