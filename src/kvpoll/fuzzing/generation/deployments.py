"""Draws the topologies and set-ups of a search."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from kvpoll.fuzzing.case import SIDES, Case, Engine, Setup, Topology
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.limits import Handling
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.spec.source import BadInput

Card = TypeVar("Card")

ONE, TP2, TP4, DP2, PP2 = Engine(), Engine(tp=2), Engine(tp=4), Engine(dp=2), Engine(pp=2)
SMALL: Final = (
    *[Topology()] * 3,
    Topology(TP2),
    *[Topology(ONE, TP2)] * 2,
    Topology(TP2),
    Topology(PP2),
    Topology(DP2),
    Topology(DP2, TP2, "round_robin"),
)
"""The least that has each kind of race: between the sides, between writers, between readers, and
between stages.
"""

VARIED: Final = (
    *[Topology(), Topology(TP2), Topology(ONE, TP2)] * 3,
    *[Topology(TP2, TP2), Topology(PP2)] * 2,
    Topology(TP4),
    Topology(ONE, TP4),
    Topology(TP4, TP2),
    Topology(TP2, TP4),
    Topology(PP2, PP2),
    Topology(PP2, TP2),
    Topology(Engine(tp=2, pp=2)),
    Topology(Engine(dp=2, pp=2)),
    Topology(DP2, DP2, "round_robin"),
    Topology(TP2, DP2),
    Topology(Engine(2, 2)),
    Topology(ONE, Engine(2, 2)),
    Topology(second="prefill"),
    Topology(second="decode"),
)

ALONE: Final = tuple(Topology(decode=each, alone=True) for each in (ONE, ONE, ONE, TP2))
LARGE_ALONE: Final = tuple(Topology(decode=each, alone=True) for each in (TP4, PP2))
SHARING: Final = (
    Topology(),
    Topology(TP2, TP2),
    Topology(TP2),
    Topology(second="decode", alone=True),
)
"""For caches without a transfer connector: one engine, and engines that share a cache."""

CANDIDATES, DRAWS_MAX = 6, 1000

DOUBTFUL: Final = 0.05
"""The chance that a drawn deployment is kept although known releases refuse it."""

COMBINED: Final = 0.25
"""The share of the deployments that get one more of the driver's ``combinable`` options."""

TIGHT_PAGES, TIGHT = (5, 6), 0.15
"""Pools that the longest prompts do not fit into, and the share of the deployments in which one
side has such.
"""


def deck(cards: Sequence[Card], order: random.Random) -> Iterator[Card]:
    """All cards in a random order, again and again, so that none depends on luck."""
    while True:
        yield from order.sample(cards, len(cards))


def plain(driver: type[Cluster]) -> Case:
    """The simplest deployment that a driver accepts. Raises BadInput if there is none."""
    return Deployments(driver, random.Random(0)).plain


