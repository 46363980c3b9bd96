"""Ends a request that SGLang's decode has accepted but will never give pages to.

SGLang checks a prompt against the size of its pools, and admits it against a smaller budget. One
that lies between the two stays at the head of the queue and blocks all others. Keep-alives would
renew it until ``request_timeout_s``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvpoll.engines.sglang.transfers import Receiver
from kvpoll.runtime import KVPoll

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

    from kvpoll.engines.sglang.quarantine import PageUser


CHECK_INTERVAL_S: Final = 1.0


class Admission:
    """Times the oldest request that waits for pages while no other request holds any.

    watched: returns SGLang's requests in their order of arrival, each with its transfer.
    """

    def __init__(self, watched: Callable[[], list[tuple[Req, PageUser]]], timeout_s: float) -> None:
        self._watched = watched
        self._timeout_s = timeout_s
        self._stuck: Receiver | None = None
        self._stuck_since_t = 0.0
        self._next_check_t = 0.0

    def step(self, is_paused: bool) -> None:
        """Fail the request that has been stuck for the whole timeout. A pause restarts the time."""
        now = time.monotonic()
        if now < self._next_check_t:
            return
        stuck = None if is_paused else self._oldest_stuck()
        self._next_check_t = now + CHECK_INTERVAL_S
        if stuck is not self._stuck:
            self._stuck = stuck
            self._stuck_since_t = now
        elif stuck is not None and now > self._stuck_since_t + self._timeout_s:
            stuck.give_up(
                "admission_timeout: it does not fit into an idle decode; shorten it, "
                "or enlarge the KV pools"
            )

    def _oldest_stuck(self) -> Receiver | None:
        # A request that holds pages will return them, which may make room.
        if any(req.kv.holds_kv for req, _ in self._watched()):
            return None
        for _, receiver in self._watched():
            if not isinstance(receiver, Receiver) or receiver.was_given_pages or receiver.cause:
                continue
            if receiver.admitted.poll() == KVPoll.WaitingForInput:
                return receiver
        return None
