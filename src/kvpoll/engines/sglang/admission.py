"""Ends a request that SGLang's decode has accepted but will never give pages to.

SGLang checks a prompt against the size of its pools, and admits it against a smaller budget. One
that lies between the two stays at the head of the queue and blocks all others. Keep-alives would
renew it until ``request_timeout_s``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from kvpoll.engines.sglang.transfers import Receiver
from kvpoll.runtime import KVPoll

LOOK_S: Final = 1.0


class Admission:
    """watched: returns SGLang's requests in their order of arrival, each with its transfer."""

    def __init__(self, watched: Callable[[], list[tuple[Any, Any]]], timeout_s: float) -> None:
        self._watched, self._timeout_s = watched, timeout_s
        self._first: Receiver | None = None
        self._due_t = self._since_t = 0.0

    def step(self, is_paused: bool) -> None:
        """Fail the oldest request that has waited for the timeout while no other had pages to
        return.
        """
        if (now := time.monotonic()) < self._due_t:
            return
        self._due_t, first = now + LOOK_S, None if is_paused else self._waiting_in_vain()
        if first is not self._first:
            self._first, self._since_t = first, now
        elif first is not None and now > self._since_t + self._timeout_s:
            first.give_up(
                "admission_timeout: it does not fit into an idle decode; shorten it, "
                "or enlarge the KV pools"
            )

    def _waiting_in_vain(self) -> Receiver | None:
        if any(req.kv.holds_kv for req, _ in self._watched()):
            return None
        waiting = (
            each
            for _, each in self._watched()
            if isinstance(each, Receiver) and not each.was_given_pages
        )
        return next(
            (
                each
                for each in waiting
                if not each.cause and each.transfer.poll() == KVPoll.WaitingForInput
            ),
            None,
        )
