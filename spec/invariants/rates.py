"""Limits the load on the control plane: R3 retry-budget."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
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
    A pause or a long delay releases its messages at once. So each one that was sent within the
    budget meanwhile allows one more in either direction: an answer, and the answer to that.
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
        # By node and fault: until when the messages that a fault has held may be answered.
        self._holds: dict[tuple[str, str], float] = {}
        # By sender, receiver and room: how many messages beyond the budget are still allowed.
        self._backlog: Counter[tuple[str, str, int]] = Counter()

    def on_sent(self, event: trace.Sent) -> None:
        if event.t >= self._second_ends_t:
            self._begin_second(event.t)
        key = (event.node, event.to, event.incarnation)
        if key not in self._sent:
            self._sent[key] = 1
        else:
            self._tally.count(event.node)
            self._sent[key] += 1
            if self._sent[key] > self.bounds.repeats_per_s:
                self._check_burst(event)
                return
        if self._holds and self._is_held(event):
            self._backlog[event.node, event.to, event.incarnation.room] += 1
            self._backlog[event.to, event.node, event.incarnation.room] += 1

    def _check_burst(self, event: trace.Sent) -> None:
        if event.message.startswith(OF_STEPS):
            self._sent[event.node, event.to, event.incarnation] = 0
            return
        link = (event.node, event.to, event.incarnation.room)
        if self._backlog[link] and self._is_held(event):
            self._backlog[link] -= 1
            self._tally.relax("backlog", event.node)
            return
        self._sent[event.node, event.to, event.incarnation] = 0
        pair = None if event.incarnation == NOBODY else event.incarnation.pair
        evidence = upkeep.MessageStorm(self.bounds.repeats_per_s, event.to, event.message)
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
            self._holds[event.node, event.fault] = math.inf

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        key = event.node, event.fault
        if key in self._holds:
            self._holds[key] = event.t + self.bounds.propagate_s

    def _begin_second(self, t: float) -> None:
        self._second_ends_t = t // 1 + 1
        self._sent = {}
        if self._holds:
            self._holds = {key: until_t for key, until_t in self._holds.items() if t <= until_t}
            if not self._holds:
                self._backlog.clear()

    def _is_held(self, event: trace.Sent) -> bool:
        """Return whether a fault holds the messages of this link, or has only just ended."""
        return any(
            event.t <= until_t and (covers(target, event.node) or covers(target, event.to))
            for (target, _), until_t in self._holds.items()
        )
