"""Requests to which nothing was done are served: L8 no-needless-failure, L10 isolation."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.invariants.monitor import (
    DRAIN,
    Cut,
    Recent,
    RequestMonitor,
    TimedMonitor,
    with_servers,
)
from kvpoll.spec.trace import Pair, covers, engine_of

OF_REQUESTS: Final = frozenset(kinds_with("per_request"))
"""Kinds of faults that act on single requests, which the trace names. They excuse no
other request.
"""

OF_ARRIVALS: Final = (DRAIN, "dp_override")
"""Kinds of faults that act only on the requests which are admitted meanwhile."""

OVERLOADED: Final = "too_many_rooms"
"""The only cause with which a rank may refuse a request because of load."""


class _Load:
    """The load of one rank. full_t: until when it counts as over capacity; inf while it is."""

    __slots__ = ("full_t", "shares", "total")

    def __init__(self) -> None:
        self.shares: dict[Pair, float] = {}
        self.total = 0.0
        self.full_t = -math.inf

    def drop(self, pair: Pair, t: float, recover_s: float) -> None:
        """Remove a request. The backlog of an overload may last until the rank is idle, but only
        for ``recover_s``.
        """
        self.total -= self.shares.pop(pair, 0.0)
        if not self.shares:
            self.total = 0.0
        if self.full_t > t and self.total <= 1.0:
            self.full_t = min(self.full_t, t + recover_s) if self.shares else t


class HealthyRequests(RequestMonitor):
    """The base of L8, L10 and L11. It follows the requests that are *healthy*.

    A request is healthy until it is GivenUp, another request takes its room, one of its ranks or
    its bootstrap server stops, a fault acts on one of them or on a link between them, or its engine
    is not ready again after such a fault. It is not healthy either if it is admitted in such a
    state, or less than ``heartbeat_s + propagate_s`` after its end, which is how long peers may
    need to notice. A drain harms no request that was admitted before it.

    A rank's load is the sum of ``share`` over the requests admitted to it. Each counts until the
    rank has Released its pages, or until the client has received its failure if the rank has none.

    Without a clock, or without ``isolates``, only the requests before the first fault are followed.
    """

    @property
    def _isolates(self) -> bool:
        return self.bounds.isolates and self.bounds.has_clock

    def begin(self) -> None:
        self._healthy: Recent[Pair, trace.Admitted] = Recent()
        self._loads: dict[str, _Load] = {}
        self._holders: set[tuple[str, Pair]] = set()
        # by node and reason, with their end
        self._harms: dict[tuple[str, str], tuple[Cut, float]] = {}
        self._draining: set[str] = set()
        self._failed_t: Recent[int, float] = Recent()  # by room
        self._was_disturbed = False

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        """A healthy request has failed, and load does not explain it."""

    def applies_to(self, event: trace.Admitted) -> bool:
        """Whether the invariant is about this request. The others count only as load."""
        return True

    def needs(self, event: trace.Admitted) -> Collection[str]:
        """The nodes whose faults can harm a request."""
        return with_servers((*event.prefill, *event.decode))

    def room_exemption(self, event: trace.Admitted) -> str | None:
        """The exemption that a retry gets from the earlier attempts in its room, if any."""
        is_recent = event.t - self._failed_t.get(event.pair[0], -math.inf) < self.bounds.end_s
        return "retry" if is_recent or not self._isolates else None

    def exempt(self, name: str, pair: Pair) -> None:
        """Stop following a request, under the named exemption."""
        if self._healthy.pop(pair, None) is not None:
            self._tally.exempt(name, pair)

    def is_crowded(self, admitted: trace.Admitted) -> bool:
        """Has one of its ranks been over capacity, or recovering from that, since the admission?"""
        loads = filter(None, map(self._loads.get, (*admitted.prefill, *admitted.decode)))
        return any(load.full_t >= admitted.t for load in loads)

    # -- requests

    def on_admitted(self, event: trace.Admitted) -> None:
        is_followed = event.share and (self._isolates or not self._was_disturbed)
        if self.applies_to(event):
            self._tally.count(event.pair)
            name = (
                self._exemption(event)
                if is_followed
                else "no_clock"
                if event.share
                else "unknown_load"
            )
            if name is None:
                self._healthy.remember(event.pair, event)
            else:
                self._tally.exempt(name, event.pair)
        for node in (*event.prefill, *event.decode) if is_followed else ():
            load = self._loads.get(node)
            if load is None:
                load = self._loads[node] = _Load()
            load.shares[event.pair] = event.share
            load.total += event.share
            if load.total > 1.0:
                load.full_t = math.inf

    def _exemption(self, event: trace.Admitted) -> str | None:
        if event.pair[1] and (
            name := "room_shared" if self._meets_rival(event.pair) else self.room_exemption(event)
        ):
            return name
        return self._harm_met(event) if self._harms else None

    def _meets_rival(self, pair: Pair) -> bool:
        """Is an earlier request with this room not over on every rank? Then neither is healthy."""
        rivals = [
            each for load in self._loads.values() for each in load.shares if each[0] == pair[0]
        ]
        for rival in rivals:
            self.exempt("room_shared", rival)
        return bool(rivals)

    def _harm_met(self, event: trace.Admitted) -> str | None:
        self._harms = {
            key: harm
            for key, harm in self._harms.items()
            if harm[1] + self.bounds.recover_s >= event.t
        }
        harms = [
            (key, cut)
            for key, (cut, end_t) in self._harms.items()
            if not self._is_over(key, end_t, event.t)
        ]
        nodes = self.needs(event) if harms else ()
        names = {_exemption_of(key) for key, cut in harms if cut.hits(nodes)}
        return "own_fault" if "own_fault" in names else next(iter(names), None)

    def on_reserved(self, event: trace.Reserved) -> None:
        if event.pool == "kv" and self._isolates:
            self._holders.add((event.node, self.request_of(event.node, event.incarnation)))

    def on_released(self, event: trace.Released) -> None:
        if event.pool == "kv":
            pair = self.request_of(event.node, event.incarnation)
            self._holders.discard((event.node, pair))
            if (load := self._loads.get(event.node)) is not None:
                load.drop(pair, event.t, self.bounds.recover_s)

    def on_given_up(self, event: trace.GivenUp) -> None:
        self.exempt("aborted", event.pair)
        self._was_disturbed |= self._isolates

    def on_resulted(self, event: trace.Resulted) -> None:
        admitted = self._healthy.pop(event.pair, None)
        if event.ok:
            return
        if admitted is not None and self._is_overload(event, admitted):
            self._tally.exempt("overload", event.pair)
        elif admitted is not None:
            self.failed(event, admitted)
        if self._isolates:
            self._failed_t.remember(event.pair[0], event.t)
        for node, load in self._loads.items():
            if event.pair in load.shares and (node, event.pair) not in self._holders:
                load.drop(event.pair, event.t, self.bounds.recover_s)

    def _is_overload(self, event: trace.Resulted, admitted: trace.Admitted) -> bool:
        cause = str(event.cause).partition(":")[0]
        if cause == "prompt_too_long" and admitted.share > 1.0:
            return True
        return (
            cause == OVERLOADED or event.t - admitted.t >= self.bounds.limit_s > 0
        ) and self.is_crowded(admitted)

    # -- what harms requests

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        if event.kind == DRAIN:
            self._draining.add(engine_of(event.node))
        self._was_disturbed = True
        if event.kind not in OF_REQUESTS or not self._isolates:
            cut = Cut(("*",) if event.node == "R" else event.severs or (event.node,), event.peer)
            self._begin((event.node, event.fault), cut, spares_admitted=event.kind in OF_ARRIVALS)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        self._end((event.node, event.fault), event.t)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        node, self._was_disturbed = event.node, True
        self._loads.pop(node, None)
        self._holders = {each for each in self._holders if each[0] != node}
        for key in [key for key in self._harms if key[1] == "unready" and covers(key[0], node)]:
            del self._harms[key]
        is_planned = ("P" + node[1:] if node.startswith("B") else engine_of(node)) in self._draining
        self._begin((node, "down"), Cut((node,)), spares_admitted=is_planned)

    def on_node_started(self, event: trace.NodeStarted) -> None:
        if self._isolates:
            self._draining.discard(engine_of(event.node))
            self._end((event.node, "down"), event.t)

    def on_health_reported(self, event: trace.HealthReported) -> None:
        """An engine may take ``recover_s`` to get ready after a fault of its own. Nothing else
        excuses it.
        """
        key, engine = (event.node, "unready"), engine_of(event.node)
        if event.healthy:
            self._end(key, event.t)
        elif self._own_faults_end(engine) >= event.t:
            self._begin(key, Cut((event.node,)), spares_admitted=engine in self._draining)

    def _own_faults_end(self, engine: str) -> float:
        """When the faults of an engine and its bootstrap server stop excusing requests; -inf if it
        has none.
        """
        own = {"*", *with_servers([engine])}
        faults = [
            harm
            for key, harm in self._harms.items()
            if key[1] != "unready" and harm[0].peer[0] in "*B"
        ]
        ends = [
            end_t
            for cut, end_t in faults
            if any(engine_of(target) in own for target in cut.targets)
        ]
        return max(ends, default=-math.inf)

    def _is_over(self, key: tuple[str, str], end_t: float, t: float) -> bool:
        is_overdue = (
            key[1] == "unready"
            and self._own_faults_end(engine_of(key[0])) + self.bounds.recover_s < t
        )
        return end_t < t or is_overdue

    def _begin(self, key: tuple[str, str], cut: Cut, spares_admitted: bool) -> None:
        if self._isolates:
            self._harms[key] = cut, math.inf
        elif not (spares_admitted and self._draining):
            for pair in list(self._healthy):
                self.exempt("no_clock", pair)
            self._loads.clear()
        for pair, each in () if spares_admitted else list(self._healthy.items()):
            if cut.hits(self.needs(each)):
                self.exempt(_exemption_of(key), pair)

    def _end(self, key: tuple[str, str], t: float) -> None:
        if key in self._harms:
            cut, end_t = self._harms[key]
            self._harms[key] = (
                cut,
                min(end_t, t + self.bounds.heartbeat_s + self.bounds.propagate_s),
            )


def _exemption_of(harm: tuple[str, str]) -> str:
    return "engine_unready" if harm[1] == "unready" else "own_fault"


def _is_refused_retry(event: trace.Resulted) -> bool:
    return event.pair[1] > 0 and str(event.cause).startswith("room_in_use")


class Served(HealthyRequests):
    """L8. A healthy request (``HealthyRequests``) does not fail, at any time of a run.

    Load excuses only a prompt that can never fit, an explicit refusal by a rank that is over
    capacity, and a request that has been queued until ``limit_s``. A retry is left to L11 if it
    follows a failure in its room within ``end_s``, or is refused as ``room_in_use``.
    """

    invariant = "L8"

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        if _is_refused_retry(event):
            self._tally.exempt("retry", event.pair)
            return
        text = f"request {event.rid} failed ({event.cause}), and nothing had been done to it"
        self.violate(event.t, event.node, event.pair, text)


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
        # by rank: (admitted, served), both rising
        self._served: dict[str, deque[tuple[float, float]]] = {}
        self._moved_t: dict[str, float] = {}
        self._decoding: set[tuple[str, Pair]] = set()
        self._admitted_t: Recent[Pair, float] = Recent()
        self._written: set[Pair] = set()

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        if _is_refused_retry(event):
            self._tally.exempt("retry", event.pair)
        elif self._was_disturbed:
            text = (
                f"request {event.rid} failed ({event.cause}), "
                "although its own ranks and links were healthy"
            )
            self.violate(event.t, event.node, event.pair, text)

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
        t, served = event.t, self._served.setdefault(event.node, deque())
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
        if event.pool == "kv":
            super().on_released(event)
            self._decoding.discard((event.node, event.incarnation.pair))
            self._moved_t[event.node] = event.t

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        super().on_node_stopped(event)
        self._decoding = {each for each in self._decoding if each[0] != event.node}

    def lapse(self, deadline: float, expected: trace.Admitted) -> None:
        if self._healthy.get(expected.pair) is not expected:
            return
        since_t, bound_s = self._last_progress(expected, deadline)
        if since_t + bound_s > deadline or not self._was_disturbed:
            later = since_t + bound_s if self._was_disturbed else math.inf
            self.expect_sooner(min(later, deadline + self.bounds.stall_s), expected)
            return
        text = (
            f"request {expected.rid} has not moved for {bound_s:g} s, "
            "although its own ranks and links are healthy"
        )
        self.violate(deadline, expected.node, expected.pair, text)

    def _last_progress(self, admitted: trace.Admitted, t: float) -> tuple[float, float]:
        """When a request has last moved, or its queue has; and how long the next move may take."""
        ranks, bounds = (*admitted.prefill, *admitted.decode), self.bounds
        if self.is_crowded(admitted):
            self._tally.relax("full_pool", admitted.pair)
            is_generating = any(node in admitted.decode for node, _ in self._decoding)
            moves = (
                [t] if is_generating else [self._moved_t.get(node, admitted.t) for node in ranks]
            )
            return max(admitted.t, *moves), bounds.end_s + bounds.engine_stall_s
        if admitted.pair in self._written:
            self._tally.relax("write_started", admitted.pair)
        moves = [
            at
            for node in ranks
            for ahead_t, at in self._served.get(node, ())
            if ahead_t <= admitted.t
        ]
        return max(
            [admitted.t, *moves]
        ), bounds.recover_s if admitted.pair in self._written else bounds.stall_s
