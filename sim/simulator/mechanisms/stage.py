"""Holds what the optional mechanisms of one run share: its switches, hooks and active faults."""

from __future__ import annotations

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


Waits = dict[Pair, tuple[str, tuple[Pair, ...]]]
"""Maps each waiting request to the resource that it needs and the requests that hold it."""


class MechanismContext:
    """Holds the state that all mechanisms of a run share.

    model: the scenario's switches.
    chains, injector: the run's hooks and faults, which the cluster sets before the run starts.
    stopped_threads: the (thread, node, epoch) of each thread that a hook has ended.
    repeated: the (room, attempt) of each request that the router has sent to some engine again.
    """

    chains: Chains
    injector: Injector[FaultCluster]

    def __init__(self, world: World, model: Model) -> None:
        self.world = world
        self.model = model
        self.stopped_threads: set[tuple[str, str, int]] = set()
        self.repeated: set[Pair] = set()
        self._waits: dict[str, Waits] = {}

    def chooses(self, decision: str, answer: str) -> bool:
        """Return whether the profile gives this answer to a decision of the pull protocol."""
        assert answer in self.world.protocol.decisions[decision].answers, (decision, answer)
        return self.world.profile[decision] == answer

    def active(self, kind: str, node: str) -> Iterator[Fault]:
        """Return the faults of a kind that are acting on a node."""
        faults = (fault for fault, _ in self.injector.active.values())
        return (fault for fault in faults if fault.kind.name == kind and covers(fault.target, node))

    def fire_fault(self, kind: str, node: str, message: str = "") -> Fault | None:
        """Fire the first active fault that applies here and has a count left, and return it."""
        for fault in self.active(kind, node):
            matches = message.startswith(fault.parameters.get("message", ""))
            if matches and self.injector.strike(fault):
                return fault
        return None

    def claim_fault(self, kind: str, node: str) -> Fault | None:
        """Like ``fire_fault``, for an effect that comes later, if at all. The caller reports it."""
        return next(filter(self.injector.count_strike, self.active(kind, node)), None)

    def altered(self, node: str, message: str, parts: Any) -> Any:
        """Apply the faults that change a field of a message or aux row, and return its parts."""
        for fault in self.active(MESSAGE_FIELD, node):
            field = fault.parameters["field"]
            path = message_fields.fields_in(message, parts).get(field)
            value = message_fields.value_for(field, fault.parameters["value"])
            matches = message.startswith(fault.parameters["message"])
            if not path or not matches:
                continue
            would_change = message_fields.read(parts, path) != value
            if would_change and self.injector.strike(fault):
                parts = message_fields.changed(parts, path, value)
        return parts

    def defer_if_paused(
        self, activity: str, node: str, function: Callable[..., None], *arguments: Any
    ) -> bool:
        """Defer a call until this activity of a rank resumes. Return False if it is not paused."""
        for fault in self.active("activity_pause", node):
            if fault.parameters["activity"] == activity:
                self.injector.defer(fault, partial(function, *arguments))
                return True
        return False

    def report_waits(self, node: str, waits: Waits) -> None:
        """Trace the changes in what a node's requests wait for, for the deadlock check (L3)."""
        world = self.world
        before = self._waits.get(node, {})
        self._waits[node] = waits
        # A wait that has ended is traced as one without holders.
        ended: Waits = {pair: (resource, ()) for pair, (resource, _) in before.items()}
        for pair, (resource, holders) in (ended | waits).items():
            if before.get(pair) != (resource, holders):
                world.emit(
                    Waited(t=world.now, node=node, pair=pair, resource=resource, holders=holders)
                )
