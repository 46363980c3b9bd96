"""Keeps a write from reaching the process that has taken a dead owner's address.

Neither library checks whom it has reached, and a successor would take the bytes or crash. So a
writer first has the owner's instance answer over the control plane:

- UCX never replaces a connection by itself. So the writer connects without moving a byte, and then
  asks once. If the owner is still running, the connection is the owner's for good.
- Mooncake and LIBFABRIC reconnect unseen. So each part needs a recent answer, and a successor
  takes no write while its predecessor's answer may be recent. That leaves a writer that is paused
  for a whole restart after it has begun a part, against which the successor avoids its
  predecessors' ports (``ports.py``).
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from typing import Final

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.capabilities import Liveness

RECENT_S: Final = 1.0
"""Age up to which an answer is recent."""

OWNER_AGE_MIN_S: Final = RECENT_S + 0.25
"""Age of a process from which it may take writes. The margin is for a part that has just begun."""

REPEAT_S: Final = RECENT_S / 2
"""Interval of the questions. A busy writer so has the next answer before it needs it."""


def outlast_predecessors_answers() -> None:
    """Wait until this process has ``OWNER_AGE_MIN_S``. An engine has by the time it has a cache."""
    with contextlib.suppress(OSError):
        missing_s = OWNER_AGE_MIN_S - clock.process_age_s()
        if 0 < missing_s <= OWNER_AGE_MIN_S:
            time.sleep(missing_s)


class OwnerCheck:
    """What one peer's thread knows of its owner's instance."""

    def __init__(self, liveness: Liveness, node: str, epoch: int) -> None:
        self._liveness = liveness
        self._instance = (node, epoch)
        self._asked_s = -math.inf

    def refresh(self) -> None:
        """Ask the owner, unless that was done within ``REPEAT_S``."""
        if clock.wall_s() > self._asked_s + REPEAT_S:
            self._ask()

    def is_running(self) -> bool:
        """Return whether the owner has answered lately. The caller has to keep asking."""
        self.refresh()
        return self._liveness.alive_s(*self._instance) > clock.wall_s() - RECENT_S

    def wait(self, age_max_s: float) -> Iterator[None]:
        """Yield until the owner is known to have run at most so long before this call."""
        polled_s = clock.wall_s()
        since_s = polled_s - age_max_s
        while True:
            if self._asked_s < since_s:
                self._ask()
            self.refresh()
            alive_s = self._liveness.alive_s(*self._instance)
            now_s = clock.wall_s()
            was_paused = now_s > polled_s + RECENT_S
            polled_s = now_s
            if was_paused:
                since_s = now_s - age_max_s
            if alive_s >= since_s:
                return
            yield

    def _ask(self) -> None:
        self._asked_s = clock.wall_s()
        self._liveness.ask(*self._instance)
