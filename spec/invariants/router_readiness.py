"""The part of O2 health-truth that checks the router's own readiness."""

from __future__ import annotations

import math
from typing import Any

from kvpoll.spec import trace
from kvpoll.spec.evidence import upkeep
from kvpoll.spec.invariants.monitor import OutageMonitor
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import NO_WORKER


class RouterReadiness(OutageMonitor):
    """A router that reports ready refuses no request for want of an engine.

    Nor is it ready while no engine of one side has started yet, or all have been down for
    ``router_s``. That is checked at each report and request, and when such an outage ends.
    """

    def __init__(self, *arguments: Any) -> None:
        self._is_router_ready = False
        # By side: its ranks, and whether each has ever started.
        self._ranks: dict[str, dict[str, bool]] = {"prefill": {}, "decode": {}}
        super().__init__(*arguments)

    def router_reported(self, event: trace.HealthReported) -> None:
        """Take the router's report."""
        self._is_router_ready = event.healthy
        self.check_sides(event.t)

    def check_sides(self, t: float) -> None:
        """Report a router that is ready although it must know that a side is down."""
        if not self._is_router_ready or not self._down:
            return
        for side, ranks in self._ranks.items():
            if not ranks or not self._down.issuperset(ranks):
                continue
            stops_t = (self.stopped_at(node) for node, has_run in ranks.items() if has_run)
            if t > max(stops_t, default=-math.inf) + self.bounds.router_s:
                self.violate(t, "R", None, upkeep.RouterWithoutSide(side))

    def on_given_up(self, event: trace.GivenUp) -> None:
        if self._is_router_ready and event.cause == NO_WORKER:
            self.violate(event.t, event.node, event.pair, upkeep.RouterRefuses())

    def on_node_started(self, event: trace.NodeStarted) -> None:
        self.check_sides(event.t)
        super().on_node_started(event)
        self._ranks.get(NodeName.parse(event.node).role or "", {})[event.node] = True

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        super().on_node_stopped(event)
        self._ranks.get(NodeName.parse(event.node).role or "", {}).setdefault(event.node, False)
