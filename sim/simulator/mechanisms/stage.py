"""What the optional mechanisms of one run share: its switches, its hooks, and the faults that are
active.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvpoll.sim.inputs import message_fields
from kvpoll.sim.inputs.model import Model
from kvpoll.sim.simulator.world import World
from kvpoll.spec.trace import Pair, Waited, covers

if TYPE_CHECKING:
    from kvpoll.sim.hooks.chain import Chains
    from kvpoll.sim.inputs.faults import Fault
    from kvpoll.sim.simulator.fault_targets import FaultCluster
    from kvpoll.sim.simulator.injector import Injector

MESSAGE_FIELD: Final = "message_field"


class Stage:
    """The surroundings of the mechanisms. ``chains`` and ``injector`` are set before the run
    starts.

    stopped_threads: (thread, node, epoch) of those that hooks have ended.
    """

    chains: Chains
    injector: Injector[FaultCluster]

    def __init__(self, world: World, model: Model) -> None:
        self.world = world
        self.model = model
        self.stopped_threads: set[tuple[str, str, int]] = set()
        self._struck: Counter[str] = Counter()
        self._waits: dict[str, dict[Pair, tuple[str, tuple[Pair, ...]]]] = {}

    def chooses(self, decision: str, answer: str) -> bool:
        """Does the profile give this answer to a decision of the pull protocol?"""
        assert answer in self.world.protocol.decisions[decision].answers, (decision, answer)
        return self.world.profile[decision] == answer

    def active(self, kind: str, node: str) -> Iterator[Fault]:
        """The faults of a kind that are acting on a node."""
        faults = (fault for fault, _ in self.injector.active.values())
        return (fault for fault in faults if fault.kind.name == kind and covers(fault.target, node))

    def strikes(self, kind: str, node: str, message: str = "") -> Fault | None:
        """The active fault that applies to this occurrence, if any. It is counted and marked as
        fired.
        """
        for fault in self.active(kind, node):
            is_meant = message.startswith(fault.parameters.get("message", ""))
            if is_meant and self._takes_turn(fault):
                return fault
        return None

    def _takes_turn(self, fault: Fault) -> bool:
        """Count one more occasion of a fault, if it has any left."""
        if self._struck[fault.id] >= fault.parameters["count"]:
            return False
        self._struck[fault.id] += 1
        self.injector.fired(fault)
        return True

    def altered(self, node: str, message: str, parts: Any) -> Any:
        """The parts of a message or aux row from a node, after the faults that change one of its
        fields.
        """
        for fault in self.active(MESSAGE_FIELD, node):
            field = fault.parameters["field"]
            path, value = (
                message_fields.FIELDS[message].get(field),
                message_fields.value_for(field, fault.parameters["value"]),
            )
            is_meant = message.startswith(fault.parameters["message"])
            if (
                path
                and is_meant
                and message_fields.read(parts, path) != value
                and self._takes_turn(fault)
            ):
                parts = message_fields.changed(parts, path, value)
        return parts

    def defers(
        self, activity: str, node: str, function: Callable[..., None], *arguments: Any
    ) -> bool:
        """Is this activity of a rank paused? Then the function is called when the pause ends."""
        for fault in self.active("activity_pause", node):
            if fault.parameters["activity"] == activity:
                self.injector.defer(fault, partial(function, *arguments))
                return True
        return False

    def report_waits(self, node: str, waits: dict[Pair, tuple[str, tuple[Pair, ...]]]) -> None:
        """Trace which requests wait on a node now, for what, and for whom (L3). Only changes are
        traced.
        """
        world, before = self.world, self._waits.get(node, {})
        self._waits[node] = waits
        for pair, (resource, holders) in (
            {pair: (was[0], ()) for pair, was in before.items()} | waits
        ).items():
            if before.get(pair) != (resource, holders):
                world.emit(Waited(world.now, node, pair, resource, holders))
