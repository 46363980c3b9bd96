"""Decides which requests nothing was done to, so that L8, L10 and L11 can expect their success."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final, NamedTuple

from kvpoll.spec import trace
from kvpoll.spec.fault_traits import kinds_with, strike_facts
from kvpoll.spec.invariants.monitor import (
    DRAIN,
    REPAIRED,
    Cut,
    Kind,
    Recent,
    RequestMonitor,
    with_servers,
)
from kvpoll.spec.invariants.retractions import Retractions
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair, covers, engine_of
from kvpoll.spec.vocabulary import DRAINING

OF_REQUESTS: Final = frozenset(kinds_with("per_request"))
"""These kinds of fault act on single requests, which the trace names.

They excuse no other request.
"""

HARMLESS: Final = (*kinds_with("harmless"), REPAIRED)

STRIKE_FACTS: Final = strike_facts()
"""By kind of fault, the sender's fact that shows which requests it has hit."""

OF_ARRIVALS: Final = kinds_with("spares_admitted")
"""These kinds of fault act only on the requests which are admitted meanwhile."""

OVERLOADED: Final = "too_many_rooms"
"""A rank may refuse a request because of load only with this cause."""

KILLS: Final = frozenset(kinds_with("stops_engine")).difference(OF_ARRIVALS)

DOWN: Final = "down"
UNREADY: Final = "unready"


class _Outage(NamedTuple):
    """Records why a node may fail requests: the reason is DOWN, UNREADY or the name of a fault."""

    node: str
    reason: str

    @property
    def exemption(self) -> str:
        """Return the exemption of the requests that it affects."""
        return "engine_unready" if self.reason == UNREADY else "own_fault"


class _Load:
    """Tracks whether one rank is over its capacity.

    shares: the fraction of its capacity that each admitted request takes.
    full_t: until when it counts as over capacity; inf while it is.
    """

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


