"""The cases that a search mutates: for each line and branch, the simplest case that has
reached it.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from kvpoll.fuzzing.case import Case, deployment, late_starts
from kvpoll.fuzzing.guidance.tracer import Moment, Point

SCHEDULER, VIOLATING, UNTIMED = 0.4, 0.25, 0.1
"""Factors for a point outside the connector, for a case that already fails, and for a point outside
the steps.
"""


@dataclass(eq=False)
class Entry:
    """A case, with its turns."""

    case: Case
    trail: tuple[Moment, ...]
    violates: bool

    @cached_property
    def cost(self) -> tuple[bool, int]:
        """Of two cases that reach a point, the one with the lower cost is kept."""
        case = self.case
        return self.violates, len(case.steps) + 3 * len(case.topology.nodes()) + 10 * len(
            late_starts(case)
        )


class Parent(NamedTuple):
    """A case to mutate. turn: the index in its trail at which it reached something rare, if that is
    known.
    """

    entry: Entry
    turn: int | None = None


class Corpus:
    """Prefers the points that few cases have reached. connector: the beginnings of the paths of its
    files.
    """

    def __init__(self, order: random.Random, connector: tuple[str, ...] = ()) -> None:
        self._random, self._connector = order, connector
        self._best: dict[Point, Parent] = {}
        self._hits, self._tries = Counter[Point](), Counter[Parent]()
        self._weights: dict[Parent, float] = {}

    def __bool__(self) -> bool:
        return bool(self._best)

    def add(self, entry: Entry) -> None:
        """Keep a case if it reaches something new, or is simpler than the one that was kept
        for it.
        """
        self._weights = {}
        for turn, moment in enumerate(entry.trail):
            for point in sorted(moment.points, key=str):  # a set's order must not change the search
                self._hits[point] += 1
                if point not in self._best or entry.cost < self._best[point].entry.cost:
                    self._best[point] = Parent(entry, None if moment.step is None else turn)

    def cases(self) -> list[Case]:
        """Few cases that together reach all points. Those with the rarest are first."""
        cases, reached = [], set[Point]()
        for point in sorted(self._best, key=self._hits.__getitem__):
            if point not in reached:
                entry = self._best[point].entry
                cases.append(entry.case)
                reached.update(*(moment.points for moment in entry.trail))
        return cases

    def choose(self, beside: Case | None = None) -> Parent:
        """Draw a parent. beside: a case that was drawn before, whose deployment it must have."""
        self._weights = self._weights or self._weigh()
        wanted = beside and deployment(beside)
        parents = [
            each for each in self._weights if not wanted or deployment(each.entry.case) == wanted
        ]
        (parent,) = self._random.choices(
            parents, [self._weights[each] / (1 + self._tries[each]) for each in parents]
        )
        self._tries[parent] += 1
        return parent

    def _weigh(self) -> dict[Parent, float]:
        rarest: dict[Parent, float] = {}
        for point, parent in self._best.items():
            weight = (1 if point[0].startswith(self._connector) else SCHEDULER) / self._hits[point]
            rarest[parent] = max(weight, rarest.get(parent, 0))
        for parent in rarest:
            rarest[parent] *= (VIOLATING if parent.entry.violates else 1) * (
                UNTIMED if parent.turn is None else 1
            )
            rarest[parent] /= parent.entry.cost[1]
        return rarest
