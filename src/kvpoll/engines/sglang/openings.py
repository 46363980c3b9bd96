"""Lets the endpoint's thread open a step's new transfers before the scheduler polls them.

SGLang polls a request right after its arrival, and then not until the next step. The endpoint's
thread has rarely had the GIL by that first poll, so a request whose peer is ready would lose a step
on each side. Opening a transfer needs nothing from the network, and takes the GIL from the
scheduler whether it happens now or later.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint


LIMIT_S: Final = 0.005
"""The longest that a step waits."""


class Openings:
    """Lets the scheduler wait briefly for the endpoint's thread.

    has_new_transfers: a transfer has been admitted since the last ``wait``.
    """

    def __init__(self, endpoint: PrefillEndpoint | DecodeEndpoint) -> None:
        self._endpoint = endpoint
        self.has_new_transfers = False
        # The scheduler takes this lock, and the endpoint's thread releases it as its answer.
        self._ping_in_flight = threading.Lock()

    def wait(self) -> None:
        """Wait until the admitted transfers show their state, for at most ``LIMIT_S``."""
        self.has_new_transfers = False
        if not self._ping_in_flight.acquire(blocking=False):
            # The thread has not answered an earlier call. It must not slow down every step.
            return
        # A timer runs only after the earlier changes have become visible to ``poll``.
        self._endpoint.client.do_later(0.0, self._ping_in_flight.release)
        if self._ping_in_flight.acquire(timeout=LIMIT_S):
            self._ping_in_flight.release()
