"""Requests keep moving: L9 no-stall, and the base that it shares with the prompt part of R1."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Collection
from typing import Any, Final

from kvpoll.spec import trace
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
    with_servers,
)
from kvpoll.spec.trace import Pair, engine_of

SLOWING: Final = kinds_with("slows")
"""Kinds of faults under which their target may take any time."""


class PatientMonitor(RequestMonitor, TimedMonitor):
    """A monitor that allows each request ``stall_s`` per step, and knows which nodes a fault
    prevents from acting.

    Deadlines are rounded up to whole seconds, so that the steps of a healthy request share one.
    """

    def __init__(self, *arguments: Any) -> None:
        self._faults: dict[tuple[str, str], Cut] = {}
        self._down: set[str] = set()
        super().__init__(*arguments)

    def allow(self, t: float, pair: Pair) -> float:
        """Start the clock of a request again. Returns its deadline."""
        due, deadlines = math.ceil(t + self.bounds.stall_s), self._deadlines
        if not deadlines:
            self.expect(due, pair)
        elif deadlines[-1] != (due, pair):
            deadlines.append((due, pair))
        return due

    def is_hindered(self, nodes: Collection[str]) -> bool:
        """Is one of these nodes down, slowed, or cut off from the others?"""
        return not self._down.isdisjoint(nodes) or any(
            cut.hits(nodes) for cut in self._faults.values()
        )

    @abstractmethod
    def hindrance_changed(self, t: float, cut: Cut) -> None:
        """A fault has begun or ended here, or a node has stopped or started."""

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        targets = (
            ("*",)
            if event.kind == HELD_BACK
            else (event.node,)
            if event.kind in SLOWING
            else event.severs
        )
        if targets:
            cut = self._faults[event.node, event.fault] = Cut(targets, event.peer)
            self.hindrance_changed(event.t, cut)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        if cut := self._faults.pop((event.node, event.fault), None):
            self.hindrance_changed(event.t, cut)

    def on_health_reported(self, event: trace.HealthReported) -> None:
        """A prefill engine that is not ready may not be listed, which is as if its bootstrap server
        were down.
        """
        key = event.node, "unready"
        if event.node.startswith("P") and event.healthy == (key in self._faults):
            cut = Cut(("B" + engine_of(event.node)[1:],))
            if self._faults.pop(key, None) is None:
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
    """A request that has not failed or been answered. states: the poll of each rank that has opened
    it, or "Published" on decode. computed: the prefill ranks that have computed a chunk.
    """

    __slots__ = ("computed", "decode", "due", "prefill", "rank_count", "states")

    def __init__(self, event: trace.Admitted) -> None:
        self.prefill, self.decode = event.prefill, event.decode
        self.rank_count = len(event.prefill) + len(event.decode)
        self.states: dict[str, str] = {}
        self.computed: set[str] = set()
        self.due = 0.0

    @property
    def needs(self) -> Collection[str]:
        """Its ranks, and the bootstrap server until every decode rank has found prefill."""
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
    is not ready. A request ends here when one of its ranks stops; L1 remains.
    """

    invariant = "L9"

    def begin(self) -> None:
        self._moving: Recent[Pair, _Moving] = Recent()

    def on_admitted(self, event: trace.Admitted) -> None:
        self._moving.remember(event.pair, _Moving(event))

    def on_resulted(self, event: trace.Resulted) -> None:
        self._moving.pop(event.pair, None)

    @staticmethod
    def heeds(step: Kind) -> bool:
        before, after = step[2:4]
        if step.fact == OPENING and before in LIVE_POLLS:
            return True
        return before != after and (
            after in LIVE_POLLS or after == "Failed" or before in LIVE_POLLS
        )

    def on_stepped(self, event: trace.Stepped) -> None:
        pair = (
            self.request_of(event.node, event.incarnation)
            if self._requests
            else event.incarnation.pair
        )
        poll = event.poll_after
        if event.fact == OPENING and event.poll_before in LIVE_POLLS:
            # it has taken the room from another request, which is for S12
            if REJECTION not in event.actions:
                for each in [each for each in self._moving if each[0] == pair[0]]:
                    self._exempt("room_taken", each)
        elif poll not in LIVE_POLLS and poll != "Success":
            self._moving.pop(pair, None)
        elif (moving := self._moving.get(pair)) is not None:
            moving.states[event.node] = poll
            if len(moving.states) >= moving.rank_count:  # until then nothing is due
                self._tally.count(pair)
                moving.due = self.allow(event.t, pair)

    def _exempt(self, name: str, pair: Pair) -> None:
        moving = self._moving.pop(pair)
        if len(moving.states) >= moving.rank_count:
            self._tally.exempt(name, pair)

    def on_addressed(self, event: trace.Addressed) -> None:
        pair = self.request_of(event.node, event.incarnation)
        moving = self._moving.get(pair)
        if moving is not None and moving.states.get(event.node) == "WaitingForInput":
            moving.states[event.node], moving.due = "Published", self.allow(event.t, pair)

    def on_computed(self, event: trace.Computed) -> None:
        pair = self.request_of(event.node, event.incarnation)
        moving = self._moving.get(pair)
        if moving is not None and event.node not in moving.computed:
            moving.computed.add(event.node)
            moving.due = self.allow(event.t, pair)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        for pair in [
            pair
            for pair, each in self._moving.items()
            if event.node in (*each.prefill, *each.decode)
        ]:
            self._exempt("rank_stopped", pair)
        super().on_node_stopped(event)

    def hindrance_changed(self, t: float, cut: Cut) -> None:
        for pair, moving in self._moving.items():
            if cut.hits(moving.needs):
                moving.due = self.allow(t, pair)

    def lapse(self, deadline: float, pair: Pair) -> None:
        moving = self._moving.get(pair)
        if moving is None or moving.due != deadline or (stall := _stall_of(moving)) is None:
            return
        if self.is_hindered(moving.needs):
            self._tally.relax("hindered", pair)
        else:
            self.violate(
                deadline, stall[0], pair, f"no progress for {self.bounds.stall_s:g} s: {stall[1]}"
            )


def _stall_of(moving: _Moving) -> tuple[str, str] | None:
    """The rank that waits only for a message, and for which; None if the request waits for
    something else.
    """
    states = moving.states
    if any(node not in states for node in (*moving.prefill, *moving.decode)):
        return None
    for node in moving.decode:
        if states[node] == "Bootstrapping":
            return node, "it has not found the prefill ranks that hold the request"
    if any(states[node] == "WaitingForInput" for node in moving.decode):
        return None
    for node in moving.prefill:
        if states[node] == "Bootstrapping":
            return node, "it has not received the pages that decode has published"
    for node in moving.prefill:
        if states[node] == "WaitingForInput" and node in moving.computed:
            return node, "it has not started to write what it has computed"
    if all(states[node] == "Success" for node in moving.prefill):
        for node in moving.decode:
            if states[node] != "Success":
                return node, "it has not heard that prefill succeeded"
    return None
