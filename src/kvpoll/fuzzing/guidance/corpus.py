"""The cases that a search mutates: for each line and branch, the simplest case that reached it."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from kvpoll.fuzzing.case import Case, deployment, late_starts
from kvpoll.fuzzing.guidance.tracer import Moment, Point

SCHEDULER: Final = 0.4
"""The weight of a point in the scheduler. One in the connector has the weight 1."""

VIOLATING: Final = 0.25
"""The factor for the weight of a case that violates an invariant already."""

UNTIMED: Final = 0.1
"""The factor for the weight of a point that was reached outside the case's steps."""

NODE_COST: Final = 3
LATE_START_COST: Final = 10
"""How many steps a node and a late start count as, in the size of a case."""


class Cost(NamedTuple):
    """Of two cases that reach a point, the one with the lower cost is kept."""

    violates: bool
    size: int


@dataclass(eq=False)
class Entry:
    """A case that has run. ``trail`` has its turns, each with the points that it reached."""

    case: Case
    trail: tuple[Moment, ...]
    violates: bool

    @cached_property
    def cost(self) -> Cost:
        """Its cost. Any case that holds is cheaper than one that violates an invariant."""
        size = len(self.case.steps)
        size += NODE_COST * len(self.case.topology.nodes())
        size += LATE_START_COST * len(late_starts(self.case))
        return Cost(self.violates, size)


class Parent(NamedTuple):
    """A case to mutate.

    turn: the index in its trail at which it reached something rare, if that is known.
    """

    entry: Entry
    turn: int | None = None


class Corpus:
    """Keeps cases, and prefers those with points that few other cases have reached.

    * order: the source of its random choices.
    * connector: the prefixes of the paths of the connector's files.
    """

    def __init__(self, order: random.Random, connector: tuple[str, ...] = ()) -> None:
        self._random = order
        self._connector = connector
        self._best: dict[Point, Parent] = {}
        self._times_reached = Counter[Point]()
        self._times_chosen = Counter[Parent]()
        self._weights: dict[Parent, float] = {}  # A cache, which ``add`` clears.

    def __bool__(self) -> bool:
        return bool(self._best)

    def add(self, entry: Entry) -> None:
        """Keep a case for each point that is new, or that only costlier cases have reached."""
        self._weights = {}
        for turn, moment in enumerate(entry.trail):
            parent = Parent(entry, turn=None if moment.step is None else turn)
            # The points come from a set, whose order must not change the search.
            for point in sorted(moment.points, key=str):
                self._times_reached[point] += 1
                best = self._best.get(point)
                if best is None or entry.cost < best.entry.cost:
                    self._best[point] = parent

    def cases(self) -> list[Case]:
        """Return few cases that together reach all points, those with the rarest points first."""
        cases = []
        reached: set[Point] = set()
        rarest_first = sorted(self._best, key=lambda point: self._times_reached[point])
        for point in rarest_first:
            if point in reached:
                continue
            entry = self._best[point].entry
            cases.append(entry.case)
            for moment in entry.trail:
                reached.update(moment.points)
        return cases

    def choose(self, beside: Case | None = None) -> Parent:
        """Draw a parent. The more often one has been drawn, the less likely it is.

        beside: a case that was drawn before, whose deployment the parent must have.
        """
        if not self._weights:
            self._weights = self._weigh()
        parents = list(self._weights)
        if beside is not None:
            wanted = deployment(beside)
            parents = [parent for parent in parents if deployment(parent.entry.case) == wanted]
        weights = [self._weights[parent] / (1 + self._times_chosen[parent]) for parent in parents]
        (chosen,) = self._random.choices(parents, weights)
        self._times_chosen[chosen] += 1
        return chosen

    def _weigh(self) -> dict[Parent, float]:
        """Weigh each parent by its rarest point. A small case weighs more than a large one."""
        rarities: dict[Parent, float] = {}
        for point, parent in self._best.items():
            file, _ = point
            importance = 1 if file.startswith(self._connector) else SCHEDULER
            rarity = importance / self._times_reached[point]
            rarities[parent] = max(rarity, rarities.get(parent, 0))

        weights = {}
        for parent, rarity in rarities.items():
            factor = 1.0
            if parent.entry.violates:
                factor *= VIOLATING
            if parent.turn is None:
                factor *= UNTIMED
            weights[parent] = rarity * factor / parent.entry.cost.size
        return weights
