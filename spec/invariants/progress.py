"""Requests keep moving: L9 no-stall, and the base that it shares with the prompt part of R1."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Collection
from typing import Any, Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.invariants.monitor import (
    HELD_BACK,
    LIVE_POLLS,
    OPENING,
    REJECTION,
    Cut,
    Kind,
    Recent,
    RequestMonitor,
    TimedMonitor,
    shows_prefill_first,
    with_servers,
)
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair

SLOWING: Final = kinds_with("slows")
"""Under these kinds of fault, the target may take any time."""

LOSS_DETECTORS: Final = ("Ping", "Missed")
"""The messages by which two ranks find out that another one was lost."""

KEEP_ALIVE: Final = "KeepAlive"

DEATH_HEARTBEATS: Final = 3


class PatientMonitor(RequestMonitor, TimedMonitor):
    """Allows each request ``stall_s`` per step, and tracks which nodes a fault keeps from acting.

    Deadlines are rounded up to whole seconds, so that the steps of a healthy request share one.
    """

    def __init__(self, *arguments: Any) -> None:
        self._faults: dict[tuple[str, str], Cut] = {}
        self._down: set[str] = set()
        super().__init__(*arguments)

    def allow(self, t: float, pair: Pair) -> float:
        """Start the clock of a request again. Returns its deadline."""
        due = math.ceil(t + self.bounds.stall_s)
        deadlines = self._deadlines
        if not deadlines:
            self.expect(due, pair)
        elif deadlines[-1] != (due, pair):
            deadlines.append((due, pair))
        return due

    def is_hindered(self, nodes: Collection[str]) -> bool:
        """Return whether one of these nodes is down, slowed, or cut off from the others."""
        if not self._down.isdisjoint(nodes):
            return True
        return any(cut.hits(nodes) for cut in self._faults.values())

    @abstractmethod
    def hindrance_changed(self, t: float, cut: Cut) -> None:
        """Handle the start or end of a fault, or of a node's downtime."""

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        targets = event.severs
        if event.kind == HELD_BACK:
            targets = ("*",)
        elif event.kind in SLOWING:
            targets = (event.node,)
        if targets:
            cut = Cut(targets, event.peer)
            self._faults[event.node, event.fault] = cut
            self.hindrance_changed(event.t, cut)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        cut = self._faults.pop((event.node, event.fault), None)
        if cut is not None:
            self.hindrance_changed(event.t, cut)

    def on_health_reported(self, event: trace.HealthReported) -> None:
        """Treat an unready prefill as if its server were down, since it may not be registered."""
        name = NodeName.parse(event.node)
        key = event.node, "unready"
        was_healthy = key not in self._faults
        if not name.is_prefill or event.healthy == was_healthy:
            return
        cut = Cut((name.bootstrap_server,))
        if event.healthy:
            del self._faults[key]
        else:
            self._faults[key] = cut
        self.hindrance_changed(event.t, cut)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._down.add(event.node)
        self.hindrance_changed(event.t, Cut((event.node,)))

    def on_node_started(self, event: trace.NodeStarted) -> None:
        if event.node in self._down:
            self._down.remove(event.node)
            self.hindrance_changed(event.t, Cut((event.node,)))


class _Moving:
    """Tracks a request that has not failed or been answered.

    states: the poll of each rank that has opened it, or "Published" once decode sent its pages.
    computed: the prefill ranks that have computed a chunk.
    informed: the prefill ranks that have had a keep-alive before they had decode's pages.
    is_prefill_first: the router calls decode only after prefill has answered.
    due: the deadline for its next step.
    lost: the ranks that have stopped since the two sides met.
    lost_t: since when the others have been able to notice that.
    """

    __slots__ = (
        "computed",
        "decode",
        "due",
        "informed",
        "is_prefill_first",
        "lost",
        "lost_t",
        "prefill",
        "rank_count",
        "states",
    )

    def __init__(self, event: trace.Admitted) -> None:
        self.prefill = event.prefill
        self.decode = event.decode
        self.rank_count = len(event.prefill) + len(event.decode)
        self.states: dict[str, str] = {}
        self.computed: set[str] = set()
        self.informed: set[str] = set()
        self.is_prefill_first = False
        self.due = 0.0
        self.lost: tuple[str, ...] = ()
        self.lost_t = 0.0

    @property
    def sides_have_met(self) -> bool:
        """Return whether all ranks know their peers, and have not finished."""
        polls = {self.states.get(node) for node in self.prefill}
        has_published = all(self.states.get(node) == "Published" for node in self.decode)
        return has_published and polls <= {"WaitingForInput", "Transferring"}

    def is_known_to_wait(self, node: str) -> bool:
        """Return whether this is the only decode rank, and prefill knows that it lacks memory.

        A trace does not show which of several decode ranks has sent a keep-alive.
        """
        is_waiting = self.decode == (node,) and self.states.get(node) == "WaitingForInput"
        return is_waiting and self.informed.issuperset(self.prefill)

    @property
    def awaits_takeover(self) -> bool:
        """Return whether prefill has computed it for a decode that stopped before it had memory."""
        is_waiter_lost = any(self.states.get(node) == "WaitingForInput" for node in self.lost)
        return self.is_prefill_first and is_waiter_lost

    @property
    def needs(self) -> Collection[str]:
        """Return the request's ranks, and the bootstrap server until all lookups have finished."""
        ranks = (*self.prefill, *self.decode)
        is_found = all(
            self.states.get(node, "Bootstrapping") != "Bootstrapping" for node in self.decode
        )
        return ranks if is_found else with_servers(ranks)


