"""Starts the processes of a case, and does its faults to them."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvpoll.fuzzing.case import (
    ARMED_FAULTS,
    CALL_FAULTS,
    COMMANDS,
    LIBRARY_FAULTS,
    SIDES,
    START_FAULTS,
    Fault,
    Node,
    node_of,
)
from kvpoll.fuzzing.libraries.fabric import Armed, Fabric
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.router import Router
from kvpoll.fuzzing.system import messages
from kvpoll.fuzzing.virtual.patches import ProcessExit
from kvpoll.spec import trace

SLOW_S: Final = 2.0


class Injector:
    """later: calls a function after a delay."""

    def __init__(
        self, cluster: Cluster, router: Router, later: Callable[[float, Callable[[], None]], None]
    ) -> None:
        self._cluster, self._router, self._later, self._emit = cluster, router, later, cluster.emit
        self._processes: Any = cluster.processes
        self._nodes = [
            node for node in cluster.case.topology.nodes() if node.side in cluster.targets
        ]
        self._numbers = itertools.count()
        self._epochs: Counter[str] = Counter()
        # by effect and node; several may overlap
        self._faults: Counter[tuple[str, str]] = Counter()
        self._starting: list[Armed] = []  # the faults of the engines that have not come up yet

    def start(self) -> None:
        """Start the processes that should be up. A bootstrap server listens before its
        ranks start.
        """
        for node in self._nodes:
            if node.name not in self._processes and not self._faults["down", node.name]:
                self._processes.start(node.name, partial(self._cluster.make, node))
                self._emit(trace.NodeStarted, node.name, self._epochs[node.name])
                if node.side == "bootstrap":
                    self._processes.settle()
        self._processes.settle()

    def begin(self, fault: Fault) -> None:
        """Begin a fault, which ends by itself."""
        cluster, node = self._cluster, node_of(fault, self._cluster.case.topology)
        is_down = fault.has("keeps_down")
        is_engine = isinstance(cluster, EngineCluster)
        sides = (
            {fault.target, "bootstrap"} if fault.target == "prefill" and is_down else {fault.target}
        )
        engine = [each for each in self._nodes if each.side in sides and not each.engine]
        if isinstance(cluster, EngineCluster) and fault.kind in (*LIBRARY_FAULTS, *CALL_FAULTS):
            # A blocked call may hold the thread through which a failure would reach the peer.
            severed = engine if fault.has("in_call") and fault.for_s else []
            record = partial(self._record, fault, node, severed)
            cluster.fabric.armed.append(Armed(fault, node.name, fault.spared, record))
            return
        if isinstance(cluster, EngineCluster) and fault.kind in START_FAULTS:
            self._restart(fault.target)
            self._starting.append(
                Armed(fault, node.name, fault.spared, partial(self._hit_start, fault, node, engine))
            )
            cluster.fabric.armed.append(self._starting[-1])
            return
        nodes = (
            engine
            if is_down or fault.kind == "busy"
            else engine[:1]
            if fault.kind in COMMANDS
            else [node]
        )
        effect = "down" if is_down else "pause" if fault.kind == "slow" else fault.kind

        def run_briefly() -> None:
            self._change(effect, nodes, -1)
            self._processes.advance(0.0)
            self._change(effect, nodes, 1)

        for count in range(1, math.ceil(fault.for_s / SLOW_S) if fault.kind == "slow" else 0):
            self._later(count * SLOW_S, run_briefly)
        self._later(fault.for_s, partial(self._change, effect, nodes, -1))
        severed = engine if is_engine else nodes  # real schedulers wait for each other
        self._record(fault, node, [] if fault.kind == "busy" else severed)
        if node.name in self._processes:
            self._processes[node.name].signal(messages.SPARE * fault.spared)
        self._change(effect, nodes, 1)

    def supervise(self) -> None:
        """Report the exceptions that have ended a thread, as crashes.

        An engine whose start a fault has hit may exit instead of coming up, and is then started
        again. Its other exceptions count only if it does come up.
        """
        excused = set[str]()
        for armed in list(self._starting):
            side, has_fired = armed.fault.target, armed.spared < 0
            names = [
                node.name
                for node in self._cluster.case.topology.ranks(side)
                if node.name in self._processes
            ]
            if has_fired and any(
                _ends_process(*each) for name in names for each in self._processes[name].errors
            ):
                self._starting.remove(armed)
                self._restart(side)
            elif self._router.is_up(side):
                self._starting.remove(armed)
                Fabric.present.armed[:] = [
                    each for each in Fabric.present.armed if each is not armed
                ]
            elif has_fired:
                excused.update(names)
        for name, process in self._processes.items():
            for thread, error in () if name in excused else process.errors[:1]:
                self._cluster.crashed(name, thread, error)

    def _restart(self, side: Any) -> None:
        self.begin(Fault("crash", side, 0.0))

    def _hit_start(self, fault: Fault, node: Node, engine: list[Node]) -> None:
        self._record(fault, node, engine)
        if fault.has("kills"):
            self._later(fault.for_s, partial(self._restart, fault.target))

    def _record(self, fault: Fault, node: Node, severed: list[Node]) -> None:
        name, kind = f"f{next(self._numbers)}", fault.name
        self._cluster.fired |= {fault.kind}.intersection(ARMED_FAULTS)
        self._emit(trace.FaultBegan, node.name, name, kind, tuple(each.name for each in severed))
        self._later(fault.for_s, partial(self._emit, trace.FaultEnded, node.name, name, kind))

    def _change(self, effect: str, nodes: list[Node], by: int) -> None:
        """Begin (1) or end (-1) an effect on these nodes."""
        for node in nodes:
            self._faults[effect, node.name] += by
        running = [node for node in nodes if node.name in self._processes]
        if effect == "busy" and isinstance(self._cluster, EngineCluster):
            self._cluster.busy = {
                node.name: 0.0 for node in self._nodes if self._faults[effect, node.name]
            }
            return
        if effect == "down":
            self._kill(running) if by > 0 else self.start()
            return
        for node in running:
            process, count = self._processes[node.name], self._faults[effect, node.name]
            if effect in ("pause", "starve"):
                getattr(process, effect)(count > 0)
            elif effect not in COMMANDS:
                delayed = (
                    messages.DELAY if self._faults["message_delay", node.name] else messages.PASS
                )
                process.signal(
                    messages.DROP if self._faults["message_drop", node.name] else delayed
                )
            elif (
                isinstance(self._cluster, EngineCluster)
                and self._router.is_up(node.side)
                and count == (by > 0)
            ):
                self._cluster.command(node.side, effect, by > 0)

    def _kill(self, nodes: list[Node]) -> None:
        self._processes.kill(*(node.name for node in nodes))
        for node in nodes:
            self._emit(trace.NodeStopped, node.name, self._epochs[node.name])
            self._epochs[node.name] += 1
        for side in {node.side for node in nodes} & set(SIDES):
            self._cluster.forget(side)
            self._router.engine_crashed(side)


def _ends_process(thread: str, error: str) -> bool:
    return thread == "scheduler" or error.startswith(ProcessExit.__name__)
