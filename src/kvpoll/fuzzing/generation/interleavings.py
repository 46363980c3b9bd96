"""Runs the most promising case of a batch again, with other orders of its ranks and threads.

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


def with_repeats(cases: list[Case], order: random.Random) -> list[Case]:
    """Add other interleavings of the shortest case. ``Batch`` gives them to a more
    promising one.
    """
    shortest = min(cases, key=lambda case: (len(late_starts(case)), len(case.steps)))
    seeds = order.sample(range(1000, 10_000), min(REPEATS, len(cases) // 5))
    return cases + [replace(shortest, interleaving=seed) for seed in seeds]


def overlaps(events: Iterable[object]) -> int:
    """How many kinds of ending, on each side, have met a transfer of their own request
    in flight.
    """
    flying, found = dict[int, trace.Pair](), set[tuple[type, str | None]]()
    for event in events:
        if isinstance(event, trace.WritePosted):
            flying[event.write] = event.incarnation.pair
        elif isinstance(event, trace.WriteSettled):
            flying.pop(event.write, None)
        elif flying and isinstance(event, trace.GivenUp | trace.Released | trace.Stepped):
            pair = event.pair if isinstance(event, trace.GivenUp) else event.incarnation.pair
            if pair in flying.values() and getattr(event, "poll_after", "Failed") == "Failed":
                found.add((type(event), NodeName.parse(event.node).role))
    return len(found)


class Batch:
    """Yields the cases of a batch. overlaps: the caller notes those of each case that it
    has run.
    """

    def __init__(self, cases: list[Case]) -> None:
        self._cases, self.overlaps = cases, dict[Case, int]()

    def __iter__(self) -> Iterator[Case]:
        for case in self._cases:
            is_repeat = any(self.overlaps.values()) and any(
                each.steps == case.steps for each in self.overlaps
            )
            best = (
                max(self.overlaps, key=lambda each: (self.overlaps[each], -len(each.steps)))
                if is_repeat
                else case
            )
            yield replace(best, interleaving=case.interleaving)
