"""Requests to which nothing was done are served: L8 no-needless-failure, L10 isolation."""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import DRAIN, Cut, Recent, RequestMonitor, TimedMonitor, with_servers
from kvpoll.spec.trace import Pair, covers, engine_of

OF_REQUESTS: Final = frozenset(
    {"abort_storm", "client_abort", "decode_abort", "engine_call", "prefill_abort", "prefill_rejection", "room_reuse"}
)
"""Kinds of faults that act on single requests, which the trace names. They excuse no other request."""

OF_ARRIVALS: Final = (DRAIN, "dp_override")
"""Kinds of faults that act only on the requests which are admitted meanwhile."""

OVERLOADED: Final = "too_many_rooms"
"""The only cause with which a rank may refuse a request because of load."""


class _Load:
    """The load of one rank. full_t: when it was last idle after being over capacity; inf if it has not been since."""

    __slots__ = ("full_t", "shares", "total")

    def __init__(self) -> None:
        self.shares: dict[Pair, float] = {}
        self.total = 0.0
        self.full_t = -math.inf

    def drop(self, pair: Pair, t: float) -> None:
        self.total -= self.shares.pop(pair, 0.0)
        if not self.shares:
            self.total = 0.0
            if self.full_t == math.inf:
                self.full_t = t


class HealthyRequests(RequestMonitor):
    """The base of L8 and L10. It follows the requests that are *healthy*.

    A request is healthy until it is GivenUp, another request takes its room, one of its ranks or its bootstrap server
    stops, a fault acts on one of them or on a link between them, or its engine is not ready again after such a fault.
    It is not healthy either if it is admitted in such a state, or less than ``heartbeat_s + propagate_s`` after its
    end, which is how long peers may need to notice. A drain harms no request that was admitted before it.

    A rank's load is the sum of ``share`` over the requests admitted to it. Each counts until the rank has Released its
    pages, or until the client has received its failure if the rank has none.

    Without a clock, or without ``isolates``, only the requests before the first fault are followed.
    """

    @property
    def _isolates(self) -> bool:
        return self.bounds.isolates and self.bounds.has_clock

    def begin(self) -> None:
        self._healthy: Recent[Pair, trace.Admitted] = Recent()
        self._loads: dict[str, _Load] = {}
        self._holders: set[tuple[str, Pair]] = set()
        self._harms: dict[tuple[str, str], tuple[Cut, float]] = {}  # by node and reason, with their end
        self._draining: set[str] = set()
        self._unsettled: Recent[int, None] = Recent()  # rooms of failed requests, which the ranks may still remember
        self._was_disturbed = False

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        """A healthy request has failed, and neither load nor its room explains it."""

    def is_crowded(self, admitted: trace.Admitted) -> bool:
        """Has one of its ranks been over capacity since it was last idle before the admission?"""
        loads = filter(None, map(self._loads.get, (*admitted.prefill, *admitted.decode)))
        return any(load.full_t >= admitted.t for load in loads)

    # -- requests

    def on_admitted(self, event: trace.Admitted) -> None:
        if not event.share or (self._was_disturbed and not self._isolates):
            return
        ranks = (*event.prefill, *event.decode)
        if not (event.pair[1] and self._meets_rival(event.pair)) and not (self._harms and self._meets_harm(event)):
            self._healthy.remember(event.pair, event)
        for node in ranks:
            load = self._loads.get(node)
            if load is None:
                load = self._loads[node] = _Load()
            load.shares[event.pair] = event.share
            load.total += event.share
            if load.total > 1.0:
                load.full_t = math.inf

    def _meets_rival(self, pair: Pair) -> bool:
        """Is an earlier request with this room not over on every rank? Then neither is healthy."""
        rivals = [each for load in self._loads.values() for each in load.shares if each[0] == pair[0]]
        for rival in rivals:
            self._healthy.pop(rival, None)
        return bool(rivals) or pair[0] in self._unsettled or not self._isolates

    def _meets_harm(self, event: trace.Admitted) -> bool:
        self._harms = {key: harm for key, harm in self._harms.items() if harm[1] >= event.t}
        nodes = with_servers((*event.prefill, *event.decode))
        return any(cut.hits(nodes) for cut, _ in self._harms.values())

    def on_reserved(self, event: trace.Reserved) -> None:
        if event.pool == "kv" and self._isolates:
            self._holders.add((event.node, self.request_of(event.node, event.incarnation)))

    def on_released(self, event: trace.Released) -> None:
        if event.pool == "kv":
            pair = self.request_of(event.node, event.incarnation)
            self._holders.discard((event.node, pair))
            if (load := self._loads.get(event.node)) is not None:
                load.drop(pair, event.t)

    def on_given_up(self, event: trace.GivenUp) -> None:
        self._healthy.pop(event.pair, None)
        self._was_disturbed |= self._isolates

    def on_resulted(self, event: trace.Resulted) -> None:
        admitted = self._healthy.pop(event.pair, None)
        if event.ok:
            return
        if admitted is not None and not self._is_explained(event, admitted):
            self.failed(event, admitted)
        if self._isolates:
            self._unsettled.remember(event.pair[0], None)
        for node, load in self._loads.items():
            if event.pair in load.shares and (node, event.pair) not in self._holders:
                load.drop(event.pair, event.t)

    def _is_explained(self, event: trace.Resulted, admitted: trace.Admitted) -> bool:
        cause = str(event.cause).partition(":")[0]
        if (cause == "prompt_too_long" and admitted.share > 1.0) or (cause == "room_in_use" and admitted.pair[1]):
            return True
        return (cause == OVERLOADED or event.t - admitted.t >= self.bounds.limit_s > 0) and self.is_crowded(admitted)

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
        """An engine may take time to get ready after a fault of its own. Nothing else excuses it."""
        key, engine = (event.node, "unready"), engine_of(event.node)
        if event.healthy:
            self._end(key, event.t)
            return
        own = {"*", *with_servers([engine])}
        harms = [cut for cut, end_t in self._harms.values() if end_t >= event.t and cut.peer[0] in "*B"]
        if any(engine_of(target) in own for cut in harms for target in cut.targets):
            self._begin(key, Cut((event.node,)), spares_admitted=engine in self._draining)

    def _begin(self, key: tuple[str, str], cut: Cut, spares_admitted: bool) -> None:
        if self._isolates:
            self._harms[key] = cut, math.inf
        elif not (spares_admitted and self._draining):
            self._healthy.clear()
            self._loads.clear()
        for pair, each in () if spares_admitted else list(self._healthy.items()):
            if cut.hits(with_servers((*each.prefill, *each.decode))):
                del self._healthy[pair]

    def _end(self, key: tuple[str, str], t: float) -> None:
        if key in self._harms:
            cut, end_t = self._harms[key]
            self._harms[key] = cut, min(end_t, t + self.bounds.heartbeat_s + self.bounds.propagate_s)


