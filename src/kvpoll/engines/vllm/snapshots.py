"""Chooses the steps in which vLLM's workers take a snapshot of their metrics.

vLLM collects a connector's metrics only in a step. A snapshot is pickled and passes through three
processes, so a busy engine takes one at an interval, however many requests it serves. An engine
that falls idle before it has reported its last requests takes one more step.
"""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import releases

if TYPE_CHECKING:
    from vllm.v1.engine.core import EngineCore

    from kvpoll.engines.vllm.scheduler import Scheduler

INTERVAL_S: Final = 1.0
"""The time between a busy engine's snapshots, and so about the longest that ``/metrics`` lags."""
IDLE_DELAY_S: Final = 0.1
"""How long after a change an idle engine steps. vLLM's workers spin for a second after each step,
so a later step would keep a core busy for longer."""


class SnapshotSchedule:
    """Plans one engine's snapshots beside its scheduler, so that all workers use the same step."""

    def __init__(self, scheduler: Scheduler, core: EngineCore | None) -> None:
        self._scheduler = scheduler
        self._core = core
        self._last_snapshot_s: float | None = None
        self._timer: threading.Timer | None = None
        self._is_overdue = False

    @property
    def needs_step(self) -> bool:
        """Whether the engine must take a step for the metrics, even if it has no other work."""
        has_unreported_change = self._timer is not None
        # A pause may be followed by sleep, in which no step should run. vLLM completes the pause
        # after this step.
        return has_unreported_change and (self._is_overdue or self._scheduler.is_paused)

    def note_change(self) -> None:
        """Make sure that a snapshot follows, because a counter or a gauge may have changed."""
        if self._timer is None and self._core is not None:
            self._is_overdue = False
            self._timer = threading.Timer(IDLE_DELAY_S, self._ask_for_step)
            self._timer.daemon = True
            self._timer.start()

    @contained()
    def plan_step(self, has_forward: bool) -> bool:
        """Return whether the step that is being planned takes a snapshot.

        If so, a new interval begins.
        """
        now_s = time.monotonic()
        has_interval_passed = (
            self._last_snapshot_s is None or now_s - self._last_snapshot_s >= INTERVAL_S
        )
        is_idle_with_change = self.needs_step and not has_forward
        if not (has_interval_passed or is_idle_with_change):
            return False
        self._last_snapshot_s = now_s
        self.cancel()
        return True

    def cancel(self) -> None:
        """Do not wake the engine for the changes so far."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _ask_for_step(self) -> None:
        self._is_overdue = True
        releases.wake(self._core)
