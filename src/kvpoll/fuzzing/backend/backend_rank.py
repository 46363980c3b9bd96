"""A rank of the backend driver, in its own process: the conformance suite's rank, driven one
scheduler step at a time.

Importing this module imports SGLang.
"""

from __future__ import annotations

import time
from collections import deque
from pathlib import Path
from typing import Any, Final

from kvpoll.fuzzing.checks.polls import watch_statuses
from kvpoll.fuzzing.checks.tables import is_room, requests_in
from kvpoll.runtime import KVPoll
from kvpoll.testing import sglang_rank
from kvpoll.testing.sglang_rank import PAGES, Place

Order = tuple[Any, ...]
"""(name, request number, arguments...)"""

Note = tuple[str, int, Any]
"""(what happened, request number, value); or ("stored", room, poll)."""

REQUEST_PAGES: Final = 4
DRAIN_S: Final = 30.0
"""How long SGLang's decode scheduler waits for prefill to acknowledge an abort."""


class Rank(sglang_rank.Rank):
    """Carries out orders, and notes what the backend shows. No two requests share a page or a
    metadata row.
    """

    def __init__(self, suite: Any, side: str, port: int, folder: Path, place: Place) -> None:
        super().__init__(suite, side, port, folder, place)
        self._notes: deque[Note] = deque()
        self._published: set[int] = set()
        self._draining: list[tuple[Any, float]] = []
        watch_statuses(self.manager, lambda room, poll: self._notes.append(("stored", room, poll)))

    def turn(self, orders: list[Order]) -> tuple[list[Note], dict[int, int], bool]:
        """One scheduler step. Returns the notes, each request's poll, and whether a lookup or
        release waits.
        """
        self.suite.begin_step(self.manager)
        for name, number, *arguments in orders:
            getattr(self, f"_{name}")(number, *arguments)
        self._release_drained()
        polls = {}
        for number, request in self.requests.items():
            if not request.is_set_up:
                self._set_up(request)
            polls[number] = poll = int(request.transfer.poll())
            if poll != KVPoll.Bootstrapping or ("open", number, request.room) not in orders:
                # a backend may take a step to reject a request
                self._notes.append(("polled", number, poll))
            if (
                poll == KVPoll.Success
                and self.side == "decode"
                and not self.metadata.bootstrap_room[request.row, 0].item()
            ):
                # the scheduler also waits for the metadata row
                polls[number] = int(KVPoll.Transferring)
        has_timers = bool(self._draining) or not all(
            request.is_set_up for request in self.requests.values()
        )
        return [self._notes.popleft() for _ in range(len(self._notes))], polls, has_timers

    def survey(self) -> dict[str, int]:
        """The rooms in the manager's tables."""
        return requests_in(self.manager, is_room, is_deep=False)

    def _pages(self, number: int) -> list[int]:
        pages = [(REQUEST_PAGES * number + page) % PAGES for page in range(REQUEST_PAGES)]
        return pages if self.side == "prefill" else [PAGES - 1 - page for page in pages]

    # -- orders

    def _open(self, number: int, room: int) -> None:
        self._notes.append(("opened", number, room))
        self.open(number, room)

    def _publish(self, number: int) -> None:
        self._published.add(number)
        self.publish(number, self._pages(number))

    def _send(self, number: int, chunk: int) -> None:
        half = REQUEST_PAGES // 2
        self.send(number, self._pages(number)[chunk * half :][:half], chunk * half, REQUEST_PAGES)

    def _abort(self, number: int) -> None:
        self.abort(number)

    def _succeed(self, number: int) -> None:
        request = self.requests[number]
        if self.side == "decode":
            has_token = int(self.metadata.output_ids[request.row][0]) == 1000 + number
            self._notes.append(
                (
                    "committed",
                    number,
                    (self.has_arrived(number, self._pages(number), False), has_token),
                )
            )
        _clear(self.requests.pop(number).transfer)
        self._notes.append(("ended", number, None))

    def _fail(self, number: int) -> None:
        """Some rank has polled Failed. A newer decode scheduler keeps the receiver until prefill is
        quiet.
        """
        transfer, cause = self.requests.pop(number).transfer, "failed"
        try:
            transfer.failure_exception()
        except Exception as error:
            cause = str(getattr(error, "failure_reason", error))
        if number in self._published and getattr(
            self.manager, "enable_deferred_decode_kv_release", False
        ):
            if hasattr(transfer, "ensure_abort_notified") and not transfer.abort_notified:
                transfer.ensure_abort_notified(force_arm=True)
            self._draining.append((transfer, time.monotonic() + DRAIN_S * transfer.abort_notified))
        else:
            _clear(transfer)
        self._notes.append(("ended", number, cause[:200]))

    def _release_drained(self) -> None:
        for entry in list(self._draining):
            transfer, end_s = entry
            room, writers = transfer.bootstrap_room, len(transfer.bootstrap_infos or ())
            if time.monotonic() >= end_s or self.manager.is_abort_release_safe(room, writers):
                self._draining.remove(entry)
                self.manager.clear_deferred_abort_state(room)
                transfer.clear()


def _clear(transfer: Any) -> None:
    """In older releases a sender need not have ``clear``."""
    if hasattr(transfer, "clear"):
        transfer.clear()