class Deployments:
    """Those that a driver accepts, as cases without steps. Raises BadInput if there is none."""

    def __init__(self, driver: type[Cluster], order: random.Random) -> None:
        self._driver, self._random = driver, order
        flags = {name for side in SIDES for name in driver.given.flags(side)}
        self._implied = {driver.implied[name] for name in flags & driver.implied.keys()}
        self._implied &= {each for group in driver.options for each in group}
        kinds: tuple[Sequence[Topology], ...] = SMALL, VARIED
        if driver.is_cache:
            kinds = ALONE, (*ALONE, *LARGE_ALONE, *SHARING * driver.is_cache_shared)
        elif not getattr(driver, "has_rooms", True):
            # Without rooms, a DP rank is only one more engine, and brings no race of its own.
            kinds = [topology for topology in SMALL if topology.prefill.dp == 1], VARIED
        small, varied = (
            [each for each in map(self._sized, kind) if self._least(each)] for kind in kinds
        )
        if not small + varied:
            raise BadInput(
                "it supports none of the generated topologies; change the parallel sizes, "
                "or its `accepts`"
            )
        self._small, self._varied = deck(small or varied, order), deck(varied or small, order)
        self.plain = self._least((small + varied)[0])[0]
        self._tried = Counter[Any]()

    def without_setup(self) -> Case:
        """For a driver that has no pools or options."""
        return Case(
            next(
                each
                for each in self._random.choice((self._small, self._varied))
                if len(each.nodes()) < 6
            )
        )

    def small(self) -> Case:
        """Few ranks and options: its cases are cheap to run and to shrink, and no faulty option
        ends them early.
        """
        topology = next(self._small)
        return self._draw(topology, 0.35, 0.35)

    def varied(self) -> Case:
        """Of some random ones, that whose pairs of sizes and options have been tried least."""
        topology = next(self._varied)
        cases = [self._draw(topology, 0.55, 0.7) for _ in range(CANDIDATES)]
        best = max(
            cases, key=lambda case: sum(1 / (1 + self._tried[pair]) for pair in self._pairs(case))
        )
        self._tried.update(self._pairs(best))
        return best

    def follows_flags(self, case: Case) -> bool:
        """Whether a case from elsewhere has the sizes and options that the user's flags fix."""
        return self._sized(case.topology) == case.topology and self._implied.issubset(
            case.setup.options
        )

    def _sized(self, topology: Topology) -> Topology:
        """With the sizes that the user's flags fix."""
        sides, given = SIDES[topology.alone :], self._driver.given
        return replace(
            topology,
            **{side: replace(topology.engine(side), **given.sizes(side)) for side in sides},
        )

    def _case(
        self, topology: Topology, setup: Setup, cards: Sequence[str], tries_conflicts: bool = False
    ) -> Case | None:
        """A deployment with these options, if the driver accepts it."""
        setup = replace(
            setup, options=tuple(sorted(self._implied.union(*(each.split("+") for each in cards))))
        )
        conflicts = self._driver.conflicts(topology, setup).values()
        allowed = (Handling.LIFTED, Handling.TRIED) if tries_conflicts else (Handling.LIFTED,)
        if not all(conflict.handling in allowed for conflict in conflicts):
            return None
        is_accepted = self._driver.accepts(topology) and self._driver.accepts_setup(topology, setup)
        return Case(topology, setup=setup, given=self._driver.given) if is_accepted else None

    def _least(self, topology: Topology) -> list[Case]:
        """The first accepted deployment of a topology with at most one option, if there is one."""
        choices = [(), *((each,) for group in self._driver.options for each in group)]
        # The user's flags may leave only such deployments, and then the engine has to decide.
        for tries_conflicts in (False, self._driver.given != Given()):
            for cards in choices:
                if case := self._case(topology, Setup(), cards, tries_conflicts):
                    return [case]
        return []

    def _draw(self, topology: Topology, single: float, several: float) -> Case:
        """single, several: the chance that a group with so many options is used."""
        pick, chance = self._random.choice, self._random.random
        groups = [each for each in self._driver.options if self._implied.isdisjoint(each)]
        combinable = sorted(self._driver.combinable.intersection(itertools.chain(*groups)))
        for _ in range(DRAWS_MAX):
            cards = [pick(each) for each in groups if chance() < (several if each[2:] else single)]
            setup = Setup(pick((10, 14, 24, 40)), pick((10, 10, 14, 24)), pick((1, 2, 4, 4, 8)))
            if getattr(self._driver, "has_limits", False) and chance() < TIGHT:
                setup = replace(
                    setup, **{f"{pick(SIDES[topology.alone :])}_pages": pick(TIGHT_PAGES)}
                )
            if combinable and chance() < COMBINED:
                cards.append(pick(combinable))
            case = self._case(topology, setup, cards)
            doubtful = not case and self._case(topology, setup, cards, tries_conflicts=True)
            if doubtful and chance() < DOUBTFUL:
                return doubtful
            if case:
                return case
        return self._least(topology)[0]

    def _pairs(self, case: Case) -> Iterator[Any]:
        prefill, decode = case.topology.prefill, case.topology.decode
        values = [
            frozenset(group).intersection(case.setup.options) for group in self._driver.options
        ]
        return itertools.combinations(enumerate([prefill.tp / decode.tp, prefill.pp, *values]), 2)
