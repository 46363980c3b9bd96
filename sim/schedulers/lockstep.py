"""Ranks that run in lockstep: collectives that really block, and schedulers that cost nothing when
idle.

A scheduler loop that turns without anything new to see changes nothing, so those turns are skipped:
a rank rests until something wakes its group, then acts at its own next loop boundary. Boundaries
differ by rank (``skew``), which makes the ranks drift apart; there is no periodic tick.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvpoll.sim.schedulers.worker import Home
from kvpoll.spec.trace import CollectiveEntered
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import Host, replica_names
from kvpoll.statemachine.roles import Collective

Then = Callable[[list[Any]], None]


class Collectives:
    """The sequence of collectives of one group. Rank i's k-th entry meets every other rank's k-th
    entry.
    """

    def __init__(self, engine: Home, name: str, size: int) -> None:
        self.engine = engine
        self.host = engine.host
        self.name = name
        self.size = size
        self.blocked = False
        self._next = [0] * size
        self._open: dict[int, tuple[Collective, list[Any], list[Then]]] = {}

    def enter(self, index: int, node: str, kind: str, shape: Any, payload: Any, then: Then) -> None:
        """Enter the next collective. Once all ranks have entered, ``then`` gets their payloads, in
        order of rank. It is never called when the ranks disagree about kind or shape.
        """
        host, sequence = self.host, self._next[index]
        self._next[index] += 1
        host.emit(CollectiveEntered(host.now, node, self.name, sequence, kind, shape, self.size))
        state, payloads, waiting = self._open.get(sequence) or (
            Collective(),
            [None] * self.size,
            [],
        )
        payloads[index] = payload
        waiting.append(then)
        state, orders = host.machines.collective.step(
            state, "RankEntered", (index, self.size, (kind, shape))
        )
        self._open[sequence] = (state, payloads, waiting)
        for order, _ in orders:
            if order == "DeliverDecision":
                del self._open[sequence]
                host.after(0.0, self._deliver, waiting, payloads)
            elif order == "BlockRanks":
                self.blocked = True
                host.mark(node, "collective_mismatch")
                self.engine.report_health()

    @property
    def is_open(self) -> bool:
        """Whether a rank is waiting in a collective for the others."""
        return bool(self._open)

    def settle(self) -> None:
        """Reset the sequence numbers if all ranks are level, so that the explorer can merge equal
        states.
        """
        if not self._open and min(self._next) == max(self._next):
            self._next = [0] * self.size

    def _deliver(self, waiting: list[Then], payloads: list[Any]) -> None:
        for then in waiting:
            then(payloads)


class Turns:
    """The scheduler iterations ("turns") that the ranks of one group take together. They sleep
    while nothing changes.

    Every rank takes every turn, so that their collectives pair up; an early rank waits in the
    collective. The state is the number of turns that each rank still owes.
    """

    def __init__(self, host: Host, size: int = 1) -> None:
        self.host = host
        self._owed = [0] * size
        self._resting: list[Callable[[], None] | None] = [None] * size

    def wake(self) -> None:
        """Request one more turn of every rank, after any that a rank has already begun."""
        if 0 in self._owed:
            self._one_more()

    def again(self, index: int) -> None:
        """The turn that rank ``index`` has just taken changed something: one more after it."""
        if not self._owed[index]:
            self._one_more()

    def _one_more(self) -> None:
        for index, begin in enumerate(self._resting):
            self._owed[index] += 1
            if begin is not None:
                self._resting[index] = None
                self.host.after(0.0, self._begin, index, begin)

    def rest(self, index: int, begin: Callable[[], None]) -> None:
        """Rank ``index`` has nothing to do: ``begin`` is called when it owes a turn."""
        if self._owed[index]:
            self._begin(index, begin)
        else:
            self._resting[index] = begin

    def _begin(self, index: int, begin: Callable[[], None]) -> None:
        self._owed[index] -= 1
        begin()


def separate_stages(engine: str, sizes: Sizes) -> int:
    """How many groups a replica has. Prefill's stages take their own turns; decode's all follow one
    shared verdict.
    """
    return sizes.pp if engine[0] == "P" else 1


class Group:
    """The ranks that take their turns together: those of one prefill stage, or of a decode replica.

    name, dp, names: of their replica, and of all its ranks, stage by stage.
    """

    def __init__(self, engine: Home, dp: int, pp: int) -> None:
        sizes = engine.shape.sizes
        width = sizes.cp * sizes.tp * sizes.pp // separate_stages(engine.name, sizes)
        self.dp, self.pp = dp, pp
        self.name = f"{engine.name}/dp{dp}"
        self.names = replica_names(engine.name, sizes, dp)
        self.turns = Turns(engine.host, width)
        self.collectives = Collectives(
            engine, f"{self.name}/pp{pp}" if engine.name[0] == "P" else self.name, width
        )

    @property
    def own(self) -> tuple[str, ...]:
        """Names of these ranks."""
        width = self.collectives.size
        return self.names[self.pp * width : (self.pp + 1) * width]

    def stage_turns(self) -> Turns:
        """Turns of a rank of a later stage, which follows the steps of stage 0."""
        return Turns(self.turns.host)
