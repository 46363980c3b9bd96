"""Notices that vLLM's scheduler has been paused for long, although a paused engine takes no steps.

vLLM completes a pause of prefill only when decode has fetched every block. A paused decode fetches
nothing, so pausing both servers would last until a timeout, which also fails the requests. Instead,
after ``LONG_S`` decode declines the transfers of its queued requests, and computes their prompts
when it resumes. A shorter pause keeps its transfers.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases
from kvpoll.engines.vllm.patches import PATCHES

if TYPE_CHECKING:
    from vllm.v1.core.sched.scheduler import Scheduler as VllmScheduler
    from vllm.v1.engine.core import EngineCore


LONG_S: Final = 10.0
"""NixlConnector keeps the blocks of a paused decode for at least 15 s."""


class Pause:
    """Times the pauses of a scheduler.

    * core: its ``EngineCore``, if there is one, which is woken when a pause becomes long.
    * numbers: the timeouts. ``engine_stall_s``, if set, is how long a pause keeps its transfers.
    * resumed: called when a long pause ends.
    """

    def __init__(
        self,
        scheduler: VllmScheduler | None,
        core: EngineCore | None,
        numbers: Mapping[str, float],
        resumed: Callable[[], None],
    ) -> None:
        self._scheduler = scheduler
        self._core = core
        self._resumed = resumed
        self._limit_s = numbers.get("engine_stall_s", LONG_S)
        self._long_from_s = math.inf
        self._timer: threading.Timer | None = None
        if scheduler is not None and self._limit_s and releases.has(releases.PAUSES):
            PATCHES.around(scheduler, "Scheduler.set_pause_state", self._set_and_follow)

    @property
    def is_long(self) -> bool:
        """Whether the scheduler has been paused for longer than the limit."""
        return self._timer is not None and time.monotonic() >= self._long_from_s

    def _set_and_follow(
        self, set_state: Callable[..., object], *args: object, **kwargs: object
    ) -> None:
        set_state(*args, **kwargs)
        with logged("following a pause"):
            if releases.is_paused(self._scheduler):
                self._begin()
            else:
                self._end()

    def _begin(self) -> None:
        if self._timer is None:
            self._long_from_s = time.monotonic() + self._limit_s
            self._timer = threading.Timer(
                min(self._limit_s, threading.TIMEOUT_MAX), releases.wake, [self._core]
            )
            self._timer.daemon = True
            self._timer.start()

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        was_long = self.is_long
        self._long_from_s = math.inf
        self._timer = None
        if was_long:
            self._resumed()
