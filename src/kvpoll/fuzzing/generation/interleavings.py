"""Runs the most promising case of a random batch again, with other orders of its threads.

A case is promising if it has passed although requests failed or were released while their bytes
were in flight. The choice depends only on the batch, so a search runs the same cases with any
number of jobs.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case, late_starts
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName

REPEATS: Final = 3
CASES_PER_REPEAT: Final = 5


def with_repeats(cases: list[Case], rng: random.Random) -> list[Case]:
    """Add other interleavings of the shortest case. ``Batch`` may give them to a better one."""
    shortest = min(cases, key=lambda case: (len(late_starts(case)), len(case.steps)))
    seeds = rng.sample(range(1000, 10_000), min(REPEATS, len(cases) // CASES_PER_REPEAT))
    return cases + [replace(shortest, interleaving=seed) for seed in seeds]


def overlaps(events: Iterable[object]) -> int:
    """Count the kinds of ending, on each side, that have met a transfer of their own request."""
    in_flight: dict[int, trace.Pair] = {}
    endings: set[tuple[type, str | None]] = set()
    for event in events:
        match event:
            case trace.WritePosted():
                in_flight[event.write] = event.incarnation.pair
            case trace.WriteSettled():
                in_flight.pop(event.write, None)
            case trace.GivenUp() | trace.Released() | trace.Stepped(poll_after="Failed"):
                pair = event.pair if isinstance(event, trace.GivenUp) else event.incarnation.pair
                if pair in in_flight.values():
                    endings.add((type(event), NodeName.parse(event.node).role))
    return len(endings)


class Batch:
    """Yields the cases of a batch. The caller enters the ``overlaps`` of each that it has run."""

    def __init__(self, cases: list[Case]) -> None:
        self._cases = cases
        self.overlaps: dict[Case, int] = {}

    def __iter__(self) -> Iterator[Case]:
        for case in self._cases:
            has_same_steps = any(earlier.steps == case.steps for earlier in self.overlaps)
            if case.interleaving and has_same_steps and any(self.overlaps.values()):
                yield replace(self._most_promising(), interleaving=case.interleaving)
            else:
                yield case

    def _most_promising(self) -> Case:
        return max(self.overlaps, key=lambda case: (self.overlaps[case], -len(case.steps)))
