"""Connects an engine's threads to the endpoint's thread, which alone touches the rank.

An engine's call is posted to that thread. What the rank reports there is collected in
``Transfer.pending``, and is shown between two steps of the rank. So an engine never sees half a
step, and callbacks never run inside one.
"""

from __future__ import annotations

import logging
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final, TypeVar

from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.metrics import EndpointMetrics
from kvpoll.runtime.api.settings import Settings
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import (
    BOOTSTRAPPING,
    ENDED,
    FAILED,
    SUCCESS,
    KVPoll,
    Pending,
    TransferError,
)
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.observability import health
from kvpoll.runtime.observability.page_trace import PageTrace
from kvpoll.runtime.pools.aux_row import AuxRow, Offer, read_row
from kvpoll.runtime.pools.page_list import NO_PAGES
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.logs import Moments
from kvpoll.spec.trace import Committed, Pair, Reserved, engine_of, is_of
from kvpoll.spec.vocabulary import AMBIGUOUS, DRAINING, ROOM_MAX, Incarnation, Poll
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry, RankConfig

ATTEMPT_MAX: Final = 2**31 - 1

STUCK_S: Final = 10.0
"""``health`` reports the endpoint's thread as broken after this long without an answer."""

UNCHECKED_REUSE: Final = (
    "this room was used before, and without an attempt number or a digest decode can get another "
    "request's KV; pass attempt= to admit on both sides, "
    "or a digest of the prompt to send(payload=) and publish(expect=)"
)

POLLS: Final = {poll.name: poll for poll in KVPoll}

T = TypeVar("T", bound=Transfer)


