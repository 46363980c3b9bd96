"""The faults of one search: which moves it has, where they may strike, and how often."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvpoll.sim.inputs.scenario_faults import TOTAL
from kvpoll.spec.trace import covers

UNLIMITED: Final = 1 << 30
"""The count of a fault that may strike any finite number of times. Spending does not lower it."""


class Aim(NamedTuple):
    """One kind of move of a fault. With the defaults it strikes anywhere, as that of a budget does.

    * kind: a key of ``faults.FAULTS``.
    * strikes: how often it may strike.
    * fault: the id of the ``[[fault]]`` that it stands for, or "" for an entry of a budget.
    * target, peer: the nodes that it hits, and the other end of their links.
    * message: it hits only the messages whose name starts with this.
    * rid: it hits only this request.
    * stage, shift: the parameters of that name; None tries every value.
    * wait_s: only timers up to this duration can pass early; None is all.
    * may_land: the bytes of a write that has failed without confirmation may still land.
    * is_mutual: the target also suspects its peers.
    """

    kind: str
    strikes: int = 1
    fault: str = ""
    target: str = "*"
    peer: str = "*"
    message: str = ""
    rid: str | None = None
    stage: int | None = None
    shift: int | None = None
    wait_s: float | None = None
    may_land: bool = True
    is_mutual: bool = False

    @property
    def key(self) -> str:
        """Its entry in the budget."""
        return f"{self.fault} {self.kind}" if self.fault else self.kind

    def hits(self, node: str) -> bool:
        """Return whether a rank, process or engine has a rank in common with the target."""
        return _overlap(self.target, node)

    def hits_link(self, left: str, right: str) -> bool:
        """Return whether two nodes are the target and the peer, in either order."""
        there = self.hits(left) and _overlap(self.peer, right)
        back = self.hits(right) and _overlap(self.peer, left)
        return there or back


def _overlap(target: str, node: str) -> bool:
    return covers(target, node) or covers(node, target)


@dataclass(frozen=True)
class FaultPlan:
    """Everything that the faults of a scenario add to a search.

    * total: the most strikes of all aims together.
    * late_servers: the bootstrap servers that do not listen when the ranks start.
    * from_start_up: the search begins before the ranks have registered.
    * long_outages: the servers and engines whose start no retry or deadline waits for.
    * must_fire: for each fault that needs a move to have an effect, its kind in the file and the
      keys of those moves.
    """

    aims: tuple[Aim, ...] = ()
    total: int = 0
    late_servers: tuple[str, ...] = ()
    from_start_up: bool = False
    long_outages: frozenset[str] = frozenset()
    must_fire: tuple[tuple[str, tuple[str, ...]], ...] = ()

    @classmethod
    def anywhere(cls, budget: Mapping[str, int]) -> FaultPlan:
        """Return the plan in which each kind of a budget strikes anywhere."""
        aims = [Aim(kind, count) for kind, count in sorted(budget.items()) if kind != TOTAL]
        return cls(aims=tuple(aims), total=budget.get(TOTAL, total_of(aims)))

    @property
    def by_key(self) -> dict[str, int]:
        """The strikes of each aim, and their total."""
        return {aim.key: aim.strikes for aim in self.aims} | {TOTAL: self.total}

    @property
    def by_kind(self) -> dict[str, int]:
        """The strikes of each kind of move, and their total."""
        kinds = {aim.kind: total_of(self.of_kind(aim.kind)) for aim in self.aims}
        return kinds | {TOTAL: self.total}

    def of_kind(self, kind: str) -> list[Aim]:
        """Return the aims with this kind of move."""
        return [aim for aim in self.aims if aim.kind == kind]


def total_of(aims: Iterable[Aim]) -> int:
    """Return how often these aims may strike together."""
    return min(sum(aim.strikes for aim in aims), UNLIMITED)
