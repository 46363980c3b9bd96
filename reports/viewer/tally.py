"""Counts how the requests of a run have ended."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from kvpoll.sim.outcomes.results import by_count
from kvpoll.spec import trace


class Tally(NamedTuple):
    """The requests of a run. ``causes`` counts the failed ones by their first cause."""

    requests: int
    succeeded: int
    causes: dict[str, int]

    def sentence(self) -> str:
        """Say how many requests failed, and why. Without any request, return ""."""
        if not self.requests:
            return ""
        failed = sum(self.causes.values())
        noun = "request" if self.requests == 1 else "requests"
        unanswered = self.requests - self.succeeded - failed
        if unanswered and not failed:
            return f"{unanswered:,} of {self.requests:,} {noun} got no answer."
        text = f"{failed:,} of {self.requests:,} {noun} failed"
        if self.causes:
            mostly = "mostly " if len(self.causes) > 1 else ""
            text += f" ({mostly}{next(iter(by_count(self.causes)))})"
        if unanswered:
            text += f", and {unanswered:,} got no answer"
        return f"{text}."


def tally_of(events: Sequence[trace.Event]) -> Tally:
    """Count the requests that a trace's router has seen. A trace of ranks alone has none."""
    admitted = sum(isinstance(event, trace.Admitted) for event in events)
    results = [event for event in events if isinstance(event, trace.Resulted)]
    causes = Counter(
        (result.cause or "unknown").partition(":")[0] for result in results if not result.ok
    )
    return Tally(max(admitted, len(results)), sum(result.ok for result in results), dict(causes))
