"""Reads from a run's events what became of each request."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from kvpoll.fuzzing.case import ROOM_BASE
from kvpoll.fuzzing.playing.player import PROBE_ROOMS
from kvpoll.spec import trace


@dataclass
class Outcome:
    """What the client of one request has got.

    * attempt: counts the requests and retries of its room from 0.
    * is_probe: the fuzzer has sent it after the case's steps.
    * after_s: the time from sending it to its answer.
    * cause: why it has failed.
    * excuse: what was done to this request before its answer that allows it to fail.
    """

    room: int
    attempt: int
    is_probe: bool
    result: Literal["served", "failed", "unanswered"] = "unanswered"
    after_s: float | None = None
    cause: str | None = None
    excuse: str | None = None

    def __str__(self) -> str:
        kind = "probe" if self.is_probe else "request"
        text = f"{kind} in room {self.room}"
        if self.attempt:
            text += f", attempt {self.attempt}"
        text += f": {self.result}"
        if self.after_s is not None:
            text += f" after {self.after_s:g} s"
        if self.cause:
            text += f" ({self.cause})"
        if self.excuse and self.result == "failed":
            text += f"; excused: {self.excuse}"
        return text


def is_probe(room: int) -> bool:
    """Return whether a room is that of a request which the fuzzer sends after a case's steps."""
    return room >= ROOM_BASE + PROBE_ROOMS


def outcomes_in(events: Iterable[object]) -> list[Outcome]:
    """Return the outcome of each request, in the order in which they were sent."""
    outcomes: list[Outcome] = []
    unanswered: dict[trace.Pair, Outcome] = {}
    sent_t: dict[trace.Pair, float] = {}
    for event in events:
        match event:
            case trace.Admitted():
                room, attempt = event.pair
                outcome = Outcome(room=room, attempt=attempt, is_probe=is_probe(room))
                outcomes.append(outcome)
                unanswered[event.pair] = outcome
                sent_t[event.pair] = event.t
            case trace.GivenUp() if event.pair in unanswered:
                outcome = unanswered[event.pair]
                if not outcome.excuse:  # Only the first one is reported.
                    outcome.excuse = event.cause
            case trace.Resulted() if event.pair in unanswered:
                outcome = unanswered.pop(event.pair)
                outcome.result = "served" if event.ok else "failed"
                outcome.after_s = round(event.t - sent_t[event.pair], 2)
                outcome.cause = event.cause
    return outcomes