class NoStall(PatientMonitor):
    """L9. A request that every rank has opened, and none has failed, takes its next step within
    ``stall_s`` whenever that step needs only messages: decode finds prefill, prefill learns of the
    pages that decode has published, starts to write what it has computed, and decode learns of
    prefill's success.

    Waiting for memory, for a computation or for a write that has started is no stall. Nothing is
    due while one of the request's ranks is down, slowed or cut off from the others; nor, until
    decode has found prefill, while that holds for its bootstrap server or prefill reports that it
    is not ready.

    If a rank stops after the two sides have met, another must fail the request within
    ``recover_s`` and ``DEATH_HEARTBEATS`` heartbeats. So must prefill if decode's only rank stops
    after it has reported that it waits for memory. If prefill reads the request within ``queue_s``
    after that, its time counts from then. If the router has prefill's answer already, prefill has
    only ``queue_s`` and those heartbeats, also once the client has its failure. After any other
    stop, only L1 remains.

    The clock starts again when a heartbeat between two of its ranks, or the answer, is lost. Each
    such loss delays the repair of an earlier one.
    """

    invariant = "L9"

    def begin(self) -> None:
        self._moving: Recent[Pair, _Moving] = Recent()

    def on_admitted(self, event: trace.Admitted) -> None:
        if event.pair[1]:
            # The retry may take over what prefill has computed.
            for pair, moving in list(self._moving.items()):
                if pair[0] == event.pair[0] and moving.awaits_takeover:
                    del self._moving[pair]
        self._moving.remember(event.pair, _Moving(event))

    def on_resulted(self, event: trace.Resulted) -> None:
        moving = self._moving.get(event.pair)
        if moving is not None and not (moving.lost and moving.awaits_takeover):
            del self._moving[event.pair]

    def on_sent(self, event: trace.Sent) -> None:
        """Note a keep-alive for a request that prefill has not read, which causes no step."""
        if event.message == KEEP_ALIVE:
            moving = self._moving.get(self.request_of(event.node, event.incarnation))
            if moving is not None and event.to in moving.prefill and event.to not in moving.states:
                moving.informed.add(event.to)

    @staticmethod
    def heeds(step: Kind) -> bool:
        if step.fact == OPENING and step.was_live:
            return True
        if _awaits_pages(step):
            return True
        return step.changes_poll and (step.was_live or step.is_live or step.poll_after == "Failed")

    def on_stepped(self, event: trace.Stepped) -> None:
        pair = event.incarnation.pair
        if self._requests:
            pair = self.request_of(event.node, event.incarnation)
        poll = event.poll_after
        if _awaits_pages(event):
            self._note_wait(event, pair)
        elif event.fact == OPENING and event.poll_before in LIVE_POLLS:
            # A request that takes the room from another one is left to S12.
            if REJECTION not in event.actions:
                in_same_room = [other for other in self._moving if other[0] == pair[0]]
                for other in in_same_room:
                    self._exempt("room_taken", other)
        elif poll not in LIVE_POLLS and poll != "Success":
            self._moving.pop(pair, None)
        elif (moving := self._moving.get(pair)) is not None:
            if moving.lost and event.node not in moving.states:
                if event.t > moving.lost_t + self.bounds.queue_s:
                    self._exempt("rank_stopped", pair)
                    return
                moving.lost_t = event.t
            moving.states[event.node] = poll
            if len(moving.states) >= moving.rank_count:  # until then nothing is due
                self._tally.count(pair)
                moving.due = self.allow(event.t, pair)

    def _note_wait(self, event: trace.Stepped, pair: Pair) -> None:
        moving = self._moving.get(pair)
        if moving is None:
            return
        if shows_prefill_first(event.fact, event.poll_after):
            moving.is_prefill_first = True
        else:
            moving.informed.add(event.node)

    def _exempt(self, name: str, pair: Pair) -> None:
        moving = self._moving.pop(pair)
        if len(moving.states) >= moving.rank_count:
            self._tally.exempt(name, pair)

    def on_addressed(self, event: trace.Addressed) -> None:
        pair = self.request_of(event.node, event.incarnation)
        moving = self._moving.get(pair)
        if moving is not None and moving.states.get(event.node) == "WaitingForInput":
            moving.states[event.node] = "Published"
            moving.due = self.allow(event.t, pair)

    def on_computed(self, event: trace.Computed) -> None:
        pair = self.request_of(event.node, event.incarnation)
        moving = self._moving.get(pair)
        if moving is not None and event.node not in moving.computed:
            moving.computed.add(event.node)
            moving.due = self.allow(event.t, pair)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        for pair, moving in list(self._moving.items()):
            if event.node not in (*moving.prefill, *moving.decode):
                continue
            is_noticeable = moving.sides_have_met or moving.is_known_to_wait(event.node)
            if is_noticeable and self.bounds.has_clock:
                moving.lost += (event.node,)
                moving.lost_t = event.t
            else:
                self._exempt("rank_stopped", pair)
        super().on_node_stopped(event)

    def on_lost(self, event: trace.Lost) -> None:
        if event.message in LOSS_DETECTORS:
            self.hindrance_changed(event.t, Cut((event.sender,), event.node))
        elif event.message == KEEP_ALIVE:
            pair = self.request_of(event.sender, event.incarnation)
            moving = self._moving.get(pair)
            if moving is not None and event.node not in moving.states:
                moving.informed.discard(event.node)

    def hindrance_changed(self, t: float, cut: Cut) -> None:
        for pair, moving in self._moving.items():
            if cut.hits(moving.needs):
                moving.due = self.allow(t, pair)
            if moving.lost and cut.hits([*moving.states.keys() - moving.lost]):
                moving.lost_t = t

    def lapse(self, deadline: float, pair: Pair) -> None:
        moving = self._moving.get(pair)
        if moving is None or moving.due != deadline:
            return
        if pair in self._repeated:  # Its prefill may have served the copy instead.
            self._exempt("leg_repeated", pair)
            return
        if moving.lost:
            self._check_survivors(deadline, pair, moving)
            return
        stall = _stall_of(moving)
        if stall is None:
            return
        if self.is_hindered(moving.needs):
            self._tally.relax("hindered", pair)
            return
        node, reason = stall
        self.violate(deadline, node, pair, liveness.NoProgress(self.bounds.stall_s, reason))

    def _check_survivors(self, t: float, pair: Pair, moving: _Moving) -> None:
        """Report a rank that has not noticed the death of its peer in time."""
        waiting = [
            node
            for node, state in moving.states.items()
            if node not in moving.lost and state != "Success"
        ]
        if not waiting:
            return
        if self.is_hindered(waiting):
            moving.lost_t = t
        bound_s = self.bounds.queue_s if moving.awaits_takeover else self.bounds.recover_s
        bound_s += DEATH_HEARTBEATS * self.bounds.heartbeat_s
        if t < moving.lost_t + bound_s:
            self._tally.relax("peer_stopped", pair)
            moving.due = self.allow(t, pair)
            return
        self.violate(t, waiting[0], pair, liveness.DeathUnnoticed(bound_s, moving.lost[0]))


def _awaits_pages(step: Kind | trace.Stepped) -> bool:
    """Return whether a step renews prefill's wait for decode's pages."""
    is_renewal = step.fact in ("KeepAliveReceived", "ProgressMade")
    return is_renewal and step.role == "sender" and step.poll_after == "Bootstrapping"


def _stall_of(moving: _Moving) -> tuple[str, Evidence] | None:
    """Return the rank that waits only for a message, and what it lacks; None if no rank does."""
    states = moving.states
    if any(node not in states for node in (*moving.prefill, *moving.decode)):
        return None
    for node in moving.decode:
        if states[node] == "Bootstrapping":
            return node, liveness.LacksRoutes()
    if any(states[node] == "WaitingForInput" for node in moving.decode):
        return None
    for node in moving.prefill:
        if states[node] == "Bootstrapping":
            return node, liveness.LacksMetadata()
    for node in moving.prefill:
        if states[node] == "WaitingForInput" and node in moving.computed:
            return node, liveness.LacksWrite()
    if all(states[node] == "Success" for node in moving.prefill):
        for node in moving.decode:
            if states[node] != "Success":
                return node, liveness.LacksStatus()
    return None
