"""What the optional mechanisms of one run share: its switches, its decisions, and the faults that are active."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvpoll.sim.mechanisms.model import Model
from kvpoll.sim.world import World
from kvpoll.spec.trace import Pair, Waited, covers

if TYPE_CHECKING:
    from kvpoll.sim.faults import Fault, Injector


class Stage:
    """The surroundings of the mechanisms. ``injector`` is set before the run starts."""

    injector: Injector

    def __init__(self, world: World, model: Model) -> None:
        self.world = world
        self.model = model
        self._struck: Counter[str] = Counter()
        self._waits: dict[str, dict[Pair, tuple[str, tuple[Pair, ...]]]] = {}

    def chooses(self, decision: str, answer: str) -> bool:
        """Does the profile give this answer to a decision of ``spec/engine.toml``?"""
        assert answer in self.world.protocol.decisions[decision].answers, (decision, answer)
        return self.world.profile[decision] == answer

    def active(self, kind: str, node: str) -> Iterator[Fault]:
        """The faults of a kind that are acting on a node."""
        faults = (fault for fault, _ in self.injector.active.values())
        return (fault for fault in faults if fault.kind.name == kind and covers(fault.target, node))

    def strikes(self, kind: str, node: str, message: str = "") -> Fault | None:
        """The fault that strikes this occasion, if any. It is counted and marked as fired."""
        for fault in self.active(kind, node):
            is_meant = message.startswith(fault.parameters.get("message", ""))
            if is_meant and self._struck[fault.id] < fault.parameters["count"]:
                self._struck[fault.id] += 1
                self.injector.fired(fault)
                return fault
        return None

    def report_waits(self, node: str, waits: dict[Pair, tuple[str, tuple[Pair, ...]]]) -> None:
        """Trace which requests wait on a node now, for what, and for whom (L3). Only changes are traced."""
        world, before = self.world, self._waits.get(node, {})
        self._waits[node] = waits
        for pair, (resource, holders) in ({pair: (was[0], ()) for pair, was in before.items()} | waits).items():
            if before.get(pair) != (resource, holders):
                world.emit(Waited(world.now, node, pair, resource, holders))
