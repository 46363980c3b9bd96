"""Starts the processes of a case, and does its faults to them.

A fault of the transfer library is *armed*: the fabric begins it when the call comes. Any other has
an *effect* on some processes, such as "down" or "pause", from its step until it ends.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from kvpoll.fuzzing.case import (
    ARMED_FAULTS,
    COMMANDS,
    SIDES,
    THREAD_HOLD,
    Fault,
    Node,
    Target,
    node_of,
)
from kvpoll.fuzzing.libraries.fabric import Armed
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.router import Later, Router
from kvpoll.fuzzing.system import messages
from kvpoll.fuzzing.virtual.patches import ProcessExit
from kvpoll.fuzzing.virtual.shared_tables import Hold
from kvpoll.spec import trace

SLOW_S: Final = 2.0
"""The interval at which a slow process runs for a moment."""


class Injector:
    """The processes and the faults of one cluster."""

    def __init__(self, cluster: Cluster, router: Router, later: Later) -> None:
        self._cluster = cluster
        self._processes = cluster.processes
        self._router = router
        self._later = later
        self._nodes = [
            node for node in cluster.case.topology.nodes() if node.side in cluster.targets
        ]
        self._numbers = itertools.count()
        self._epochs: Counter[str] = Counter()
        # Faults may overlap, so each effect is counted for each node.
        self._effects: Counter[tuple[str, str]] = Counter()
        # The faults of the engines that have restarted, and have not come up yet.
        self._starting: list[Armed] = []

    @property
    def _engines(self) -> EngineCluster:
        """The cluster, for the faults that only the driver of an engine can declare."""
        assert isinstance(self._cluster, EngineCluster)
        return self._cluster

    def start(self) -> None:
        """Start the processes that should be up."""
        for node in self._nodes:
            if node.name not in self._processes and not self._effects["down", node.name]:
                self._processes.start(node.name, partial(self._cluster.make, node))
                self._cluster.emit(trace.NodeStarted, node.name, self._epochs[node.name])
                if node.side == "bootstrap":
                    # Unless a fault says otherwise, it listens before its ranks start.
                    self._processes.settle()
        self._processes.settle()

    def begin(self, fault: Fault) -> None:
        """Begin a fault, which ends by itself."""
        node = node_of(fault, self._cluster.case.topology)
        if fault.has("in_setup"):
            self._restart(fault.target)
            self._starting.append(self._arm(fault, node, partial(self._hit_start, fault, node)))
        elif fault.kind == THREAD_HOLD:
            access = None if fault.call is None else str(fault.call)
            begin = partial(self._record, fault, node, self._engine_of(fault))
            self._engines.tables.arm(Hold(node.name, access, fault.spared, fault.for_s, begin))
        elif fault.kind in ARMED_FAULTS:
            # A blocked call may hold the thread through which a failure would reach the peer.
            severed = self._engine_of(fault) if fault.has("in_call") and fault.for_s else []
            self._arm(fault, node, partial(self._record, fault, node, severed))
        else:
            self._begin_effect(fault, node)

    def supervise(self) -> None:
        """Report the exceptions that have ended a thread, as crashes."""
        excused = [name for armed in list(self._starting) for name in self._follow_start(armed)]
        for name, process in self._processes.items():
            if process.errors and name not in excused:
                thread, error = process.errors[0]
                self._cluster.crashed(name, thread, error)

    def _engine_of(self, fault: Fault) -> list[Node]:
        """Return the processes of a fault's engine. The bootstrap server goes down with prefill."""
        sides = [fault.target]
        if fault.target == "prefill" and fault.has("keeps_down"):
            sides.append("bootstrap")
        return [node for node in self._nodes if node.side in sides and not node.engine]

    def _record(self, fault: Fault, node: Node, severed: list[Node]) -> None:
        """Enter a fault in the trace. severed: the nodes that cannot react while it lasts."""
        emit = self._cluster.emit
        label = f"f{next(self._numbers)}"
        if fault.kind in ARMED_FAULTS:
            self._cluster.fired.add(fault.kind)
        emit(trace.FaultBegan, node.name, label, fault.name, tuple(other.name for other in severed))
        self._later(fault.for_s, partial(emit, trace.FaultEnded, node.name, label, fault.name))

    # -- faults that wait for a call

    def _arm(self, fault: Fault, node: Node, begin: Callable[[], None]) -> Armed:
        armed = Armed(fault=fault, node=node.name, spared=fault.spared, begin=begin)
        self._engines.fabric.armed.append(armed)
        return armed

    def _restart(self, side: Target) -> None:
        self.begin(Fault("crash", side, 0.0))

    def _hit_start(self, fault: Fault, node: Node) -> None:
        self._record(fault, node, self._engine_of(fault))
        if fault.has("kills"):
            self._later(fault.for_s, partial(self._restart, fault.target))

    def _follow_start(self, armed: Armed) -> list[str]:
        """Look after an engine that starts with a fault. Returns the ranks that may have errors.

        It may exit, and is then started again. Its other exceptions count only if it comes up.
        """
        side = armed.fault.target
        ranks = self._cluster.case.topology.ranks(side)
        names = [node.name for node in ranks if node.name in self._processes]
        errors = [error for name in names for error in self._processes[name].errors]
        has_fired = armed.spared < 0
        if has_fired and any(_ends_process(thread, error) for thread, error in errors):
            self._starting.remove(armed)
            self._restart(side)
            return []
        if self._router.is_up(side):
            self._starting.remove(armed)
            fabric = self._engines.fabric
            fabric.armed[:] = [other for other in fabric.armed if other is not armed]
            return []
        return names if has_fired else []

    # -- faults that act at once

    def _begin_effect(self, fault: Fault, node: Node) -> None:
        engine = self._engine_of(fault)
        effect = fault.kind
        nodes = [node]
        # Real schedulers wait for each other, so the fault of one rank holds up its whole engine.
        severed = engine if isinstance(self._cluster, EngineCluster) else nodes
        if fault.has("keeps_down"):
            effect = "down"
            nodes = severed = engine
        elif fault.kind == "busy":
            nodes = engine
            severed = []
        elif fault.kind in COMMANDS:
            nodes = engine[:1]
        elif fault.kind == "slow":
            effect = "pause"
            for count in range(1, math.ceil(fault.for_s / SLOW_S)):
                self._later(count * SLOW_S, partial(self._run_briefly, nodes))

        self._later(fault.for_s, partial(self._switch, effect, nodes, begins=False))
        self._record(fault, node, severed)
        if node.name in self._processes:
            self._processes[node.name].signal(messages.SPARE * fault.spared)
        self._switch(effect, nodes, begins=True)

    def _run_briefly(self, nodes: list[Node]) -> None:
        self._switch("pause", nodes, begins=False)
        self._processes.advance(0.0)
        self._switch("pause", nodes, begins=True)

    def _switch(self, effect: str, nodes: list[Node], begins: bool) -> None:
        """Begin or end one fault's effect on these nodes."""
        for node in nodes:
            self._effects[effect, node.name] += 1 if begins else -1
        running = [node for node in nodes if node.name in self._processes]
        if effect == "busy":
            busy = [node.name for node in self._nodes if self._effects[effect, node.name]]
            self._engines.busy = dict.fromkeys(busy, 0.0)
        elif effect == "down" and begins:
            self._kill(running)
        elif effect == "down":
            self.start()
        else:
            for node in running:
                self._switch_process(effect, node, begins)

    def _switch_process(self, effect: str, node: Node, begins: bool) -> None:
        faults = self._effects[effect, node.name]
        if effect == "pause":
            self._processes[node.name].pause(faults > 0)
        elif effect == "starve":
            self._engines.kernel[node.name].starve(faults > 0)
        elif effect in COMMANDS:
            is_outermost = faults == (1 if begins else 0)
            if is_outermost and self._router.is_up(node.side):
                self._engines.command(node.side, effect, begins)
        else:
            self._processes[node.name].signal(self._message_mode(node))

    def _message_mode(self, node: Node) -> bytes:
        if self._effects["message_drop", node.name]:
            return messages.DROP
        if self._effects["message_delay", node.name]:
            return messages.DELAY
        return messages.PASS

    def _kill(self, nodes: list[Node]) -> None:
        self._processes.kill(*(node.name for node in nodes))
        for node in nodes:
            self._cluster.emit(trace.NodeStopped, node.name, self._epochs[node.name])
            self._epochs[node.name] += 1
        for side in SIDES:
            if any(node.side == side for node in nodes):
                self._cluster.forget(side)
                self._router.engine_crashed(side)


def _ends_process(thread: str, error: str) -> bool:
    return thread == "scheduler" or error.startswith(ProcessExit.__name__)
