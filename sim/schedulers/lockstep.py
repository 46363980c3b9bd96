"""Runs ranks in lockstep, with collectives that really block, and at no cost while they are idle.

A scheduler loop that turns without anything new to see changes nothing, so those turns are skipped:
a rank rests until something wakes its group, then acts at its own next loop boundary. Boundaries
differ by rank (``skew``), which makes the ranks drift apart; there is no periodic tick.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvpoll.sim.schedulers.worker import WorkerEngine
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import CollectiveEntered
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import Host, replica_names
from kvpoll.statemachine.states import Collective

Then = Callable[[list[Any]], None]


class Collectives:
    """Runs the collectives of one group. Each rank's k-th entry meets every other rank's k-th.

    blocked: the ranks have entered different collectives, and wait forever.
    """

    def __init__(self, engine: WorkerEngine, name: str, size: int) -> None:
        self.engine = engine
        self.host = engine.host
        self.name = name
        self.size = size
        self.blocked = False
        self._next = [0] * size
        self._open: dict[int, tuple[Collective, list[Any], list[Then]]] = {}

    def enter(self, index: int, node: str, kind: str, shape: Any, payload: Any, then: Then) -> None:
        """Enter the next collective.

        Once all ranks have entered, ``then`` gets their payloads, in order of rank. It is never
        called when the ranks disagree about kind or shape.
        """
        host = self.host
        sequence = self._next[index]
        self._next[index] += 1
        host.emit(
            CollectiveEntered(
                t=host.now,
                node=node,
                group=self.name,
                sequence=sequence,
                kind=kind,
                shape=shape,
                ranks=self.size,
            )
        )
        if sequence not in self._open:
            self._open[sequence] = (Collective(), [None] * self.size, [])
        state, payloads, callbacks = self._open[sequence]
        payloads[index] = payload
        callbacks.append(then)
        state, actions = host.machines.collective.step(
            state, "RankEntered", (index, self.size, (kind, shape))
        )
        self._open[sequence] = (state, payloads, callbacks)
        for action, _ in actions:
            if action == "DeliverDecision":
                del self._open[sequence]
                host.after(0.0, self._deliver, callbacks, payloads)
            elif action == "BlockRanks":
                self.blocked = True
                host.mark(node, "collective_mismatch")
                self.engine.report_health()

    @property
    def is_open(self) -> bool:
        """Return whether a rank is waiting in a collective for the others."""
        return bool(self._open)

    def normalize(self) -> None:
        """Reset the sequence numbers if all ranks are level, so that the explorer can merge equal
        states.
        """
        if not self._open and min(self._next) == max(self._next):
            self._next = [0] * self.size

    def _deliver(self, callbacks: list[Then], payloads: list[Any]) -> None:
        for then in callbacks:
            then(payloads)


class Turns:
    """Paces the scheduler iterations ("turns") that the ranks of one group take together.

    They sleep while nothing changes.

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
            self._add_turn()

    def again(self, index: int) -> None:
        """Request another turn after the one in which rank ``index`` has changed something."""
        if not self._owed[index]:
            self._add_turn()

    def _add_turn(self) -> None:
        for index, begin in enumerate(self._resting):
            self._owed[index] += 1
            if begin is not None:
                self._resting[index] = None
                self.host.after(0.0, self._begin, index, begin)

    def rest(self, index: int, begin: Callable[[], None]) -> None:
        """Let rank ``index`` sleep, and call ``begin`` as soon as it owes a turn."""
        if self._owed[index]:
            self._begin(index, begin)
        else:
            self._resting[index] = begin

    def _begin(self, index: int, begin: Callable[[], None]) -> None:
        self._owed[index] -= 1
        begin()


def separate_stages(engine: str, sizes: Sizes) -> int:
    """Return how many groups a replica has.

    Prefill's stages take their own turns; decode's all follow one shared verdict.
    """
    return sizes.pp if NodeName.parse(engine).is_prefill else 1


class LockstepGroup:
    """Joins the ranks that take their turns together: one prefill stage, or a decode replica.

    name: the name of their replica.
    names: the names of all ranks of that replica, stage by stage.
    """

    def __init__(self, engine: WorkerEngine, dp: int, pp: int) -> None:
        sizes = engine.shape.sizes
        width = sizes.cp * sizes.tp * sizes.pp // separate_stages(engine.name, sizes)
        self.dp = dp
        self.pp = pp
        self.name = f"{engine.name}/dp{dp}"
        self.names = replica_names(engine.name, sizes, dp)
        self.turns = Turns(engine.host, width)
        is_prefill = NodeName.parse(engine.name).is_prefill
        collective_name = f"{self.name}/pp{pp}" if is_prefill else self.name
        self.collectives = Collectives(engine, collective_name, width)

    @property
    def own(self) -> tuple[str, ...]:
        """Return the names of the ranks in this group."""
        width = self.collectives.size
        return self.names[self.pp * width : (self.pp + 1) * width]

    def stage_turns(self) -> Turns:
        """Create the turns of a later stage's rank, which follows the steps of stage 0."""
        return Turns(self.turns.host)
