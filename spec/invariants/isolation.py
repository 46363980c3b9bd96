"""Requests to which nothing was done are served: L8 no-needless-failure, L10 isolation."""

from __future__ import annotations

import math
from collections import deque

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.invariants.healthy import HealthyRequests
from kvpoll.spec.invariants.monitor import (
    Kind,
    Recent,
    TimedMonitor,
    dummy_ranks,
)
from kvpoll.spec.trace import Pair


def _is_refused_retry(event: trace.Resulted) -> bool:
    return event.pair[1] > 0 and str(event.cause).startswith("room_in_use")


class Served(HealthyRequests):
    """L8. A healthy request never fails. ``HealthyRequests`` defines which are healthy.

    Overload excuses a failure in three cases only:

    * The prompt can never fit.
    * A rank that is over capacity refuses the request explicitly.
    * The request has waited in a queue until ``limit_s``.

    L11 checks two kinds of retry instead: one that comes within ``end_s`` of a failure in the same
    room, and one that is refused as ``room_in_use``.

    Once a killed prefill is ready again, no new request fails with ``prefill_lost``. Decode has
    seen the connection close, and needs no heartbeat to look for the successor.

    Nor does a healthy request fail on a prefill rank that sends no KV. Decode does not wait for
    such a rank, so the request is followed beyond its response until those ranks have ended it.
    """

    invariant = "L8"

    def begin(self) -> None:
        super().begin()
        # The dummy ranks on which each request has not succeeded, with their failure if any.
        self._dummies: Recent[Pair, dict[str, str | None]] = Recent()
        self._answered: Recent[Pair, None] = Recent()
        self._after_restart: Recent[Pair, None] = Recent()

    def _outage_exemption(self, event: trace.Admitted) -> str | None:
        exemption = super()._outage_exemption(event)
        if exemption is None or not self.follows_restart(event):
            return exemption
        self._after_restart.remember(event.pair, None)
        return None

    def on_admitted(self, event: trace.Admitted) -> None:
        super().on_admitted(event)
        is_healthy = event.pair in self._healthy and event.pair not in self._after_restart
        if is_healthy and (dummies := dummy_ranks(event)):
            self._dummies.remember(event.pair, dict.fromkeys(sorted(dummies)))

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.role == "sender" and step.was_live and not step.is_live

    def on_stepped(self, event: trace.Stepped) -> None:
        if event.poll_after == "Failed":
            super().on_stepped(event)
        if not self._dummies:
            return
        pair = self.request_of(event.node, event.incarnation)
        dummies = self._dummies.get(pair, {})
        if event.node not in dummies:
            return
        if event.poll_after == "Failed":
            dummies[event.node] = str(event.cause)
        else:
            del dummies[event.node]
        if pair in self._answered:
            self._check_dummies(event.t, pair)

    def on_resulted(self, event: trace.Resulted) -> None:
        if event.ok and event.pair in self._dummies:
            self._answered.remember(event.pair, None)
            self._check_dummies(event.t, event.pair)
        else:
            self._dummies.pop(event.pair, None)
            super().on_resulted(event)

    def _check_dummies(self, t: float, pair: Pair) -> None:
        """Check a request that has succeeded for its client, once its dummy ranks have ended it."""
        if None in self._dummies[pair].values():
            return
        failures = self._dummies.pop(pair)
        del self._answered[pair]
        self._published.pop(pair, None)
        admitted = self._healthy.pop(pair, None)
        if admitted is None:
            return
        for node, cause in failures.items():
            evidence = liveness.NeedlessDummyFailure(admitted.rid, cause)
            self.violate(t, node, pair, evidence)

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        if _is_refused_retry(event):
            self._tally.exempt("retry", event.pair)
            return
        if event.pair in self._after_restart and not str(event.cause).startswith("prefill_lost"):
            self._tally.exempt("own_fault", event.pair)
            return
        evidence = liveness.NeedlessFailure(event.rid, event.cause)
        self.violate(event.t, event.node, event.pair, evidence)


