"""Picks the events around one request from the recordings, as one trace for ``kvpoll view``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.findings import classify
from kvpoll.engines.watch.checks.outcomes import Outcome
from kvpoll.engines.watch.checks.ranks import Rank
from kvpoll.engines.watch.checks.recordings import Recordings
from kvpoll.engines.watch.checks.report import Report
from kvpoll.spec import trace
from kvpoll.spec.messages import known_messages

CONTEXT_S: Final = 2.0
OTHER_ROOMS_MAX: Final = 20
"""So many other rooms are shown too, if they were opened this close to the incident."""

SUFFERED: Final = {
    "unread": "was never read",
    "recomputed": "was computed again",
    "abandoned": "waited for its KV in vain",
}

Progress = Callable[[float, float], None]


class Incident(NamedTuple):
    """The events are in order of time, and name the ranks as the report does.

    started: the wall clock at their time 0, on the host of the incident.
    suffering: if the incident is a request that failed or hung, its event and a sentence about it.
    """

    events: list[Any]
    report: Report
    started: float | None = None
    suffering: tuple[int, str] | None = None


def incident(inputs: Sequence[str], wanted: str | None, progress: Progress) -> Incident:
    """Read the recordings twice: to find the incident, and to keep its rooms. Raises BadInput.

    wanted: the id or room of a request. By default it is the first that may have got wrong KV, or
        else that of the first violation, or else one that failed or hung, or else the latest.
    """
    search = _Search(wanted)
    first = Recordings(inputs, collect=search.add, progress=progress)
    report = first.finish()
    focus = search.focus
    if focus is None:
        return Incident([], report)
    origins = {rank.name: origin for rank, origin in first.origins().items()}
    victim = None
    if not (focus.text and focus.rooms):
        candidates = (each for each in _victims(report) if not wanted or each.room in focus.rooms)
        victim = next(candidates, None)
    selection = _Selection(focus, victim, origins)
    second = Recordings(inputs, collect=selection.add, progress=progress)
    second.finish()
    events = list(_as_one_trace(selection.events, second.ranks, wanted))
    node = (victim or focus).node
    began_t = min((event.t for _, event in selection.events), default=0.0)
    started = report.ranks[node].started + began_t - origins[node]
    return Incident(events, report, started, victim and _suffering(victim, events))


class _Victim(NamedTuple):
    """A request that has failed or hung: where and when, and a sentence about it."""

    room: int
    node: str
    t: float
    text: str


def _victims(report: Report) -> Iterator[_Victim]:
    """Yield the requests that have suffered: those of an outage, of a hang, and then the others."""
    yield from (_failed(outage.first) for outage in report.outages)
    for wait in sorted(report.waits, key=lambda wait: -wait.longest_s):
        waiting = {each.admitted.rid: each for each in wait.rank.open.values() if each.admitted}
        for request_id in filter(waiting.__contains__, wait.ids):
            transfer = waiting[request_id]
            assert transfer.admitted is not None
            waited = f"has waited {wait.rank.t - transfer.since_t:.0f} s on {wait.node}"
            text = f"Request {request_id} {waited} for {wait.awaited}."
            yield _Victim(transfer.admitted.pair[0], wait.node, transfer.since_t, text)
    yield from map(_failed, report.suffered)


def _failed(outcome: Outcome) -> _Victim:
    node = outcome.ended.rank.name
    what = SUFFERED.get(outcome.result, "failed")
    known = known_messages().get(outcome.cause)
    text = f"Request {outcome.id} {what} on {node} ({outcome.cause})."
    return _Victim(outcome.room, node, outcome.ended.t, f"{text} {known.means}" if known else text)


def _suffering(victim: _Victim, events: Sequence[Any]) -> tuple[int, str] | None:
    """Return the step in which the request failed on its rank, or else its last event there."""
    own = [
        index
        for index, event in enumerate(events)
        if event.node == victim.node and _room_of(event) == victim.room
    ]
    failures = [index for index in own if getattr(events[index], "poll_after", "") == "Failed"]
    return ((failures[0] if failures else own[-1]), victim.text) if own else None


def _room_of(event: Any) -> int | None:
    pair = getattr(event, "pair", None) or getattr(event, "incarnation", None)
    return pair[0] if pair else None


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

    def __init__(self, focus: _Focus, victim: _Victim | None, origins: dict[str, float]) -> None:
        self.events: list[tuple[Rank, Any]] = []
        self._origins = origins
        centre = victim or focus
        self._focus_t = origins[centre.node] + centre.t
        self._violation = (focus.node, focus.t, focus.text)
        self._rooms = {victim.room} if victim else set(focus.rooms)
        self._rooms_max = len(self._rooms) + OTHER_ROOMS_MAX
        self._writes: set[tuple[Rank, int]] = set()

    def add(self, rank: Rank, event: Any) -> None:
        t = self._origins.get(rank.name, rank.header.started) + event.t
        is_near = abs(t - self._focus_t) <= CONTEXT_S
        room = _room_of(event)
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
            is_kept = is_near if room is None else room in self._rooms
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
