"""Draws the topologies and set-ups of a search."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeVar

from kvpoll.testing.fuzzing.case import Case, Engine, Setup, Topology
from kvpoll.testing.fuzzing.playing.cluster import Cluster

Card = TypeVar("Card")

ONE, TP2, TP4, DP2, PP2 = Engine(), Engine(tp=2), Engine(tp=4), Engine(dp=2), Engine(pp=2)
SMALL: Final = (
    *[Topology()] * 3, Topology(TP2), *[Topology(ONE, TP2)] * 2, Topology(TP2), Topology(PP2), Topology(DP2),
    Topology(DP2, TP2, "round_robin"),
)  # fmt: skip
"""The least that has each kind of race: between the sides, between writers, between readers, and between stages."""

VARIED: Final = (
    *[Topology(), Topology(TP2), Topology(ONE, TP2)] * 3, *[Topology(TP2, TP2), Topology(PP2)] * 2,
    Topology(TP4), Topology(ONE, TP4), Topology(TP4, TP2), Topology(TP2, TP4),
    Topology(PP2, PP2), Topology(PP2, TP2), Topology(Engine(tp=2, pp=2)), Topology(Engine(dp=2, pp=2)),
    Topology(DP2, DP2, "round_robin"), Topology(TP2, DP2), Topology(Engine(2, 2)), Topology(ONE, Engine(2, 2)),
    Topology(second="prefill"), Topology(second="decode"),
)  # fmt: skip

CANDIDATES: Final = 6


def deck(cards: Sequence[Card], order: random.Random) -> Iterator[Card]:
    """All cards in a random order, again and again, so that none depends on luck."""
    while True:
        yield from order.sample(cards, len(cards))


class Deployments:
    """Those that a driver accepts, as cases without steps."""

    def __init__(self, driver: type[Cluster], order: random.Random) -> None:
        self._driver, self._random = driver, order
        self._small, self._varied = (deck(list(filter(self._accepts, each)), order) for each in (SMALL, VARIED))
        self._tried = Counter[Any]()

    def without_setup(self) -> Case:
        """For a driver that has no pools or options."""
        return Case(next(each for each in self._random.choice((self._small, self._varied)) if len(each.nodes()) < 6))

    def small(self) -> Case:
        """Few ranks and options: its cases are cheap to run and to shrink, and no faulty option ends them early."""
        topology = next(self._small)
        return Case(topology, setup=self._setup(topology, 0.35, 0.35))

    def varied(self) -> Case:
        """Of some random ones, that whose pairs of sizes and options have been tried least."""
        topology = next(self._varied)
        cases = [Case(topology, setup=self._setup(topology, 0.55, 0.7)) for _ in range(CANDIDATES)]
        best = max(cases, key=lambda case: sum(1 / (1 + self._tried[pair]) for pair in self._pairs(case)))
        self._tried.update(self._pairs(best))
        return best

    def _accepts(self, topology: Topology) -> bool:
        driver, options = self._driver, [(), *((each,) for group in self._driver.options for each in group)]
        return driver.accepts(topology) and any(driver.accepts_setup(topology, Setup(options=each)) for each in options)

    def _setup(self, topology: Topology, single: float, several: float) -> Setup:
        """single, several: the chance that a group with so many options is used."""
        pick, chance = self._random.choice, self._random.random
        while True:
            groups = [each for each in self._driver.options if chance() < (several if each[2:] else single)]
            options = tuple(sorted(pick(each) for each in groups))
            setup = Setup(pick((10, 14, 24, 40)), pick((10, 10, 14, 24)), pick((1, 2, 4, 4, 8)), options)
            if self._driver.accepts_setup(topology, setup):
                return setup

    def _pairs(self, case: Case) -> Iterator[Any]:
        prefill, decode = case.topology.prefill, case.topology.decode
        values = [frozenset(group).intersection(case.setup.options) for group in self._driver.options]
        return itertools.combinations(enumerate([prefill.tp / decode.tp, prefill.pp, *values]), 2)