class Served(HealthyRequests):
    """L8. A healthy request (``HealthyRequests``) does not fail, at any time of a run.

    Load excuses only a prompt that can never fit, an explicit refusal by a rank that is over capacity, and a request
    that has been queued until ``limit_s``. A room that was used before may be refused as ``room_in_use``.
    """

    invariant = "L8"

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        text = f"request {event.rid} failed ({event.cause}), and nothing had been done to it"
        self.violate(event.t, event.node, event.pair, text)


class Isolated(HealthyRequests, TimedMonitor):
    """L10. Once there has been a fault or an abort, a healthy request (``HealthyRequests``) neither fails nor stalls.

    It stalls if for ``stall_s`` none of its ranks has Computed or Committed it or an earlier request; ``recover_s`` if
    a write for it has been posted. On a rank that is over capacity it may also wait for memory, whoever holds that. It
    then stalls if its ranks have served or released nothing for as long as a timeout may take.
    """

    invariant = "L10"

    def begin(self) -> None:
        super().begin()
        self._served: dict[str, deque[tuple[float, float]]] = {}  # by rank: (admitted, served), both rising
        self._moved_t: dict[str, float] = {}
        self._decoding: set[tuple[str, Pair]] = set()
        self._admitted_t: Recent[Pair, float] = Recent()
        self._written: set[Pair] = set()

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        if self._was_disturbed:
            text = f"request {event.rid} failed ({event.cause}), although its own ranks and links were healthy"
            self.violate(event.t, event.node, event.pair, text)

    def on_admitted(self, event: trace.Admitted) -> None:
        super().on_admitted(event)
        self._admitted_t.remember(event.pair, event.t)
        if event.pair in self._healthy:
            self.expect(event.t + self.bounds.stall_s, event)

    def on_resulted(self, event: trace.Resulted) -> None:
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
        text = f"request {expected.rid} has not moved for {bound_s:g} s, although its own ranks and links are healthy"
        self.violate(deadline, expected.node, expected.pair, text)

    def _last_progress(self, admitted: trace.Admitted, t: float) -> tuple[float, float]:
        """When a request has last moved, or its queue has; and how long the next move may take."""
        ranks, bounds = (*admitted.prefill, *admitted.decode), self.bounds
        if self.is_crowded(admitted):
            is_generating = any(node in admitted.decode for node, _ in self._decoding)
            moves = [t] if is_generating else [self._moved_t.get(node, admitted.t) for node in ranks]
            return max(admitted.t, *moves), bounds.end_s + bounds.engine_stall_s
        moves = [at for node in ranks for ahead_t, at in self._served.get(node, ()) if ahead_t <= admitted.t]
        return max([admitted.t, *moves]), bounds.recover_s if admitted.pair in self._written else bounds.stall_s
