"""Tracks the faults of one run: which are active, and which have had their effect."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.simulator.fault_targets import (
    FaultCluster,
)
from kvpoll.spec.invariants.monitor import SCHEDULER_PAUSE
from kvpoll.spec.trace import FaultEnded, engine_of

Cluster_co = TypeVar("Cluster_co", bound=FaultCluster, covariant=True)

PROMPT_DELAY_S: Final = 2.0
"""A link that delays a message for longer cannot meet the invariants' ``propagate_s``."""


def delay_of(fault: Fault) -> float:
    """Return the seconds by which a fault delays each message on a link, or 0."""
    return float(fault.parameters.get("delay_s", 0.0)) if "slows" in fault.kind.traits else 0.0


def holds_messages(fault: Fault) -> bool:
    """Return whether a fault delays messages for so long that its target is as good as cut off."""
    return delay_of(fault) > PROMPT_DELAY_S


def traced_kind(fault: Fault) -> str:
    """Return a fault's kind in the trace, where a paused scheduler has a single name."""
    return SCHEDULER_PAUSE if fault.pauses_scheduler else fault.kind.name


def traced_node(fault: Fault) -> str:
    """Return the node on which a fault appears in the trace.

    The invariants excuse only the requests that use this node or one that the fault severs. So a
    fault that hits a whole engine and severs nothing must appear on that engine.
    """
    if "whole_engine" in fault.kind.traits and not fault.kind.severs:
        return engine_of(fault.target)
    return fault.target


class Injection(Generic[Cluster_co]):
    """Holds the state that the effects of a run's faults share.

    active: each active fault and its suspended handler, by fault id.
    acted: the ids of the faults that have had an effect.
    strikes: how often each fault with a ``count`` has struck, by fault id.
    deferred: the calls that wait for the end of a pause, by fault id.
    held_until_s: when the last message arrives that an ended fault has held (``holds_messages``).
    """

    def __init__(self, cluster: Cluster_co) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.active: dict[str, tuple[Fault, Iterator[None]]] = {}
        self.acted: set[str] = set()
        self.strikes: Counter[str] = Counter()
        self.deferred: dict[str, list[Callable[[], None]]] = {}
        self.held_until_s = 0.0
        self.rng = self.world.random("faults")
        self._awaiting: dict[tuple[str, ...], list[Fault]] = {}
        self.world.network.on_hit = self.hit

    def end(self, fault: Fault) -> None:
        """End a fault if it is active. In the trace, it lasts while it still holds messages."""
        if fault.id not in self.active:
            return
        _, effect = self.active.pop(fault.id)
        next(effect, None)
        if not holds_messages(fault):
            self._trace_end(fault)
            return
        # Delays add up, and a channel keeps its order.
        held_s = delay_of(fault) + sum(delay_of(other) for other, _ in self.active.values())
        self.held_until_s = max(self.held_until_s, self.world.now + held_s)
        self.world.after(self.held_until_s - self.world.now, self._trace_end, fault)

    def _trace_end(self, fault: Fault) -> None:
        node = traced_node(fault)
        self.world.emit(
            FaultEnded(t=self.world.now, node=node, fault=fault.id, kind=traced_kind(fault))
        )

    def fired(self, fault: Fault) -> None:
        """Record that the fault had its effect, unless its values rule that out."""
        if fault.is_void:
            return
        self.acted.add(fault.id)
        self.world.mark(fault.target, f"fault:{fault.kind.name}")

    def await_hit(self, fault: Fault, effect: str, *subject: str) -> None:
        """Count a fault as fired once the cluster calls ``hit`` with this effect and subject.

        subject: the nodes that the fault names, or its id if the cluster knows that.

        A real process may report a hit after the fault's end, so only a later fault ends the wait.
        """
        key = (effect, *subject)
        overlapping = [other for other in self._awaiting.get(key, ()) if other.id in self.active]
        self._awaiting[key] = overlapping if fault in overlapping else [*overlapping, fault]

    def hit(self, effect: str, *subject: str) -> None:
        """Record that an effect has met a message, a write or a request."""
        for fault in self._awaiting.pop((effect, *subject), ()):
            self.fired(fault)

    def strike(self, fault: Fault) -> bool:
        """Fire a fault that has a ``count`` once more. Returns False if that is used up."""
        has_struck = self.count_strike(fault)
        if has_struck:
            self.fired(fault)
        return has_struck

    def count_strike(self, fault: Fault) -> bool:
        """Use up one of a fault's ``count``, whose effect may come later. Returns False if none is
        left.
        """
        count = fault.parameters["count"]
        if self.strikes[fault.id] >= count:
            return False
        self.strikes[fault.id] += 1
        if self.strikes[fault.id] >= count:
            self.spent(fault)
        return True

    def spent(self, fault: Fault) -> None:
        """End a fault that has used up its count, so that it excuses no later request."""
        self.world.after(0.0, self.end, fault)

    def defer(self, fault: Fault, call: Callable[[], None]) -> None:
        """Postpone a call until the pause ``fault`` ends."""
        if fault.id not in self.acted:
            self.fired(fault)
        self.deferred.setdefault(fault.id, []).append(call)
