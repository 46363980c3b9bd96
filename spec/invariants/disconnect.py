"""A request ends when its client leaves: L12 client-leaves."""

from __future__ import annotations

from collections.abc import Collection

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.invariants.monitor import (
    LIVE_POLLS,
    REJECTION,
    Cut,
    Kind,
    Recent,
    may_refuse_room,
    with_servers,
)
from kvpoll.spec.invariants.progress import PatientMonitor
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import REPEATED


class _Request:
    """Tracks where an admitted request still runs.

    live: the ranks on which it is open and has not ended.
    has_left: its client has disconnected.
    due: when it is checked next; None if no check is pending.
    cuts: what the faults and downtimes have hit that began or ended since the last check.
    may_compute: prefill has not yet had the time to stop.
    has_lost_decode: decode has stopped or refused the room, so it cannot notify prefill.
    """

    __slots__ = ("admitted", "cuts", "due", "has_left", "has_lost_decode", "live", "may_compute")

    def __init__(self, admitted: trace.Admitted) -> None:
        self.admitted = admitted
        self.live: set[str] = set()
        self.has_left = False
        self.due: float | None = None
        self.cuts: list[Cut] = []
        self.may_compute = True
        self.has_lost_decode = False


class ClientLeaves(PatientMonitor):
    """L12. Within ``stall_s`` of a client's disconnect, its request has ended on every rank, and
    prefill has Computed its last chunk of it. No write can start after that, so R1 bounds how long
    the pages stay.

    A side gets another ``stall_s`` if one of its ranks was down, slowed or cut off from the router
    in that time. A router that calls prefill first has no connection to it once it has computed the
    prompt. So the end of prefill's room also waits for decode and the bootstrap server.
    """

    invariant = "L12"

    def begin(self) -> None:
        self._admitted: Recent[Pair, _Request] = Recent()

    def on_admitted(self, event: trace.Admitted) -> None:
        # After a failover, prefill already has the request.
        request = self._admitted.get(event.pair) or _Request(event)
        request.admitted = event
        request.has_lost_decode = not self._down.isdisjoint(event.decode)
        self._admitted.remember(event.pair, request)

    def on_given_up(self, event: trace.GivenUp) -> None:
        request = self._admitted.get(event.pair)
        if request is None:
            return
        if event.cause == REPEATED:  # The router does not cancel the copy for this client.
            del self._admitted[event.pair]
            if request.has_left:
                self._tally.exempt("leg_repeated", event.pair)
        elif event.cause == "client_left":
            self._tally.count(event.pair)
            request.has_left = True
            request.due = self.allow(event.t, event.pair)
        elif event.cause == "room_in_use":
            request.has_lost_decode = True

    def on_resulted(self, event: trace.Resulted) -> None:
        request = self._admitted.get(event.pair)
        if request is not None and not request.has_left:
            del self._admitted[event.pair]

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.was_live != step.is_live or may_refuse_room(step)

    def on_stepped(self, event: trace.Stepped) -> None:
        if REJECTION in event.actions:
            if refused := self._admitted.get(self.request_of(event.node, event.fact_incarnation)):
                refused.has_lost_decode = True
            return
        pair = event.incarnation.pair
        if self._requests:
            pair = self.request_of(event.node, event.incarnation)
        request = self._admitted.get(pair)
        if request is None:
            return
        if event.poll_after not in LIVE_POLLS:
            request.live.discard(event.node)
            return
        request.live.add(event.node)
        if request.has_left and request.due is None:  # A leg has arrived after the last check.
            request.may_compute = True
            request.due = self.allow(event.t, pair)

    def on_computed(self, event: trace.Computed) -> None:
        pair = self.request_of(event.node, event.incarnation)
        request = self._admitted.get(pair)
        if request is not None and not request.may_compute:
            del self._admitted[pair]
            evidence = liveness.ComputedForNobody(self.bounds.stall_s)
            self.violate(event.t, event.node, pair, evidence)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        for request in self._admitted.values():
            request.live.discard(event.node)
            if event.node in request.admitted.decode:
                request.has_lost_decode = True
        super().on_node_stopped(event)

    def hindrance_changed(self, t: float, cut: Cut) -> None:
        for request in self._admitted.values():
            if request.due is not None:
                request.cuts.append(cut)

    def _was_hindered(self, request: _Request, nodes: Collection[str]) -> bool:
        return self.is_hindered(nodes) or any(cut.hits(nodes) for cut in request.cuts)

    def lapse(self, deadline: float, pair: Pair) -> None:
        request = self._admitted.get(pair)
        if request is None or request.due != deadline:
            return
        prefill = request.admitted.prefill
        decode = request.admitted.decode
        if not self._was_hindered(request, prefill):
            request.may_compute = False
        for node in sorted(request.live):
            needs = decode if node in decode else with_servers((*prefill, *decode))
            if self._was_hindered(request, needs):
                continue
            request.live.remove(node)
            if node in prefill and request.has_lost_decode:
                self._tally.relax("end_not_reported", pair)
            else:
                evidence = liveness.OpenForNobody(self.bounds.stall_s)
                self.violate(deadline, node, pair, evidence)

        request.cuts.clear()
        request.due = None
        if request.live or request.may_compute:
            self._tally.relax("hindered", pair)
            request.due = self.allow(deadline, pair)