class Isolated(HealthyRequests, TimedMonitor):
    """L10. Once there has been a fault or an abort, a healthy request (``HealthyRequests``) neither
    fails nor stalls.

    It stalls if for ``stall_s`` none of its ranks has Computed or Committed it or an earlier
    request; ``recover_s`` if a write for it has been posted. On a rank that is over capacity it may
    also wait for memory, whoever holds that. It then stalls if its ranks have served or released
    nothing for as long as a timeout may take.
    """

    invariant = "L10"

    def begin(self) -> None:
        super().begin()
        # By rank: (admission time, service time) of the requests served lately. Both rise, because
        # serving an older request is progress for every request that a newer one was ahead of.
        self._served: dict[str, deque[tuple[float, float]]] = {}
        self._moved_t: dict[str, float] = {}
        self._decoding: set[tuple[str, Pair]] = set()
        self._admitted_t: Recent[Pair, float] = Recent()
        self._written: set[Pair] = set()

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        if _is_refused_retry(event):
            self._tally.exempt("retry", event.pair)
        elif self._was_disturbed:
            evidence = liveness.BystanderFailed(event.rid, event.cause)
            self.violate(event.t, event.node, event.pair, evidence)

    def on_admitted(self, event: trace.Admitted) -> None:
        super().on_admitted(event)
        self._admitted_t.remember(event.pair, event.t)
        if event.pair in self._healthy:
            self.expect(event.t + self.bounds.stall_s, event)

    def on_resulted(self, event: trace.Resulted) -> None:
        if not self._was_disturbed:
            self.exempt("before_faults", event.pair)
        super().on_resulted(event)
        self._admitted_t.pop(event.pair, None)
        self._written.discard(event.pair)

    def on_computed(self, event: trace.Computed | trace.Committed) -> None:
        t = event.t
        served = self._served.setdefault(event.node, deque())
        admitted_t = self._admitted_t.get(self.request_of(event.node, event.incarnation), -math.inf)
        while served and served[-1][0] >= admitted_t:
            served.pop()
        served.append((admitted_t, t))
        while served[0][1] < t - self.bounds.recover_s:
            served.popleft()
        self._moved_t[event.node] = t

    def on_committed(self, event: trace.Committed) -> None:
        self.on_computed(event)
        self._decoding.add((event.node, event.incarnation.pair))

    def on_write_posted(self, event: trace.WritePosted) -> None:
        if (pair := self.request_of(event.target, event.incarnation)) in self._healthy:
            self._written.add(pair)

    def on_released(self, event: trace.Released) -> None:
        if event.pool == "kv" and not self.is_retracted(event):
            super().on_released(event)
            self._decoding.discard((event.node, event.incarnation.pair))
            self._moved_t[event.node] = event.t

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        super().on_node_stopped(event)
        self._decoding = {(node, pair) for node, pair in self._decoding if node != event.node}

    def lapse(self, deadline: float, expected: trace.Admitted) -> None:
        if self._healthy.get(expected.pair) is not expected:
            return
        since_t, bound_s = self._last_progress(expected, deadline)
        if since_t + bound_s > deadline or not self._was_disturbed:
            later = since_t + bound_s if self._was_disturbed else math.inf
            self.expect_sooner(min(later, deadline + self.bounds.stall_s), expected)
            return
        evidence = liveness.BystanderStalled(expected.rid, bound_s)
        self.violate(deadline, expected.node, expected.pair, evidence)

    def _last_progress(self, admitted: trace.Admitted, t: float) -> tuple[float, float]:
        """Return when a request or its queue last moved, and how long the next move may take."""
        ranks = (*admitted.prefill, *admitted.decode)
        move_times = [admitted.t]
        if self.is_crowded(admitted):
            self._tally.relax("full_pool", admitted.pair)
            is_generating = any(node in admitted.decode for node, _ in self._decoding)
            if is_generating:
                move_times.append(t)
            else:
                move_times += [self._moved_t.get(node, admitted.t) for node in ranks]
            return max(move_times), self.bounds.end_s + self.bounds.engine_stall_s

        for node in ranks:
            for other_admitted_t, served_t in self._served.get(node, ()):
                if other_admitted_t <= admitted.t:
                    move_times.append(served_t)
        if admitted.pair in self._written:
            self._tally.relax("write_started", admitted.pair)
            return max(move_times), self.bounds.recover_s
        return max(move_times), self.bounds.stall_s
