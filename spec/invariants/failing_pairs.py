"""The part of O2 health-truth that follows each pair of a decode replica and a prefill engine."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any, Final, NamedTuple

from kvpoll.spec import trace
from kvpoll.spec.evidence import upkeep
from kvpoll.spec.invariants.healthy import HARMLESS, OF_REQUESTS
from kvpoll.spec.invariants.monitor import Cut, Kind, OutageMonitor, Recent, with_servers
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair, engine_of
from kvpoll.spec.vocabulary import FAILING_PEER

FAILURES: Final = 5
"""This many failures in a row are no chance."""

GAP_S: Final = 240.0
"""Two failures that lie further apart do not belong to one streak."""

MISMATCHES: Final = frozenset(
    {"dp_conflict", "epoch_conflict", "prompt_too_long", "wrong_secret", "wrong_version"}
)
"""With these causes, and those that end in "_mismatch", a refusal says itself what is wrong."""


class _Streak(NamedTuple):
    failures: int
    first_t: float
    last_t: float


class FailingPairs(OutageMonitor, ABC):
    """A decode replica does not fail ``FAILURES`` requests of a healthy prefill engine in a row,
    over ``failing_s``, without reporting it.

    It reports it as unhealthy, or by a ``FAILING_PEER`` mark on one of its ranks. A failure neither
    counts nor ends a streak if its request was given up, was refused for a mismatch, or was failed
    by prefill's engine; nor if it met a partition, a stopped node, or a fault outside decode.
    """

    def __init__(self, *arguments: Any) -> None:
        self._unanswered: Recent[Pair, trace.Admitted] = Recent()
        # When prefill's engine last failed a request in each room.
        self._aborted_t: Recent[int, float] = Recent()
        # By the replica's ranks and the prefill engine.
        self._streaks: dict[tuple[tuple[str, ...], str], _Streak] = {}
        # By node and fault: where a fault outside decode acts, and when it ended.
        self._outside: dict[tuple[str, str], tuple[Cut, float]] = {}
        super().__init__(*arguments)
        self._follows_pairs = self.bounds.has_clock and self.bounds.failing_s > 0

    @abstractmethod
    def seem_healthy(self, prefill: str, decode: str) -> bool:
        """Return whether both engines report healthy, and nothing shows that they are not."""

    def on_admitted(self, event: trace.Admitted) -> None:
        if self._follows_pairs:
            self._unanswered.remember(event.pair, event)

    def on_given_up(self, event: trace.GivenUp) -> None:
        self._unanswered.pop(event.pair, None)

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.role == "sender" and step.fact == "AbortRequested" and step.changes_poll

    def on_stepped(self, event: trace.Stepped) -> None:
        if self._unanswered:
            self._aborted_t.remember(event.incarnation.room, event.t)

    def on_resulted(self, event: trace.Resulted) -> None:
        admitted = self._unanswered.pop(event.pair, None)
        if admitted is None or (event.ok and not self._streaks):
            return
        if not admitted.prefill or not admitted.decode:
            return
        prefill = engine_of(admitted.prefill[0])
        decode = engine_of(admitted.decode[0])
        key = (admitted.decode, prefill)
        if event.ok:
            self._streaks.pop(key, None)
        elif exemption := self._exemption(event, admitted):
            self._tally.relax(exemption, decode)
        elif self.seem_healthy(prefill, decode):
            self._extend_streak(key, event)

    def _exemption(self, event: trace.Resulted, admitted: trace.Admitted) -> str | None:
        cause = str(event.cause).partition(":")[0]
        if cause in MISMATCHES or cause.endswith("_mismatch"):
            return "mismatch"
        nodes = with_servers((*admitted.prefill, *admitted.decode))
        since_t = admitted.t - self.bounds.heartbeat_s - self.bounds.propagate_s
        if self.cut_off_until(nodes) >= since_t:
            return "cut_off"
        is_hit = any(end_t >= since_t and cut.hits(nodes) for cut, end_t in self._outside.values())
        has_stopped = any(self.excuse(node, since_t) for node in nodes)
        is_aborted = self._aborted_t.get(event.pair[0], -math.inf) >= admitted.t
        return "other_fault" if is_hit or has_stopped or is_aborted else None

    def _extend_streak(self, key: tuple[tuple[str, ...], str], event: trace.Resulted) -> None:
        before = self._streaks.get(key)
        if before is None or event.t - before.last_t > GAP_S:
            before = _Streak(failures=0, first_t=event.t, last_t=event.t)
        streak = before._replace(failures=before.failures + 1, last_t=event.t)
        self._streaks[key] = streak
        if streak.failures >= FAILURES and event.t - streak.first_t >= self.bounds.failing_s:
            del self._streaks[key]
            ranks, prefill = key
            evidence = upkeep.UnreportedPeer(streak.failures, prefill, str(event.cause))
            self.violate(event.t, engine_of(ranks[0]), None, evidence)

    def on_marked(self, event: trace.Marked) -> None:
        """End the streak that a rank has reported. A real rank knows only its peer's address."""
        if not self._streaks or not event.mark.startswith(FAILING_PEER):
            return
        peer = event.mark.removeprefix(FAILING_PEER)
        is_address = ":" in peer
        for ranks, prefill in list(self._streaks):
            if event.node in ranks and (is_address or peer == prefill):
                del self._streaks[ranks, prefill]

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        super().on_fault_began(event)
        spares_others = event.kind in HARMLESS or event.kind in OF_REQUESTS
        if self._follows_pairs and not spares_others and not NodeName.parse(event.node).is_decode:
            target = "*" if event.node == "R" else event.node
            self._outside[event.node, event.fault] = Cut((target,), event.peer), math.inf

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        super().on_fault_ended(event)
        self._outside = {
            key: (cut, event.t if key == (event.node, event.fault) else end_t)
            for key, (cut, end_t) in self._outside.items()
            if end_t > event.t - self.bounds.limit_s - self.bounds.end_s
        }

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """End the streaks of a decode rank, whose successor counts anew."""
        super().on_node_stopped(event)
        for key in [key for key in self._streaks if event.node in key[0]]:
            del self._streaks[key]
