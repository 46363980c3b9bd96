"""Requests do not wait for each other in a circle: L3 no-cycle."""

from __future__ import annotations

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.invariants.monitor import TimedMonitor
from kvpoll.spec.trace import Pair


class NoCycle(TimedMonitor):
    """L3. A wait (``Waited``) can end when any one of its holders moves on. A set of requests is
    deadlocked if each has a wait whose holders are all in the set. No waits stay deadlocked,
    unchanged, for ``propagate_s``.

    Only schedulers that can hold memory on one side while they wait on the other trace their waits.
    The waits of a node end when it stops.
    """

    invariant = "L3"

    def begin(self) -> None:
        self._waits: dict[tuple[str, Pair], trace.Waited] = {}

    def on_waited(self, event: trace.Waited) -> None:
        if event.holders:
            self._tally.count(event.pair)
            self._waits[event.node, event.pair] = event
            self.expect(event.t + self.bounds.propagate_s, event)
        else:
            self._waits.pop((event.node, event.pair), None)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._waits = {key: wait for key, wait in self._waits.items() if key[0] != event.node}

    def lapse(self, deadline: float, expected: trace.Waited) -> None:
        if self._waits.get((expected.node, expected.pair)) != expected:
            return
        stuck = [wait for wait in self._waits.values() if wait.t <= expected.t]
        # Remove each wait with a holder that can move on, until only a deadlock can be left.
        while True:
            pairs = {wait.pair for wait in stuck}
            left = [wait for wait in stuck if pairs.issuperset(wait.holders)]
            if len(left) == len(stuck):
                break
            stuck = left
        if expected in stuck:
            other = next(wait for wait in stuck if wait.pair == expected.holders[0])
            evidence = liveness.Deadlock(
                request=expected.pair,
                resource=expected.resource,
                holder=other.pair,
                holder_node=other.node,
                holder_needs=other.resource,
                count=len(pairs),
            )
            self.violate(deadline, expected.node, expected.pair, evidence)
