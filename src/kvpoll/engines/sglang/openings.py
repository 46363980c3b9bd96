"""Lets the endpoint's thread open a step's new transfers before the scheduler polls them.

SGLang polls a request right after its arrival, and then not until the next step. The endpoint's
thread has rarely had the GIL by that first poll, so a request whose peer is ready would lose a step
on each side. Opening a transfer needs nothing from the network, and takes the GIL from the
scheduler whether it happens now or later.
"""

from __future__ import annotations

import threading
from typing import Any, Final

LIMIT_S: Final = 0.005
"""The longest that a step waits."""


class Openings:
    """is_due: a transfer has been admitted since the last ``wait``."""

    def __init__(self, endpoint: Any) -> None:
        self._endpoint, self.is_due = endpoint, False
        self._unanswered = threading.Lock()

    def wait(self) -> None:
        """Wait until the admitted transfers show their state. Returns at once while an earlier call
        is unanswered.
        """
        self.is_due = False
        if self._unanswered.acquire(blocking=False):
            # a timer runs after earlier changes are shown
            self._endpoint.do_later(0.0, self._unanswered.release)
            if self._unanswered.acquire(timeout=LIMIT_S):
                self._unanswered.release()
