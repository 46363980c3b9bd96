"""The deployments that a driver accepts under the user's flags, as cases without steps.

A *choice* is one entry of a driver's ``options``: an option, or several joined by "+".
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import SIDES, Case, Engine, Setup, Topology
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.limits import Handling
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.refusals import deployment_obstacle
from kvpoll.spec.source import BadInput

TP2: Final = Engine(tp=2)
TP4: Final = Engine(tp=4)
DP2: Final = Engine(dp=2)
PP2: Final = Engine(pp=2)

SMALL: Final = (
    Topology(),
    Topology(prefill=TP2),
    Topology(decode=TP2),
    Topology(prefill=PP2),
)
"""The least that has a race between the sides, between writers, readers, and pipeline stages."""

WITH_LOOKUP: Final = (
    Topology(prefill=DP2),
    Topology(prefill=DP2, decode=TP2, balance="round_robin"),
)
"""The least in which decode has to compute, or to ask, which DP rank of prefill has a room."""

LARGE: Final = (
    Topology(prefill=TP2, decode=TP2),
    Topology(prefill=TP4),
    Topology(decode=TP4),
    Topology(second="prefill"),
    Topology(second="decode"),
    Topology(prefill=PP2, decode=PP2),
    Topology(prefill=PP2, decode=TP2),
    Topology(prefill=TP2, decode=DP2),
    Topology(prefill=DP2, decode=DP2, balance="round_robin"),
    Topology(prefill=Engine(tp=2, pp=2)),
    Topology(prefill=Engine(dp=2, pp=2)),
    Topology(prefill=Engine(tp=2, dp=2)),
    Topology(decode=Engine(tp=2, dp=2)),
    Topology(prefill=TP4, decode=TP2),
    Topology(prefill=TP2, decode=TP4),
)

SMALL_ALONE: Final = (Topology(alone=True), Topology(decode=TP2, alone=True))
LARGE_ALONE: Final = (Topology(decode=PP2, alone=True), Topology(decode=TP4, alone=True))
"""For a cache without a transfer connector."""

SHARING: Final = (
    Topology(),
    Topology(second="decode", alone=True),
    Topology(prefill=TP2),
    Topology(prefill=TP2, decode=TP2),
)
"""For a cache that several engines share."""

REAL_PROCESSES_MAX: Final = 5
"""The largest cluster of a driver that starts real processes for every case."""


def plain(driver: type[Cluster]) -> Case:
    """Return the simplest deployment that a driver accepts. Raises BadInput if there is none."""
    return Deployments(driver).plain


class Deployments:
    """Builds deployments for one driver. Raises BadInput if it accepts none.

    * small, large: each accepted topology, with the fewest options that it needs.
    * plain: the first of those.
    * groups: the driver's groups of choices.
    """

    def __init__(self, driver: type[Cluster]) -> None:
        self._driver = driver
        self.groups = driver.options
        self._choices = list(dict.fromkeys(choice for group in self.groups for choice in group))
        flags = {name for side in SIDES for name in driver.given.flags(side)}
        implied = {option for flag, option in driver.implied.items() if flag in flags}
        self._implied = implied.intersection(self._choices)

        small, large = _topologies(driver)
        self.small = self._accepted(small) or self._accepted(large)[:1]
        self.large = [base for base in self._accepted(large) if base not in self.small]
        if not self.small:
            raise BadInput(
                "it supports none of the generated topologies; change the parallel sizes, "
                "or its `accepts`"
            )
        self.plain = self.small[0]

    def build(
        self, base: Case, choices: Iterable[str] = (), tries_conflicts: bool = False
    ) -> Case | None:
        """Return a deployment with further options, or None if the driver cannot run that.

        * tries_conflicts: also allow what the known releases of the engine refuse.
        """
        chosen = (choice.split("+") for choice in choices)
        options = self._implied.union(base.setup.options, *chosen)
        setup = replace(base.setup, options=tuple(sorted(options)))
        allowed = (Handling.LIFTED, Handling.TRIED) if tries_conflicts else (Handling.LIFTED,)
        conflicts = self._driver.conflicts(base.topology, setup).values()
        if any(conflict.handling not in allowed for conflict in conflicts):
            return None
        case = Case(topology=base.topology, setup=setup, given=self._driver.given)
        return None if deployment_obstacle(self._driver, case) else case

    def with_each_choice(self) -> list[Case]:
        """Return the simplest deployment with each choice. Some need more ranks, or an option."""
        found: list[Case] = []
        for choice in self._choices:
            candidates = (self._completed(base.topology, [choice]) for base in self.small)
            simplest = next(filter(None, candidates), None)
            if simplest and simplest not in (*self.small, *found):
                found.append(simplest)
        return sorted(found, key=lambda base: len(base.setup.options))

    def follows_flags(self, case: Case) -> bool:
        """Return whether a stored case has the sizes and options that the user's flags fix."""
        has_sizes = self._with_given_sizes(case.topology) == case.topology
        return has_sizes and self._implied.issubset(case.setup.options)

    def _accepted(self, topologies: Iterable[Topology]) -> list[Case]:
        found = []
        for topology in dict.fromkeys(map(self._with_given_sizes, topologies)):
            base = self._completed(topology)
            if base is None and self._driver.given != Given():
                # The user's flags may leave only such deployments, so the engine has to decide.
                base = self._completed(topology, tries_conflicts=True)
            if base is not None:
                found.append(base)
        return found

    def _completed(
        self, topology: Topology, choices: Sequence[str] = (), tries_conflicts: bool = False
    ) -> Case | None:
        """Return a deployment with these choices, and with one more if it cannot do without."""
        if not self._driver.accepts(topology):
            return None
        base = Case(topology=topology, setup=Setup())
        for attempt in (choices, *([*choices, other] for other in self._choices)):
            if case := self.build(base, attempt, tries_conflicts):
                return case
        return None

    def _with_given_sizes(self, topology: Topology) -> Topology:
        for side in topology.sides:
            engine = replace(topology.engine(side), **self._driver.given.sizes(side))
            topology = replace(topology, **{side: engine})
        return topology


def _topologies(driver: type[Cluster]) -> tuple[Sequence[Topology], Sequence[Topology]]:
    """Return the small and the large topologies for a kind of driver."""
    if driver.is_cache:
        shared = SHARING if driver.is_cache_shared else ()
        return SMALL_ALONE, (*shared, *LARGE_ALONE)
    # Without rooms, a DP rank is only one more engine, and brings no race of its own.
    small = (*SMALL, *WITH_LOOKUP) if driver.has_rooms else SMALL
    if issubclass(driver, EngineCluster):
        return small, LARGE
    return small, [topology for topology in LARGE if len(topology.nodes()) <= REAL_PROCESSES_MAX]
