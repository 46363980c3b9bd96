"""A rank of the backend driver: the conformance suite's rank, driven one scheduler step at a time.

Each runs in its own process. Importing this module imports SGLang.
"""

from __future__ import annotations

import time
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from kvpoll.fuzzing.backend.declaration import Backend
from kvpoll.fuzzing.backend.orders import (
    Action,
    Committed,
    Ended,
    Note,
    Opened,
    Order,
    Polled,
    StepReport,
    Stored,
)
from kvpoll.fuzzing.checks.polls import watch_statuses
from kvpoll.fuzzing.checks.tables import is_room, requests_in
from kvpoll.harness.servers import sglang_rank
from kvpoll.harness.servers.sglang_rank import PAGES, Place
from kvpoll.runtime import KVPoll

if TYPE_CHECKING:
    from sglang.srt.disaggregation.base.conn import BaseKVReceiver, BaseKVSender

REQUEST_PAGES: Final = 4
CHUNK_PAGES: Final = REQUEST_PAGES // 2
CAUSE_CHARS_MAX: Final = 200

DRAIN_S: Final = 30.0
"""How long SGLang's decode scheduler waits for prefill to acknowledge an abort."""


class _Draining(NamedTuple):
    """A failed receiver whose pages prefill may still write."""

    receiver: BaseKVReceiver
    until_s: float


class Rank(sglang_rank.Rank):
    """Carries out orders, and notes what the backend does.

    No two requests share a page or a metadata row.
    """

    def __init__(self, suite: Backend, side: str, port: int, folder: Path, place: Place) -> None:
        super().__init__(suite, side, port, folder, place)
        # The backend's threads append to this too, so it is only ever popped, never replaced.
        self._notes: deque[Note] = deque()
        self._published: set[int] = set()
        self._draining: list[_Draining] = []
        watch_statuses(self.manager, lambda room, poll: self._notes.append(Stored(room, poll)))

    def turn(self, orders: list[Order]) -> StepReport:
        """Take one scheduler step: carry out the orders, and poll every request."""
        self.suite.begin_step(self.manager)
        for order in orders:
            self._carry_out(order)
        self._release_drained()
        new = {order.number for order in orders if order.action is Action.OPEN}
        polls = {number: self._poll(number, is_new=number in new) for number in self.requests}
        is_looking_up = not all(request.is_set_up for request in self.requests.values())
        notes = [self._notes.popleft() for _ in range(len(self._notes))]
        return StepReport(notes, polls, has_timers=bool(self._draining) or is_looking_up)

    def survey(self) -> dict[str, int]:
        """Return how many rooms each of the manager's tables has."""
        return requests_in(self.manager, is_room, is_deep=False)

    def _poll(self, number: int, is_new: bool) -> int:
        """Poll a request, and return the result as a scheduler would treat it."""
        request = self.requests[number]
        if not request.is_set_up:
            self._set_up(request)
        poll = int(request.transfer.poll())
        # A backend may take a step to reject a request, so the first Bootstrapping means nothing.
        if not (is_new and poll == KVPoll.Bootstrapping):
            self._notes.append(Polled(number, poll))
        if poll == KVPoll.Success and self.side == "decode":
            has_metadata = self.metadata.bootstrap_room[request.row, 0].item()
            if not has_metadata:
                return int(KVPoll.Transferring)
        return poll

    def _pages(self, number: int) -> list[int]:
        """Return a request's pages. Decode counts from the other end, so the two sides differ."""
        pages = [(REQUEST_PAGES * number + page) % PAGES for page in range(REQUEST_PAGES)]
        return pages if self.side == "prefill" else [PAGES - 1 - page for page in pages]

    def _carry_out(self, order: Order) -> None:
        number = order.number
        match order.action:
            case Action.OPEN:
                self._notes.append(Opened(number))
                self.open(number, order.room)
            case Action.PUBLISH:
                self._published.add(number)
                self.publish(number, self._pages(number))
            case Action.SEND:
                first = order.chunk * CHUNK_PAGES
                pages = self._pages(number)[first : first + CHUNK_PAGES]
                self.send(number, pages, first, REQUEST_PAGES)
            case Action.ABORT:
                self.abort(number)
            case Action.SUCCEED:
                self._succeed(number)
            case Action.FAIL:
                self._fail(number)

    def _succeed(self, number: int) -> None:
        if self.side == "decode":
            row = self.requests[number].row
            # The suite's rank sends this as a request's first token.
            has_token = int(self.metadata.output_ids[row][0]) == 1000 + number
            has_pages = self.has_arrived(number, self._pages(number), False)
            self._notes.append(Committed(number, has_pages, has_token))
        _clear(self.requests.pop(number).transfer)
        self._notes.append(Ended(number, cause=None))

    def _fail(self, number: int) -> None:
        transfer = self.requests.pop(number).transfer
        cause = "failed"
        try:
            transfer.failure_exception()
        except Exception as error:
            cause = str(getattr(error, "failure_reason", error))
        defers_release = getattr(self.manager, "enable_deferred_decode_kv_release", False)
        if defers_release and number in self._published:
            self._begin_drain(transfer)
        else:
            _clear(transfer)
        self._notes.append(Ended(number, cause[:CAUSE_CHARS_MAX]))

    def _begin_drain(self, receiver: BaseKVReceiver) -> None:
        """Keep a receiver until prefill has stopped writing, as a newer decode scheduler does."""
        if hasattr(receiver, "ensure_abort_notified") and not receiver.abort_notified:
            receiver.ensure_abort_notified(force_arm=True)
        wait_s = DRAIN_S if receiver.abort_notified else 0.0
        self._draining.append(_Draining(receiver, until_s=time.monotonic() + wait_s))

    def _release_drained(self) -> None:
        for entry in list(self._draining):
            receiver = entry.receiver
            room = receiver.bootstrap_room
            writers = len(receiver.bootstrap_infos or ())
            is_overdue = time.monotonic() >= entry.until_s
            if is_overdue or self.manager.is_abort_release_safe(room, writers):
                self._draining.remove(entry)
                self.manager.clear_deferred_abort_state(room)
                receiver.clear()


def _clear(transfer: BaseKVSender | BaseKVReceiver) -> None:
    """In older releases a sender need not have ``clear``."""
    if hasattr(transfer, "clear"):
        transfer.clear()
