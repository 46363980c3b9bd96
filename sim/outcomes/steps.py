"""The events of a short run as lines that a person can follow."""

from __future__ import annotations

from collections.abc import Iterable

from kvpoll.spec import trace


def steps_of(events: Iterable[trace.Event]) -> tuple[str, ...]:
    """Return a line for each request, fault, change of a request's state, and result."""
    rooms = _RoomNames()
    lines = []
    for event in events:
        if text := _describe(event, rooms):
            lines.append(f"{event.t:8.3f} s  {event.node}: {text}")
        if isinstance(event, trace.Admitted):
            rooms.admit(event)
    return tuple(lines)


class _RoomNames:
    """Names each room after its request, since room numbers mean nothing to a reader."""

    def __init__(self) -> None:
        self.first_request: dict[int, str] = {}
        self._shared: set[int] = set()

    def admit(self, event: trace.Admitted) -> None:
        room, _ = event.pair
        if self.first_request.setdefault(room, event.rid) != event.rid:
            self._shared.add(room)

    def name(self, room: int) -> str:
        if room not in self.first_request:
            return f"room {room}"
        rid = self.first_request[room]
        # Ranks may confuse the requests of one room, so a step cannot be ascribed to either.
        return f"the room of {rid}" if room in self._shared else rid


def _describe(event: trace.Event, rooms: _RoomNames) -> str | None:
    """Describe an event, or return None if it is left out."""
    match event:
        case trace.Admitted(pair=(room, _)) if room in rooms.first_request:
            return f"request {event.rid} arrives in the room of {rooms.first_request[room]}"
        case trace.Admitted():
            return f"request {event.rid} arrives"
        case trace.FaultBegan():
            return f"fault {event.kind} begins"
        case trace.FaultEnded():
            return f"fault {event.kind} ends"
        case trace.Stepped() if event.poll_before != event.poll_after:
            cause = f" ({event.cause})" if event.poll_after == "Failed" else ""
            change = f"from {event.poll_before} to {event.poll_after}{cause}"
            return f"{event.fact} moves {rooms.name(event.incarnation.room)} {change}"
        case trace.IllegalFactRaised():
            request = rooms.name(event.incarnation.room)
            return f"{event.fact} is illegal for {request} in {event.state}"
        case trace.GivenUp(pair=(room, _)):
            return f"{rooms.name(room)} is aborted ({event.cause})"
        case trace.Resulted(ok=True):
            return f"request {event.rid} succeeds"
        case trace.Resulted():
            return f"request {event.rid} fails ({event.cause})"
        case trace.LoopStopped():
            return f"the {event.loop} loop stops ({event.cause})"
    return None
