"""The events of a short run as lines that a person can follow."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvpoll.spec import trace


def steps_of(events: Iterable[Any]) -> tuple[str, ...]:
    """One line for each request, fault, change of a request's state and result. Other events are left out."""
    return tuple(f"{event.t:8.3f} s  {event.node}: {text}" for event in events if (text := _describe(event)))


def _describe(event: Any) -> str | None:
    match event:
        case trace.Admitted():
            return f"request {event.rid} arrives and gets room {event.pair[0]}"
        case trace.FaultBegan() | trace.FaultEnded():
            return f"fault {event.kind} {'begins' if isinstance(event, trace.FaultBegan) else 'ends'}"
        case trace.Stepped() if event.poll_before != event.poll_after:
            cause = f" ({event.cause})" if event.poll_after == "Failed" else ""
            change = f"from {event.poll_before} to {event.poll_after}{cause}"
            return f"{event.fact} moves room {event.incarnation.room} {change}"
        case trace.IllegalFactRaised():
            return f"{event.fact} is illegal for room {event.incarnation.room} in {event.state}"
        case trace.GivenUp():
            return f"room {event.pair[0]} is aborted ({event.cause})"
        case trace.Resulted():
            return f"request {event.rid} {'succeeds' if event.ok else f'fails ({event.cause})'}"
        case trace.LoopStopped():
            return f"the {event.loop} loop stops ({event.cause})"
    return None
