"""Limits the load on the control plane: R3 retry-budget."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import upkeep
from kvpoll.spec.invariants.monitor import PAUSES, Monitor
from kvpoll.spec.invariants.progress import SLOWING
from kvpoll.spec.trace import covers
from kvpoll.spec.vocabulary import NOBODY, Incarnation

WINDOW_S: Final = 1.0 - 1e-9
"""The window is half open, so two requests exactly a second apart are in different windows."""

OF_STEPS: Final = ("Step", "Agreed")
"""A pipeline's stages send these messages in each step, so their rate is that of its work."""


class RetryBudget(Monitor):
    """R3. In any second, a node sends one server at most ``repeats_per_s`` Requested events with
    repeat > 0. Every registration of a rank counts too, because a healthy one registers once.

    In any whole second of the clock, a node also sends another at most that many control messages
    about one request. Those about no request, such as heartbeats, count as one more request's.
    A pause or a long delay releases its messages at once, so their answers get the budget of all
    its seconds.
    """

    invariant = "R3"

    def begin(self) -> None:
        one_too_many = int(self.bounds.repeats_per_s) + 1
        self._times: defaultdict[tuple[str, str], deque[float]] = defaultdict(
            lambda: deque(maxlen=one_too_many)
        )
        # A sliding window would cost a queue for each message of a healthy request.
        self._second_ends_t = 0.0
        self._sent: dict[tuple[str, str, Incarnation], int] = {}
        # By node and fault: when a fault that holds messages began, and when it ended.
        self._holds: dict[tuple[str, str], tuple[float, float]] = {}

    def on_sent(self, event: trace.Sent) -> None:
        if event.t >= self._second_ends_t:
            self._second_ends_t = event.t // 1 + 1
            self._sent = {}
        key = (event.node, event.to, event.incarnation)
        if key not in self._sent:
            self._sent[key] = 1
            return
        self._tally.count(event.node)
        self._sent[key] += 1
        if self._sent[key] > self.bounds.repeats_per_s:
            self._check_burst(event, self._sent[key])

    def _check_burst(self, event: trace.Sent, count: int) -> None:
        most = self.bounds.repeats_per_s
        if event.message.startswith(OF_STEPS):
            self._sent[event.node, event.to, event.incarnation] = 0
            return
        if count <= most * (1 + self._held_s(event)):
            self._tally.relax("backlog", event.node)
            return
        self._sent[event.node, event.to, event.incarnation] = 0
        pair = None if event.incarnation == NOBODY else event.incarnation.pair
        evidence = upkeep.MessageStorm(most, event.to, event.message)
        self.violate(event.t, event.node, pair, evidence)

    def on_requested(self, event: trace.Requested) -> None:
        if event.repeat > 0:
            self._tally.count(event.node)
        elif event.route != "PUT /route":
            return
        times = self._times[event.node, event.server]
        times.append(event.t)
        if len(times) == times.maxlen and event.t - times[0] < WINDOW_S:
            evidence = upkeep.TooManyRetries(
                len(times), self.bounds.repeats_per_s, event.route, event.server
            )
            self.violate(event.t, event.node, None, evidence)

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        if event.kind in PAUSES or (event.kind in SLOWING and event.severs):
            self._holds[event.node, event.fault] = event.t, math.inf

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        key = event.node, event.fault
        if key in self._holds:
            self._holds[key] = self._holds[key][0], event.t

    def _held_s(self, event: trace.Sent) -> float:
        """Return for how long a fault may have held the messages that this one answers."""
        held_s = 0.0
        for (target, _), (began_t, ended_t) in self._holds.items():
            is_recent = event.t <= ended_t + self.bounds.propagate_s
            if is_recent and (covers(target, event.node) or covers(target, event.to)):
                held_s = max(held_s, min(event.t, ended_t) - began_t)
        return held_s
