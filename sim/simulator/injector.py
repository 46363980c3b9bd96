"""Begins and ends the faults of a schedule, in a simulated or real cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvpoll.sim.inputs.faults import CONSULTED, FOR_EVER_S, Fault
from kvpoll.sim.simulator.effects import EFFECTS, consulted
from kvpoll.sim.simulator.injection import (
    Cluster_co,
    Injection,
    holds_messages,
    traced_kind,
    traced_node,
)
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import EVENTS, FaultBegan, engine_of

ROUNDING_S: Final = 1e-6


class Injector(Injection[Cluster_co]):
    """Carries out a fault schedule on a cluster.

    healed: the phase with faults is over.
    cut_short: by fault id, how many seconds each fault lasted that ``heal`` ended before its time.
    """

    def __init__(self, cluster: Cluster_co, faults: list[Fault]) -> None:
        super().__init__(cluster)
        self.faults = faults
        self.healed = False
        self.cut_short: dict[str, float] = {}
        self._began_s: dict[str, float] = {}

    def schedule(self, at: Callable[..., object] | None = None) -> None:
        """Arm every fault. at: calls a function at a time of the run; by default, now is time 0."""
        at = at or self.world.after
        for fault in self.faults:
            if fault.trigger is None:
                at(fault.at_s, self.begin, fault)
            else:
                self._await(fault)

    def _await(self, fault: Fault) -> None:
        """Begin a fault at the first event that matches its trigger."""
        trigger = fault.trigger
        is_pending = True
        assert trigger is not None

        def watch(event: Any) -> None:
            nonlocal is_pending
            if not is_pending or not event.fits(trigger):
                return
            is_pending = False
            if fault.at_s or "abrupt" in fault.kind.traits:
                self.world.after(fault.at_s, self.begin, fault)
            else:
                # Begin at once, so that the event's own consequences are affected.
                self.begin(fault)

        stream = self.world.stream
        stream.subscribe(EVENTS[trigger["event"]], watch)
        stream.recording = True  # A trigger must see the same events with and without a recorder.

    def begin(self, fault: Fault) -> None:
        """Start a fault and schedule its end. Does nothing after ``heal``."""
        if self.healed:
            return
        hits_engine = "whole_engine" in fault.kind.traits or fault.pauses_scheduler
        affected = engine_of(fault.target) if hits_engine else fault.target
        severs = (affected,) if fault.kind.severs or holds_messages(fault) else ()
        world = self.world
        world.emit(
            FaultBegan(
                t=world.now,
                node=traced_node(fault),
                fault=fault.id,
                kind=traced_kind(fault),
                severs=severs,
                peer=fault.peer,
            )
        )
        handler = consulted if fault.kind.effect == CONSULTED else EFFECTS[fault.kind.effect]
        effect = handler(self, fault)
        next(effect)
        self.active[fault.id] = (fault, effect)
        # A real cluster begins a fault a little late, which must not count as cutting it short.
        self._began_s[fault.id] = fault.at_s if fault.trigger is None else world.now
        world.after(fault.for_s, self.end, fault)

    def heal(self) -> None:
        """End all active faults, which restarts crashed processes, and cancel the others."""
        self.healed = True
        for fault, _ in list(self.active.values()):
            lasted_s = self.world.now - self._began_s[fault.id]
            if lasted_s + ROUNDING_S < fault.for_s < FOR_EVER_S:
                self.cut_short[fault.id] = round(lasted_s, 3)
            self.end(fault)

    @property
    def unfired(self) -> list[str]:
        """Return the ids of the faults that have had no effect."""
        return [fault.id for fault in self.faults if fault.id not in self.acted]

    @property
    def short_counts(self) -> dict[str, int]:
        """Return how often each fault struck that has fired, but less often than its ``count``."""
        return {
            fault.id: self.strikes[fault.id]
            for fault in self.faults
            if 0 < self.strikes[fault.id] < fault.parameters.get("count", 0)
        }

    def down_from_the_start(self) -> set[str]:
        """Return the processes that a fault keeps down from time 0. They start when it ends."""
        # A crash at time 0 kills an engine that has started.
        return {
            engine_of(fault.target)
            for fault in self.faults
            if fault.is_down_from_the_start
            and ("at_start" in fault.kind.traits or NodeName.parse(fault.target).is_bootstrap)
        }