class RankClient(ABC):
    """Keeps the transfers and the status of one endpoint, as the ``Client`` of its rank.

    * thread: the endpoint's thread, which has not started yet.
    * make_host: creates the host, given the arguments of ``Host`` that refer to this client.
    * measured: the rank's status, as that thread has last taken it in whole.

    _admitted: the transfers that are not over, by the pair that the engine sees.
    _arriving: the transfers that the endpoint's thread has not opened yet.
    _transfers: the transfers that it has opened, by the rank's pair.
    _hidden_changes: the transfers with a change that the engine cannot see yet.
    _upcoming: by room, the attempt number that the rank would give next, unless that is 0. The
        endpoint's thread writes it, and ``admit`` reads it.
    _waiting: one event for each thread that waits in ``catch_up``.
    _overdue: the event of the last such thread that gave up.
    _asked_s: since when a request for the status has been without an answer.
    _leaked: the rank's pairs of the transfers that the engine has dropped without release.
    """

    rank: Sender | Receiver

    def __init__(
        self,
        settings: Settings,
        config: RankConfig,
        thread: threading.Thread,
        metrics: EndpointMetrics,
        make_host: Callable[..., Host],
    ) -> None:
        self.settings = settings
        self.node = config.node
        self.epoch = config.epoch
        self.metrics = metrics
        self.log = Moments(self.node, self.epoch)
        self._thread = thread
        self.callback_errors = 0
        self.is_draining = False
        self.is_closed = False
        self.has_ended = False
        self._process = os.getpid()
        self._admitted: dict[Pair, Transfer] = {}
        self._transfers: dict[Pair, Transfer] = {}
        self._upcoming: dict[int, int] = {}
        self._arriving: dict[Transfer, bool] = {}
        self._hidden_changes: dict[Transfer, None] = {}
        self._waiting: set[threading.Event] = set()
        self._leaked: set[Pair] = set()
        self._overdue: threading.Event | None = None
        self._asked_s: float | None = None
        self._has_warned_of_reuse = False

        # The rank and its host each need the other, so the host's constructor calls this.
        def make_rank(host: Host) -> Sender | Receiver:
            self.rank = self._make_rank(host, config)
            self.rank.numbers.on_change = self._show_upcoming
            return self.rank

        self.host = make_host(make_rank=make_rank, on_tick=self.measure, moment=self.log)
        self.pool = self.host.pool
        self._page_trace: PageTrace | None = PageTrace(
            self.host, self.node, settings.layout.page_count
        )
        self.measure()

    @abstractmethod
    def _make_rank(self, host: Host, config: RankConfig) -> Sender | Receiver:
        """Create the rank."""

    # -- from any thread

    @property
    def transfers(self) -> dict[Pair, Transfer]:
        """Return the transfers that are not over, by (room, attempt)."""
        return {pair: transfer._for_engine() for pair, transfer in self._admitted.copy().items()}

    def is_running(self) -> bool:
        """Return whether the endpoint's thread still carries out calls from this process."""
        return not self.has_ended and not self.is_forked()

    def is_forked(self) -> bool:
        """Return whether the caller is in a child of the endpoint's process."""
        return os.getpid() != self._process

    def note_dropped(self, transfer: Transfer) -> None:
        """Record that nobody will release a transfer, so that ``health`` can report its aux row."""
        self.do(self._note_leaked, transfer.pending)

    def do(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Run a function in the endpoint's thread. Does nothing once the endpoint is closed.

        Raises TransferError in a process that was forked from the endpoint's, because it has no
        such thread.
        """
        if os.getpid() != self._process:
            raise TransferError(
                f"{self.node} belongs to process {self._process}; make endpoints after the fork"
            )
        if not self.has_ended:
            self.host.loop.post(function, *arguments)

    def do_later(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Run a function in the endpoint's thread after a delay."""
        self.do(self.host.loop.after, delay_s, function, *arguments)

    def refuse_own_thread(self, what: str) -> None:
        """Raise TransferError if a callback calls this, because its thread would wait
        for itself.
        """
        if threading.current_thread() is self._thread:
            raise TransferError(
                f"{what} was called in a callback and would wait for itself; "
                "call it in another thread"
            )

    def note_failure(self, cause: str, pair: Pair | None = None, rid: str | None = None) -> None:
        """Log and count a request that has failed before it had a transfer."""
        self.log("failed", pair, rid=rid, cause=cause)
        self.do(self.metrics.count_failure, cause, False)

    def note_missing_digest(self, transfer: Transfer) -> None:
        """Record that a transfer has no digest of its prompt.

        If it also reuses a room without an attempt number, warn once for each endpoint.
        """
        _room, attempt = transfer.pending.pair
        if attempt > 0 and not transfer.is_counted:
            self._warn_of_reuse(transfer)

    def _warn_of_reuse(self, transfer: Transfer) -> None:
        if self._has_warned_of_reuse:
            return
        self._has_warned_of_reuse = True
        self.log(
            "room_reused",
            transfer.pending.pair,
            logging.WARNING,
            rid=transfer.rid,
            text=UNCHECKED_REUSE,
        )

    def release_of(self, engine: str) -> str | None:
        """Return the kvpoll release of a peer engine, or None if it has reported none."""
        by_rank = self.host.peer_watch.releases.copy()
        reported = (release for rank, release in by_rank.items() if is_of(rank, engine))
        return next(filter(None, reported), None)

    def last_problem(self, bootstrap: str) -> str | None:
        """Return what keeps this rank from serving requests of the prefill engine at this address.

        A prefill rank passes "" for its own engine.
        """
        lookups = self.host.lookups
        problem = lookups.server_problems.get(bootstrap or engine_of(self.node))
        if problem is None and lookups.is_bootstrap_down:
            return f"the bootstrap server {self.settings.bootstrap} has stopped answering"
        if problem is None and self._counts["waiting_writes"]:
            return (
                "all aux rows of this rank are in use: release finished transfers, "
                "or raise Layout.rows"
            )
        return problem

    def catch_up(self, limit_s: float, then: Callable[[], None] = lambda: None) -> None:
        """Wait until the endpoint's thread has done what was posted, and has called ``then``.

        Returns at once if the thread has ended, or has still not answered an earlier caller that
        gave up on it.
        """
        owes_answer = self._overdue is not None and not self._overdue.is_set()
        if not self._thread.is_alive() or owes_answer:
            return
        done = threading.Event()
        self._waiting.add(done)
        self.do(self._answer, then, done)
        if not self.has_ended and not done.wait(limit_s):
            self._overdue = done
        self._waiting.discard(done)

    def last_status(self) -> health.Status:
        """Return the status that the endpoint's thread has stored last, and ask for a new one."""
        if self._asked_s is None:  # If no answer comes to this, the thread is stuck.
            self._asked_s = clock.now_s()
            self.host.loop.post(self.measure)

        ending = None
        if not self._thread.is_alive():
            ending = "closed"
        elif self.is_draining or self.is_closed:
            ending = "draining"
        defects = self.host.loop.defects
        broken_threads = list(defects.broken_names())
        if self._is_stuck():
            broken_threads.append(self._thread.name)

        measured = self.measured._replace(**self._counts)
        return health.completed(measured, self.host)._replace(
            ending=ending,
            transfers=len(self._admitted),
            defects=tuple(defects.counts),
            broken_threads=tuple(broken_threads),
        )

    def _is_stuck(self) -> bool:
        """Return whether the endpoint's thread has left a caller without an answer for too long."""
        asked_s = self._asked_s
        return asked_s is not None and clock.now_s() - asked_s > STUCK_S and self._thread.is_alive()

    def open(self, transfer: T, begin: Callable[..., object], *arguments: Any) -> T:
        """Have the endpoint's thread call ``begin(pair, *arguments)`` for a new transfer.

        Returns the engine's handle. A transfer that cannot begin has already failed.
        """
        handle = transfer._for_engine()
        room, attempt = transfer.pair
        if not 0 < room <= ROOM_MAX or not 0 <= attempt <= ATTEMPT_MAX:
            transfer.refuse(
                f"bad_room: {transfer.pair}; rooms are whole numbers from 1 to 2^64 - 1, "
                "attempts from 0 to 2^31 - 1"
            )
        elif self.is_closed:
            transfer.refuse("endpoint_closed")
        elif self.is_draining:
            # The engine sees the failure at once, and the rank then notifies the other side.
            transfer.refuse(DRAINING)
            self.do(self._begin_refused, transfer, begin, arguments)
        elif not self._claim_pair(transfer):
            transfer.refuse("room_in_use")
        else:
            self._arriving[transfer] = True
            self.do(self._begin, transfer, begin, arguments)
            if self.has_ended:  # The thread has just ended, and may not have seen this transfer.
                self._refuse_unopened(transfer)
        return handle

    def _claim_pair(self, transfer: Transfer) -> bool:
        """Enter a transfer in ``_admitted``. Returns False if its room and attempt are taken.

        A transfer without an attempt number gets the first free one. Several threads may admit at
        once, and ``setdefault`` lets exactly one of them have a pair.
        """
        if transfer.is_counted:
            return self._admitted.setdefault(transfer.pair, transfer) is transfer
        attempt = self._upcoming.get(transfer.room, 0)
        while True:
            transfer.pair = (transfer.room, attempt)
            holder = self._admitted.setdefault(transfer.pair, transfer)
            if holder is transfer:
                return True
            attempt += 1

    def _refuse_unopened(self, transfer: Transfer) -> None:
        """Fail a transfer that the endpoint's thread will never open."""
        # ``fail_all`` may be trying the same, and only one of the two gets the entry.
        is_first = self._arriving.pop(transfer, False)
        if is_first:
            del self._admitted[transfer.pair]
            transfer.refuse("endpoint_closed")

    # -- the engine's calls, in the endpoint's thread

    def _answer(self, then: Callable[[], None], done: threading.Event) -> None:
        try:
            self._show_changes()
            then()
        finally:
            done.set()

    def _begin(
        self, transfer: Transfer, begin: Callable[..., object], arguments: tuple[Any, ...]
    ) -> None:
        """Choose the attempt and open the room in one step, as the simulator and the
        explorer do.
        """
        pair = self._choose_pair(transfer)
        transfer.pending.pair = pair
        holder = self._transfers.setdefault(pair, transfer)
        del self._arriving[transfer]
        if holder is not transfer:
            transfer.pending.is_refused = True
            del self._admitted[transfer.pair]
            self._move(transfer, KVPoll.Failed, "room_in_use")
            self.note_failure("room_in_use", pair, transfer.rid)
            return
        if self.log.shows("admitted"):
            self.log("admitted", pair, rid=transfer.rid)
        had_room = transfer.room in self.rank.rooms
        self.contained(transfer, begin, arguments)
        if had_room:
            self._adopt_poll(transfer)

    def _begin_refused(
        self, transfer: Transfer, begin: Callable[..., object], arguments: tuple[Any, ...]
    ) -> None:
        """Pass a request that a drain has rejected to the rank, which notifies the other side."""
        pair = self._choose_pair(transfer)
        if pair not in self._transfers:
            begin(pair, *arguments)
            self.rank.release(pair)

    def _adopt_poll(self, transfer: Transfer) -> None:
        """Give a transfer the state of the room that it has joined.

        Under a profile that reproduces an engine's bug, a request can join a room that is already
        open. The room's poll does not change then, so the rank reports nothing.
        """
        pair = transfer.pending.pair
        entry = self.rank.entries.get(pair)
        if entry is not None and not entry.is_parked and transfer.pending.poll is BOOTSTRAPPING:
            self.polled(pair, self.rank.poll(entry), self.rank.report(entry).cause)

    def _note_leaked(self, pending: Pending) -> None:
        if not pending.is_refused:  # its pair may be another transfer's
            self._leaked.add(pending.pair)
            self.health_changed()

    def _choose_pair(self, transfer: Transfer) -> Pair:
        room, attempt = transfer.pending.pair
        return self.rank.pair_of(room, attempt if transfer.is_counted else None)

    def contained(
        self, transfer: Transfer, function: Callable[..., Any], arguments: tuple[Any, ...]
    ) -> None:
        """Call ``function(pair, *arguments)``. An exception fails this transfer and no other."""
        pending = transfer.pending
        pair = pending.pair
        if pending.is_refused:  # its pair may be another transfer's
            if transfer.is_released and not pending.is_finished:
                self._change(transfer).pending.is_finished = True
            return
        try:
            function(pair, *arguments)
        except Exception:
            try:
                self.rank.abort(pair, "internal_error")
            finally:
                if pending.poll not in ENDED:
                    self._move(transfer, KVPoll.Failed, "internal_error")
                    self.note_failure("internal_error", pair, transfer.rid)
                # Return the pages that never reached the rank.
                self._give_back(pair, transfer.pages_out)
            raise

    def finish(self, pair: Pair) -> None:
        """Carry out the engine's ``release``. The transfer is forgotten when its pages are free
        too.
        """
        self._leaked.discard(pair)
        self.rank.release(pair)
        transfer = self._transfers.get(pair)
        if transfer is not None:
            self._change(transfer).pending.is_finished = True

    def abort_all(self) -> bool:
        """Abort all requests. Returns False if the loop was stopped before that was done."""
        for pair, transfer in self._transfers.copy().items():
            if self.host.loop.stopped:
                return False
            # The engine's commit may still be in the queue, behind this call.
            if not transfer._is_committed:
                self.host.loop.contain(self.rank.abort, pair, "endpoint_closed")
        return True

    def fail_all(self) -> None:
        """Fail all unfinished transfers and wake all waiters, as the endpoint's thread ends."""
        self.has_ended = True
        unopened = []
        for transfer in self._arriving.copy():
            is_first = self._arriving.pop(transfer, False)  # See ``_refuse_unopened``.
            if is_first:
                unopened.append(transfer)
        for transfer in (*unopened, *self._transfers.copy().values()):
            # One that has ended is shown too, because its release may still be in the queue.
            self._change(transfer)
            if transfer.pending.poll not in ENDED:
                transfer.move(KVPoll.Failed, "endpoint_closed")
        self._show_changes()
        for done in self._waiting.copy():
            done.set()

    # -- showing changes to the engine

    def _change(self, transfer: Transfer) -> Transfer:
        """Have a transfer shown after this step, and return it. Call this before a change."""
        if not self._hidden_changes:
            self.host.loop.soon(self._show_changes)
        self._hidden_changes[transfer] = None
        return transfer

    def _move(self, transfer: Transfer, poll: KVPoll, cause: str | None) -> None:
        self._change(transfer).move(poll, cause)

    def _show_upcoming(self, room: int) -> None:
        if attempt := self.rank.upcoming(room):
            self._upcoming[room] = attempt
        elif room in self._upcoming:
            del self._upcoming[room]

    def measure(self) -> None:
        """Take the whole status of the rank, which other threads then read."""
        self._asked_s = None
        self._is_measured = True
        self._counts = health.counts(self.host, self._leaked)
        self.measured = health.measure(self.host)

    def _show_changes(self) -> None:
        """Show the engine the status and all changes of the last step, and run its callbacks."""
        try:
            if self._is_measured:
                self._counts = health.counts(self.host, self._leaked)
            else:
                self.measure()
        finally:
            self._show_transfers()

    def _show_transfers(self) -> None:
        changed = self._hidden_changes
        self._hidden_changes = {}
        for transfer in changed:
            pending = transfer.pending
            is_over = pending.is_finished and not transfer.pages_out
            if is_over and self._transfers.get(pending.pair) is transfer:
                del self._transfers[pending.pair]
                del self._admitted[transfer.pair]
            transfer.show()
        # A callback may look at another transfer, so all of them are shown first.
        for transfer in changed:
            transfer.call_back()

    # -- events of the rank (``statemachine.ranks.client.Client``)

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        """Pass a new poll state on to its transfer."""
        # The engine sees neither Announced nor Retired.
        if poll not in POLLS or pair not in self._transfers:
            return
        state = POLLS[poll]
        transfer = self._transfers[pair]
        if state is transfer.pending.poll:  # A transfer already starts at Bootstrapping.
            return
        if cause == DRAINING and self.is_closed:  # It was admitted just as ``close`` began.
            cause = "endpoint_closed"
        elif cause == AMBIGUOUS:
            self._warn_of_reuse(transfer)
        state, cause = self._prepare(transfer, state, cause)
        self.metrics.moved(transfer, state, cause)
        self._change(transfer).move(state, cause)
        if state is FAILED:
            self.log("failed", pair, rid=transfer.rid, cause=cause)
            if transfer.pages_out:
                self.log(
                    "quarantined", pair, rid=transfer.rid, cause=cause, pages=transfer.pages_out
                )
        elif state is SUCCESS and self.log.shows("succeeded"):
            self.log("succeeded", pair, rid=transfer.rid)

    def _prepare(
        self, transfer: Transfer, poll: KVPoll, cause: str | None
    ) -> tuple[KVPoll, str | None]:
        """Fill in what the engine reads once it sees this poll.

        Returns the poll to show, and the text of ``Transfer.failure``.
        """
        if poll is not FAILED or cause is None:
            return poll, None
        pair = transfer.pending.pair
        if cause.endswith("_timeout"):
            problem = self.last_problem(transfer._bootstrap)
            if problem is not None:
                self.host.explain(Incarnation(*pair, self.epoch), problem)
        return poll, self.host.why(pair, cause)

    def pages_taken(self, entry: Entry, pages: Pages) -> None:
        """Trace the pages."""
        if self._page_trace is not None and self.host.wants(Reserved) and pages != NO_PAGES:
            self._page_trace.taken(entry.incarnation, pages)

    def pages_freed(self, own: Incarnation, pages: Pages, were_taken: bool) -> None:
        """Return pages to the engine."""
        if were_taken and self._page_trace is not None and self.host.wants(Reserved):
            self._page_trace.freed(pages)
        self._give_back(own.pair, len(pages))

    def _give_back(self, pair: Pair, count: int) -> None:
        transfer = self._transfers.get(pair)
        if transfer is None:
            return
        # After an exception, the pages of queued calls come back twice. Held ones must stay out.
        count = min(count, transfer.pages_out - len(self.rank.held.get(pair, ())))
        if count > 0:
            self._change(transfer).give_back(count)
            if transfer.pending.poll is FAILED:
                self.log("released", pair, rid=transfer.rid, pages=count)

    def clear_row(self, row: int) -> None:
        """Erase an aux row."""
        self.pool.put_row(row, bytes(self.pool.layout.row_bytes))

    def committed(self, entry: Entry) -> None:
        """Trace the commit, with the request that the aux row names."""
        rank = self.rank
        if not self.host.wants(Committed) or not isinstance(rank, Receiver):
            return
        own = entry.incarnation
        if entry.row >= 0:
            owner = read_row(self.pool, entry.row, rank.routes.get(rank.key(own), ()))
        else:
            owner = (own.pair, None)  # A layout without aux rows has nothing to compare.
        # An endpoint does not know what the pages should hold, so it names no writers or contents.
        self.host.emit(Committed(self.host.now, self.node, own, (), None, *owner))

    def digest_of(self, entry: Entry, aux: AuxRow | Offer | None) -> bytes:
        """Return the payload of ``send``, which begins with the digest."""
        if isinstance(aux, Offer):
            return aux.row.payload + aux.optional
        return b"" if aux is None else aux.payload

    def expected_digest(self, entry: Entry) -> tuple[bytes, int]:
        """Return what ``publish`` was given to compare."""
        transfer = self._transfers.get(entry.incarnation.pair)
        if not isinstance(transfer, DecodeTransfer):
            return b"", 0
        return transfer._expected, transfer._digest_bytes

    def compares_prompt(self, entry: Entry) -> bool:
        """Return whether ``publish`` was given a payload to expect."""
        transfer = self._transfers.get(entry.incarnation.pair)
        return isinstance(transfer, DecodeTransfer) and bool(transfer._expected)

    def has_own_prompt(self, entry: Entry) -> bool:
        """Compare the payload in the aux row with what ``publish`` expected."""
        transfer = self._transfers.get(entry.incarnation.pair)
        if not isinstance(transfer, DecodeTransfer):
            return True
        return transfer.has_expected_payload(entry.row)

    def setup_finished(self, entry: Entry) -> None:  # noqa: B027
        """No-op: the transfer sees the poll."""

    def health_changed(self) -> None:
        """Have the status measured again, before the engine sees any other effect of this step."""
        self._is_measured = False
        self.host.loop.soon(self._show_changes)
