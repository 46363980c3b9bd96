"""Decides how much time passes between two turns of the schedulers.

A turn costs CPU time however little happens in it, and a case may wait minutes for its timeouts. So
turns are close together while requests move, and grow further apart the longer nothing happens.
"""

from __future__ import annotations

from typing import Final

from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import BUSY_STEP_S, EngineCluster

TURN_S: Final = 0.01
"""The gap while something happens."""

GROWTH: Final = 3
"""The most by which a gap is multiplied from one turn to the next."""

QUICK_TURNS: Final = 3
"""The turns in which an engine's scheduler can react to an event before the gap grows."""

QUIET_GAP_S: Final = 1.0
"""The longest gap after those."""

POLLING_GAP_S: Final = 4.0
"""The longest gap while the schedulers only poll, and no timer is due."""

SETTLED_S: Final = 12.0
SETTLED_GAP_S: Final = 2.0
"""After this silence, every prompt reaction is overdue, and only timeouts remain."""

HUNG_S: Final = 20.0
HUNG_GAP_S: Final = 6.0
"""After a silence that is this much longer than the timeouts, nothing more is expected."""

LIVELOCK_TURNS: Final = 300
"""If no leg ends in so many active turns, the gap grows in spite of their activity."""


class Pace:
    """The pace of one cluster. gap_s: the time until its next turn."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._engines = cluster if isinstance(cluster, EngineCluster) else None
        self._clock = cluster.processes.clock
        self.gap_s = TURN_S
        self._quiet_turns = 0
        self._turns_without_end = 0

    def reset(self) -> None:
        """Go back to the shortest gap, because a step of the case may have started something."""
        self.gap_s = TURN_S
        self._quiet_turns = 0

    def after_turn(self, was_active: bool, has_ended_leg: bool) -> None:
        """Choose the next gap."""
        if has_ended_leg:
            self._turns_without_end = 0
        elif self._quiet_turns <= QUICK_TURNS:
            self._turns_without_end += 1
        self._quiet_turns = 0 if was_active else self._quiet_turns + 1

        self.gap_s = min(GROWTH * self.gap_s, self._longest_gap_s())
        if self._engines and self._engines.busy:
            self.gap_s = BUSY_STEP_S
        excess_turns = self._turns_without_end - LIVELOCK_TURNS
        if excess_turns > 0 and self._clock.is_virtual:
            self.gap_s = max(self.gap_s, min(TURN_S * excess_turns, QUIET_GAP_S))

    def _longest_gap_s(self) -> float:
        cluster = self._cluster
        if self._quiet_turns <= (QUICK_TURNS if self._engines else 0):
            return TURN_S
        if not self._clock.is_virtual:
            return QUIET_GAP_S
        gap_s = QUIET_GAP_S
        if cluster.is_only_polling:
            until_alarm_s = cluster.processes.next_alarm() - self._clock.now
            gap_s = min(max(QUIET_GAP_S, until_alarm_s), POLLING_GAP_S)
        silent_s = self._clock.now - cluster.events[-1].t if self._engines else 0.0
        if silent_s > cluster.case.timeout_s + HUNG_S:
            return HUNG_GAP_S
        if silent_s > SETTLED_S:
            return max(gap_s, SETTLED_GAP_S)
        return gap_s
