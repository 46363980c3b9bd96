"""The events of a short run as lines that a person can follow."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvpoll.spec import trace


def steps_of(events: Iterable[Any]) -> tuple[str, ...]:
    """One line for each request, fault, change of a request's state and result. Other events are
    left out.
    """
    names: dict[int, str] = {}
    lines = []
    for event in events:
        if text := _describe(event, names):
            lines.append(f"{event.t:8.3f} s  {event.node}: {text}")
        if isinstance(event, trace.Admitted):
            first = names.setdefault(event.pair[0], event.rid)
            if first != event.rid:
                # Ranks may confuse the requests of one room, so later steps name only the room.
                names[event.pair[0]] = _room_of(first)
    return tuple(lines)


def _room_of(name: str) -> str:
    return "the room of " + name.removeprefix("the room of ")


def _describe(event: Any, names: Mapping[int, str]) -> str | None:
    def named(room: int) -> str:
        return names.get(room, f"room {room}")

    match event:
        case trace.Admitted() if event.pair[0] in names:
            return f"request {event.rid} arrives in {_room_of(named(event.pair[0]))}"
        case trace.Admitted():
            return f"request {event.rid} arrives"
        case trace.FaultBegan() | trace.FaultEnded():
            return (
                f"fault {event.kind} {'begins' if isinstance(event, trace.FaultBegan) else 'ends'}"
            )
        case trace.Stepped() if event.poll_before != event.poll_after:
            cause = f" ({event.cause})" if event.poll_after == "Failed" else ""
            change = f"from {event.poll_before} to {event.poll_after}{cause}"
            return f"{event.fact} moves {named(event.incarnation.room)} {change}"
        case trace.IllegalFactRaised():
            return f"{event.fact} is illegal for {named(event.incarnation.room)} in {event.state}"
        case trace.GivenUp():
            return f"{named(event.pair[0])} is aborted ({event.cause})"
        case trace.Resulted():
            return f"request {event.rid} {'succeeds' if event.ok else f'fails ({event.cause})'}"
        case trace.LoopStopped():
            return f"the {event.loop} loop stops ({event.cause})"
    return None
