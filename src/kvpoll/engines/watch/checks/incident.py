"""Picks the events around one request from the recordings, as one trace for ``kvpoll view``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.findings import classify
from kvpoll.engines.watch.checks.ranks import Rank
from kvpoll.engines.watch.checks.recordings import Recordings
from kvpoll.engines.watch.checks.report import Report
from kvpoll.spec import trace

CONTEXT_S: Final = 2.0
OTHER_ROOMS_MAX: Final = 20
"""So many other rooms are shown too, if they were opened this close to the incident."""

Progress = Callable[[float, float], None]


class Incident(NamedTuple):
    """The events are in order of time, and name the ranks as the report does."""

    events: list[Any]
    report: Report


def incident(inputs: Sequence[str], wanted: str | None, progress: Progress) -> Incident:
    """Read the recordings twice: to find the incident, and to keep its rooms. Raises BadInput.

    wanted: the id or room of a request. By default it is the first that may have got wrong KV, or
        else that of the first violation, or else the latest.
    """
    search = _Search(wanted)
    first = Recordings(inputs, collect=search.add, progress=progress)
    report = first.finish()
    if search.focus is None:
        return Incident([], report)
    origins = {rank.name: origin for rank, origin in first.origins().items()}
    selection = _Selection(search.focus, origins)
    second = Recordings(inputs, collect=selection.add, progress=progress)
    second.finish()
    return Incident(list(_as_one_trace(selection.events, second.ranks, wanted)), report)


class _Focus(NamedTuple):
    """A moment on one rank, its rooms, and the text of its violation. The highest priority wins."""

    priority: int
    node: str
    t: float
    rooms: set[int]
    text: str = ""


class _Search:
    def __init__(self, wanted: str | None) -> None:
        self.focus: _Focus | None = None
        self._wanted = wanted

    def add(self, rank: Rank, event: Any) -> None:
        priority = self.focus.priority if self.focus else 0
        if isinstance(event, trace.Admitted):
            room = event.pair[0]
            if not priority and self._wanted in (None, event.rid, str(room)):
                self.focus = _Focus(0, rank.name, event.t, {room})
        elif isinstance(event, trace.Violated):
            rooms = {room for room, _ in event.evidence.pairs}
            if event.pair:
                rooms.add(event.pair[0])
            if self._wanted and (self.focus is None or rooms.isdisjoint(self.focus.rooms)):
                return
            kind, _ = classify(event)
            found = _Focus(2 if kind.harm == "likely" else 1, rank.name, event.t, rooms, event.text)
            if found.priority > priority:
                self.focus = found


class _Selection:
    """Keeps the events of the incident's rooms and of a few others, on one clock."""

    def __init__(self, focus: _Focus, origins: dict[str, float]) -> None:
        self.events: list[tuple[Rank, Any]] = []
        self._origins = origins
        self._focus_t = origins[focus.node] + focus.t
        self._violation = (focus.node, focus.t, focus.text)
        self._rooms = set(focus.rooms)
        self._rooms_max = len(focus.rooms) + OTHER_ROOMS_MAX
        self._writes: set[tuple[Rank, int]] = set()

    def add(self, rank: Rank, event: Any) -> None:
        t = self._origins.get(rank.name, rank.header.started) + event.t
        is_near = abs(t - self._focus_t) <= CONTEXT_S
        pair = getattr(event, "pair", None) or getattr(event, "incarnation", None)
        if isinstance(event, trace.Admitted) and is_near and len(self._rooms) < self._rooms_max:
            self._rooms.add(event.pair[0])
        if isinstance(event, trace.WriteSettled):
            is_kept = (rank, event.write) in self._writes
        elif isinstance(event, trace.Violated):
            # The page leads with its first violation, and a long write repeats its own.
            is_kept = (rank.name, event.t, event.text) == self._violation
        elif isinstance(event, trace.Marked):
            is_kept = is_near and event.mark != recording.ALIVE
        else:
            is_kept = pair[0] in self._rooms if pair else is_near
        if is_kept:
            if isinstance(event, trace.WritePosted):
                self._writes.add((rank, event.write))
            self.events.append((rank, _changed(event, t=t)))


def _changed(event: Any, **fields: Any) -> Any:
    copy = event._replace(**fields)
    return copy.with_evidence(event.evidence) if isinstance(event, trace.Violated) else copy


def _as_one_trace(
    events: list[tuple[Rank, Any]], ranks: Sequence[Rank], wanted: str | None
) -> Iterator[Any]:
    """Yield the events with the ranks' names, and with the fields that no rank knows alone."""
    events.sort(key=lambda each: each[1].t)
    names = {rank.header.node: rank.name for rank in ranks}
    readers = {
        event.incarnation.room: rank.name
        for rank, event in reversed(events)
        if isinstance(event, trace.Delivered) and event.message == recording.OFFER
    }
    # A request has an id on each side. The page shows the one that was asked for, or decode's.
    admitted = [event for _, event in events if isinstance(event, trace.Admitted)]
    admitted.sort(key=lambda event: (event.rid == wanted, bool(event.decode)))
    request_ids = {event.pair: event.rid for event in admitted}
    numbers: dict[tuple[object, ...], int] = {}
    pages: dict[tuple[str, int], tuple[int, ...]] = {}

    def number(*key: object) -> int:
        return numbers.setdefault(key, len(numbers))

    def name(address: str, room: int) -> str:
        return (
            readers.get(room, "R") if address == recording.ANYONE else names.get(address, address)
        )

    for rank, event in events:
        node = rank.name if event.node == rank.header.node else names.get(event.node, event.node)
        fields: dict[str, Any] = {"t": event.t - events[0][1].t, "node": node}
        room = event.incarnation.room if hasattr(event, "incarnation") else 0
        match event:
            case trace.Admitted():
                is_decode = bool(event.decode)
                fields["rid"] = request_ids[event.pair]
                fields["prefill"] = () if is_decode else (node,)
                fields["decode"] = (node,) if is_decode else ()
            case trace.Reserved():
                pages[node, room] = event.pages
            case trace.Released():
                fields["pages"] = pages.get((node, room), ())
            case trace.Sent():
                fields["to"] = name(event.to, room)
                fields["serial"] = number(node, fields["to"], room, event.serial)
            case trace.Delivered():
                fields["sender"] = name(event.sender, room)
                fields["serial"] = number(fields["sender"], node, room, event.serial)
            case trace.WritePosted():
                fields["target"] = name(event.target, room)
                fields["target_pages"] = pages.get((fields["target"], room), ())
                fields["write"] = number(rank, event.write)
            case trace.WriteSettled():
                fields["write"] = number(rank, event.write)
        yield _changed(event, **fields)