class HealthyRequests(Retractions, RequestMonitor):
    """Follows the requests that are *healthy*, for L8, L10 and L11.

    A request is healthy until it is GivenUp, another request takes its room, one of its ranks or
    its bootstrap server stops, a fault acts on one of them or on a link between them, or its engine
    is not ready again after such a fault. It is not healthy either if it is admitted in such a
    state, or less than ``heartbeat_s + propagate_s`` after its end, which is how long peers may
    need to notice. A drain harms no request that was admitted before it, and a fault of the
    bootstrap server none whose decode ranks have all published their pages. A request that fails
    over is healthy again, if the drain is all that has happened to it. A fault in
    ``STRIKE_FACTS`` harms only the requests that it hits. A second request in a room does not harm
    one that ``keeps_room``.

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
        # Where each outage acts, and until when it excuses requests.
        self._outages: dict[_Outage, tuple[Cut, float]] = {}
        # The fact by which an outage hits a request, and the requests that it can hit.
        self._strikes: dict[_Outage, str] = {}
        self._exposed: Recent[Pair, frozenset[str]] = Recent()
        self._draining: set[str] = set()
        self._drain_outages: set[_Outage] = set()
        self._kills: set[_Outage] = set()
        # The first admission of each unanswered request, or the exemption of its failover.
        self._first: Recent[Pair, trace.Admitted | str] = Recent()
        # The decode ranks that have published pages for each healthy request.
        self._published: Recent[Pair, frozenset[str]] = Recent()
        self._failed_t: Recent[int, float] = Recent()  # by room
        self._was_disturbed = False

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        """Handle the failure of a healthy request that load does not explain."""

    def applies_to(self, event: trace.Admitted) -> bool:
        """Return whether the invariant is about this request. The others count only as load."""
        return True

    def needs(self, event: trace.Admitted) -> Collection[str]:
        """Return the nodes whose faults can affect a request."""
        return with_servers((*event.prefill, *event.decode))

    def _is_hit(self, event: trace.Admitted, outage: _Outage, cut: Cut) -> bool:
        """Return whether an outage can affect a request. A drain affects only its own ranks."""
        if outage in self._drain_outages:
            return cut.hits(with_servers((*event.prefill, *event.decode)))
        return cut.hits(self.needs(event))

    def room_exemption(self, event: trace.Admitted) -> str | None:
        """Return the exemption that a retry gets from earlier attempts in its room, if any."""
        is_recent = event.t - self._failed_t.get(event.pair[0], -math.inf) < self.bounds.end_s
        return "retry" if is_recent or not self._isolates else None

    def keeps_room(self, holder: trace.Admitted, rival: trace.Admitted) -> bool:
        """Return whether a request has got so far that a rival in its room must not harm it."""
        has_source_pages = all((node, holder.pair) in self._holders for node in holder.prefill)
        return has_source_pages and self._has_published(holder)

    def _has_published(self, admitted: trace.Admitted) -> bool:
        return set(admitted.decode).issubset(self._published.get(admitted.pair, ()))

    def exempt(self, name: str, pair: Pair) -> None:
        """Stop following a request, under the named exemption."""
        if pair in self._healthy:
            del self._healthy[pair]
            self._published.pop(pair, None)
            self._tally.exempt(name, pair)

    def is_crowded(self, admitted: trace.Admitted) -> bool:
        """Return whether a rank of the request has been over capacity since the admission."""
        loads = filter(None, map(self._loads.get, (*admitted.prefill, *admitted.decode)))
        return any(load.full_t >= admitted.t for load in loads)

    # -- requests

    def on_admitted(self, event: trace.Admitted) -> None:
        is_followed = event.share and (self._isolates or not self._was_disturbed)
        if self._draining and self._isolates:
            # After a failover, the request must not count twice, nor as its own rival.
            for load in self._loads.values():
                if event.pair in load.shares:
                    load.drop(event.pair, event.t, self.bounds.recover_s)
        if event.pair[1] and not is_followed:
            # A drain spares the earlier request in this room, which this one may still fail.
            for rival in self._unfinished_in(event.pair[0]):
                self.exempt("room_shared", rival)
        if self.applies_to(event):
            self._tally.count(event.pair)
            if is_followed:
                self._follow_if_healthy(event)
            else:
                self._tally.exempt("no_clock" if event.share else "unknown_load", event.pair)
        if not is_followed:
            return
        for node in (*event.prefill, *event.decode):
            if node not in self._loads:
                self._loads[node] = _Load()
            load = self._loads[node]
            load.shares[event.pair] = event.share
            load.total += event.share
            if load.total > 1.0:
                load.full_t = math.inf

    def _follow_if_healthy(self, event: trace.Admitted) -> None:
        """Start to follow an admitted request, or count the exemption that applies to it."""
        room, attempt = event.pair
        exemption = None
        if attempt:
            # Two requests that use one room at the same time may fail each other.
            rivals = self._unfinished_in(room)
            for rival in rivals:
                if rival in self._healthy and not self.keeps_room(self._healthy[rival], event):
                    self.exempt("room_shared", rival)
                self._exempt_failover("room_shared", rival)
            exemption = "room_shared" if rivals else self.room_exemption(event)
        if event.pair in self._first:
            exemption = exemption or self._failover_exemption(self._first[event.pair])
        elif self._isolates:
            self._first.remember(event.pair, event)
        if exemption is None and self._outages:
            self._forget_old_outages(event.t)
            exemption = self._outage_exemption(event)
        if exemption is None:
            self._healthy.remember(event.pair, event)
        else:
            self._tally.exempt(exemption, event.pair)

    def _exempt_failover(self, name: str, pair: Pair) -> None:
        if pair in self._first:
            self._first[pair] = name

    def _failover_exemption(self, first: trace.Admitted | str) -> str | None:
        """Return the exemption that a request has gained before its failover."""
        if isinstance(first, str):
            return first
        for outage, (cut, end_t) in self._outages.items():
            is_unplanned = outage not in self._drain_outages
            if is_unplanned and end_t >= first.t and cut.hits(self.needs(first)):
                return outage.exemption
        return None

    def _unfinished_in(self, room: int) -> list[Pair]:
        """Return the requests in this room that are not over on every rank."""
        return [pair for load in self._loads.values() for pair in load.shares if pair[0] == room]

    def _forget_old_outages(self, t: float) -> None:
        self._outages = {
            outage: (cut, end_t)
            for outage, (cut, end_t) in self._outages.items()
            if end_t + self.bounds.recover_s >= t
        }
        for outage in self._strikes.keys() - self._outages.keys():
            del self._strikes[outage]
        self._kills.intersection_update(self._outages)

    def _outage_exemption(self, event: trace.Admitted) -> str | None:
        """Return the exemption of a request that is admitted during an outage of its nodes."""
        current = {
            outage: cut
            for outage, (cut, end_t) in self._outages.items()
            if not self._is_over(outage, end_t, event.t)
        }
        if not current:
            return None
        exemptions = set()
        for outage, cut in current.items():
            if self._is_hit(event, outage, cut) and not self._await_strike(event, outage):
                exemptions.add(outage.exemption)
        if "own_fault" in exemptions:
            return "own_fault"
        return next(iter(exemptions), None)

    def follows_restart(self, event: trace.Admitted) -> bool:
        """Return whether nothing excuses a request but a kill of its prefill, now ready again."""
        for outage, (cut, end_t) in self._outages.items():
            if self._is_over(outage, end_t, event.t) or not self._is_hit(event, outage, cut):
                continue
            name = NodeName.parse(outage.node)
            is_of_kill = outage in self._kills or outage.reason in (DOWN, UNREADY)
            if end_t == math.inf or not is_of_kill or not (name.is_prefill or name.is_bootstrap):
                return False
        return True

    def _await_strike(self, admitted: trace.Admitted, outage: _Outage) -> bool:
        """Put a request's exemption off until the outage hits it. Returns whether it could.

        The trace of another project's connector names no writers, and has no facts.
        """
        if outage not in self._strikes or not admitted.writers:
            return False
        facts = self._exposed.get(admitted.pair, frozenset())
        self._exposed.remember(admitted.pair, facts | {self._strikes[outage]})
        return True

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.role == "sender" and step.fact in STRIKE_FACTS.values() and step.changes_poll

    def on_stepped(self, event: trace.Stepped) -> None:
        if not self._exposed:
            return
        pair = self.request_of(event.node, event.incarnation)
        if event.fact in self._exposed.get(pair, ()):
            self.exempt("own_fault", pair)

    def on_addressed(self, event: trace.Addressed) -> None:
        pair = self.request_of(event.node, event.incarnation)
        if self._isolates and pair in self._healthy:
            self._published.remember(pair, self._published.get(pair, frozenset()) | {event.node})

    def on_reserved(self, event: trace.Reserved) -> None:
        if self._retracted:
            super().on_reserved(event)
        if event.pool == "kv" and self._isolates:
            pair = event.incarnation.pair
            if self._requests:
                pair = self.request_of(event.node, event.incarnation)
            self._holders.add((event.node, pair))

    def on_released(self, event: trace.Released) -> None:
        if event.pool == "kv" and not self.is_retracted(event):
            pair = event.incarnation.pair
            if self._requests:
                pair = self.request_of(event.node, event.incarnation)
            self._holders.discard((event.node, pair))
            if (load := self._loads.get(event.node)) is not None:
                load.drop(pair, event.t, self.bounds.recover_s)

    def on_given_up(self, event: trace.GivenUp) -> None:
        self.exempt("aborted", event.pair)
        if event.cause != DRAINING:
            self._exempt_failover("aborted", event.pair)
        if self._isolates:
            self._was_disturbed = True

    def on_resulted(self, event: trace.Resulted) -> None:
        self._first.pop(event.pair, None)
        self._exposed.pop(event.pair, None)
        admitted = self._healthy.pop(event.pair, None)
        self._published.pop(event.pair, None)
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
        reached_time_limit = 0 < self.bounds.limit_s <= event.t - admitted.t
        return (cause == OVERLOADED or reached_time_limit) and self.is_crowded(admitted)

    # -- outages

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        if event.kind == DRAIN:
            self._draining.add(engine_of(event.node))
        self._was_disturbed = True
        if self._isolates and (event.kind in OF_REQUESTS or event.kind in HARMLESS):
            return
        targets = event.severs or (event.node,)
        if event.kind == DRAIN:
            targets = (engine_of(event.node),)
        elif event.node == "R":
            # Every request passes through the router.
            targets = ("*",)
        outage = _Outage(event.node, event.fault)
        if event.kind in STRIKE_FACTS and self._isolates and not self.bounds.pulls:
            self._strikes[outage] = STRIKE_FACTS[event.kind]
        if event.kind in KILLS and self._isolates:
            self._kills.add(outage)
        spares_admitted = event.kind in OF_ARRIVALS
        self._begin_outage(outage, Cut(targets, event.peer), spares_admitted)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        self._end_outage(_Outage(event.node, event.fault), event.t)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        node = event.node
        self._was_disturbed = True
        self._loads.pop(node, None)
        self._holders = {(holder, pair) for holder, pair in self._holders if holder != node}
        for outage in list(self._outages):
            if outage.reason == UNREADY and covers(outage.node, node):
                del self._outages[outage]
        name = NodeName.parse(node)
        engine = name.served_engine if name.is_bootstrap else name.engine
        is_planned = engine in self._draining
        self._begin_outage(_Outage(node, DOWN), Cut((node,)), spares_admitted=is_planned)

    def on_node_started(self, event: trace.NodeStarted) -> None:
        if self._isolates:
            self._draining.discard(engine_of(event.node))
            self._end_outage(_Outage(event.node, DOWN), event.t)

    def on_health_reported(self, event: trace.HealthReported) -> None:
        """Excuse an engine that is not ready, but only after a fault of its own."""
        outage = _Outage(event.node, UNREADY)
        engine = engine_of(event.node)
        if event.healthy:
            self._end_outage(outage, event.t)
        elif self._own_faults_end(engine) >= event.t:
            self._begin_outage(outage, Cut((event.node,)), spares_admitted=engine in self._draining)

    def _own_faults_end(self, engine: str) -> float:
        """Return until when faults of an engine or its server excuse requests, or -inf."""
        own_targets = {"*", *with_servers([engine])}
        latest_t = -math.inf
        for outage, (cut, end_t) in self._outages.items():
            # A broken link to one other engine is no reason to be unready.
            affects_readiness = cut.peer == "*" or NodeName.parse(cut.peer).is_bootstrap
            if outage.reason == UNREADY or not affects_readiness:
                continue
            if any(engine_of(target) in own_targets for target in cut.targets):
                latest_t = max(latest_t, end_t)
        return latest_t

    def _is_over(self, outage: _Outage, end_t: float, t: float) -> bool:
        """Return whether an outage excuses nothing at ``t``.

        An engine has ``recover_s`` to get ready.
        """
        if outage.reason == UNREADY:
            ready_by_t = self._own_faults_end(engine_of(outage.node)) + self.bounds.recover_s
            end_t = min(end_t, ready_by_t)
        return end_t < t

    def _begin_outage(self, outage: _Outage, cut: Cut, spares_admitted: bool) -> None:
        """Record an outage, and exempt the running requests that it affects."""
        if self._isolates:
            self._outages[outage] = cut, math.inf
            if spares_admitted and engine_of(outage.node) in self._draining:
                self._drain_outages.add(outage)
            else:
                self._drain_outages.discard(outage)
        elif not (spares_admitted and self._draining):
            for pair in list(self._healthy):
                self.exempt("no_clock", pair)
            self._loads.clear()
        if spares_admitted:
            return
        ends = map(NodeName.parse, (outage.node, cut.peer))
        harms_only_lookups = outage.reason == UNREADY or any(end.is_bootstrap for end in ends)
        for pair, admitted in list(self._healthy.items()):
            if harms_only_lookups and self._has_published(admitted):
                continue
            if cut.hits(self.needs(admitted)) and not self._await_strike(admitted, outage):
                self.exempt(outage.exemption, pair)

    def _end_outage(self, outage: _Outage, t: float) -> None:
        if outage in self._outages:
            cut, end_t = self._outages[outage]
            noticed_t = t + self.bounds.heartbeat_s + self.bounds.propagate_s
            self._outages[outage] = cut, min(end_t, noticed_t)
