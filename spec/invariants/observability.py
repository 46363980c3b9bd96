"""A node reports its state truthfully: O1 metric-truth, O2 health-truth."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import upkeep
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.invariants.failing_pairs import FailingPairs
from kvpoll.spec.invariants.monitor import Monitor, TimedMonitor
from kvpoll.spec.invariants.ranks import Meetings
from kvpoll.spec.invariants.router_readiness import RouterReadiness
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import engine_of

UNREGISTERED: Final = upkeep.Unregistered()


def _prefill_numbered_as(node: str) -> str:
    """Return ``P0`` for ``B0``. Real engines have no number, so the result names none of them."""
    return f"P{NodeName.parse(node).number}"


class MetricTruth(Monitor):
    """O1. On Surveyed (an idle node): every gauge is 0, the count of Queued events is 0 for every
    queue of the node, and a gauge that is named after a queue equals that count.
    """

    invariant = "O1"

    def begin(self) -> None:
        self._queues: defaultdict[str, dict[str, int]] = defaultdict(dict)

    def on_queued(self, event: trace.Queued) -> None:
        queues = self._queues[event.node]
        if event.left:
            queues[event.left] = queues.get(event.left, 0) - 1
        if event.entered:
            queues[event.entered] = queues.get(event.entered, 0) + 1

    def on_surveyed(self, event: trace.Surveyed) -> None:
        queues = self._queues[event.node]
        self._tally.count(event.node)
        wrong: list[upkeep.NonzeroGauge | upkeep.MissingGauge] = []
        for name, value in event.gauges:
            if name in queues and value != queues[name]:
                wrong.append(upkeep.WrongGauge(name, value, queues[name]))
            elif value and name in queues:
                wrong.append(upkeep.NonemptyQueue(name, value, queues[name]))
            elif value:
                wrong.append(upkeep.NonzeroGauge(name, value))
        reported = {name for name, _ in event.gauges}
        for name, length in queues.items():
            if length and name not in reported:
                wrong.append(upkeep.MissingGauge(name, length))
        if wrong:
            self.violate(event.t, event.node, None, upkeep.WrongMetrics(tuple(wrong)))

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._queues.pop(event.node, None)


class HealthTruth(FailingPairs, RouterReadiness, TimedMonitor):
    """O2. An engine stops reporting healthy within ``propagate_s`` of evidence that no request can
    finish on it.

    The evidence is: a loop of one of its ranks stopped; its ranks entered a collective that can
    never complete; or its bootstrap server answered that not all ranks are registered, and none has
    registered since. It is also a violation if a bootstrap server answers as if all ranks were
    registered but does not know one (404). An engine with a paused rank cannot report, and gets
    ``propagate_s`` again when it resumes.

    ``FailingPairs`` adds the case in which only the requests of one prefill engine cannot finish,
    and ``RouterReadiness`` the router's own report.
    """

    invariant = "O2"

    def begin(self) -> None:
        self._reports: dict[str, dict[str, bool]] = {}
        # Since when no request can finish on each engine, and the evidence for that.
        self._broken: dict[str, tuple[float, Evidence]] = {}
        self._meetings = Meetings()

    def on_health_reported(self, event: trace.HealthReported) -> None:
        engine = engine_of(event.node)
        self._tally.count(engine)
        if engine == "R":
            self.router_reported(event)
            return
        self._reports.setdefault(engine, {})[event.node] = event.healthy
        since, _ = self._broken.get(engine, (math.inf, None))
        if event.t > since + self.bounds.propagate_s and self._is_healthy(engine):
            self._report_false_health(event.t, engine)

    def on_admitted(self, event: trace.Admitted) -> None:
        super().on_admitted(event)
        self.check_sides(event.t)

    def on_given_up(self, event: trace.GivenUp) -> None:
        FailingPairs.on_given_up(self, event)
        RouterReadiness.on_given_up(self, event)

    def _is_healthy(self, engine: str) -> bool:
        """Return whether the engine reports healthy.

        If its processes report separately, all of them must.
        """
        reports = self._reports.get(engine, {})
        return bool(reports) and all(reports.values())

    def seem_healthy(self, prefill: str, decode: str) -> bool:
        # A decode that is ready from its start has reported no change.
        is_decode_healthy = all(self._reports.get(decode, {}).values())
        is_broken = prefill in self._broken or decode in self._broken
        return self._is_healthy(prefill) and is_decode_healthy and not is_broken

    def _report_false_health(self, t: float, engine: str) -> None:
        _, reason = self._broken[engine]
        evidence = upkeep.FalselyHealthy(reason)
        self.violate(t, engine, None, evidence)

    def _record_evidence(self, t: float, engine: str, why: Evidence) -> None:
        known = self._broken.get(engine)
        # A registration undoes only the evidence that a rank is missing, so any other replaces it.
        if known is None or (known[1] == UNREGISTERED and why != UNREGISTERED):
            self._broken[engine] = (t, why)
            self.expect(t + self.bounds.propagate_s, (engine, t))

    def lapse(self, deadline: float, expected: tuple[str, float]) -> None:
        engine, since = expected
        if self.was_paused(engine, deadline - self.bounds.propagate_s):
            self._tally.relax("paused", engine)
            self.expect(deadline + self.bounds.propagate_s, expected)
            return
        broken_since, _ = self._broken.get(engine, (math.inf, None))
        if broken_since == since and self._is_healthy(engine):
            self._report_false_health(deadline, engine)

    def on_loop_stopped(self, event: trace.LoopStopped) -> None:
        self._record_evidence(
            event.t, engine_of(event.node), upkeep.DeadLoop(event.loop, event.node)
        )

    def on_collective_entered(self, event: trace.CollectiveEntered) -> None:
        mismatch = self._meetings.enter(event)
        if mismatch is not None:
            self._record_evidence(event.t, engine_of(event.node), upkeep.HungGroup(event.group))

    def on_answered(self, event: trace.Answered) -> None:
        """Take a bootstrap server's response as evidence about the prefill engine with the same
        number.
        """
        engine = _prefill_numbered_as(event.server)
        if event.status == 200 and event.route in ("GET /route", "PUT /route"):
            self._forget_unregistered(engine)
        elif event.route == "GET /route" and event.status == 503:
            self._record_evidence(event.t, engine, UNREGISTERED)
        elif event.route == "GET /route" and event.status == 404:
            evidence = upkeep.FalselyReady(event.node)
            self.violate(event.t, event.server, None, evidence)

    def _forget_unregistered(self, engine: str) -> None:
        if engine in self._broken and self._broken[engine][1] == UNREGISTERED:
            del self._broken[engine]

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Forget the evidence about a stopped engine. A server's "not registered" lapses when that
        server stops.
        """
        super().on_node_stopped(event)
        engine = engine_of(event.node)
        if NodeName.parse(engine).is_bootstrap:
            self._forget_unregistered(_prefill_numbered_as(engine))
        self._reports.pop(engine, None)
        self._broken.pop(engine, None)
        self._meetings.forget(engine)
