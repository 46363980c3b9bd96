"""Implements the sender and the receiver that SGLang's scheduler gets for each request.

Each wraps one kvpoll transfer.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, Protocol, TypeVar, cast

from sglang.srt.disaggregation.base.conn import BaseKVReceiver, BaseKVSender, KVTransferMetric
from sglang.srt.disaggregation.common.conn import KVTransferError

from kvpoll.engines import identity
from kvpoll.engines.containment import cause_of, logged
from kvpoll.engines.sglang import hooks, samples
from kvpoll.engines.sglang.streams import SleepingEvent
from kvpoll.engines.weights import stamps
from kvpoll.runtime import DecodeTransfer, KVPoll, PrefillTransfer, Stamp
from kvpoll.spec.vocabulary import BAD_REQUEST
from kvpoll.statemachine.agreement import needs_quarantine
from kvpoll.statemachine.decode.receipts import OTHER_PROMPT
from kvpoll.statemachine.scheduling.verdicts import Verdict, own_verdict

if TYPE_CHECKING:
    from collections import deque
    from concurrent.futures import ThreadPoolExecutor

    import torch
    import torch.distributed as dist

    from kvpoll.engines.sglang.caches import Rows
    from kvpoll.engines.sglang.causes import Causes
    from kvpoll.engines.sglang.groups import PageIndices, Pages, StateIndices
    from kvpoll.engines.sglang.openings import Openings
    from kvpoll.engines.sglang.streams import Streams
    from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint
    from kvpoll.runtime.pools.aux_row import AuxRow


logger = logging.getLogger(__name__)

ABORTED: Final = "aborted"
FAILED_ON_OTHER_STAGE: Final = "failed on another pipeline stage, whose log has the cause"
ROOM_IN_USE_HINT: Final = ": another request has it; give each request a bootstrap_room of its own"

CLIENT_ERRORS: Final = (
    "room_in_use",
    "bad_room",
    "bad_address",
    "dp_conflict",
    OTHER_PROMPT,
    BAD_REQUEST,
)
"""Causes that lie in the request. They get HTTP 400, which a router neither retries nor holds
against the server.
"""

ADAPTER_CAUSES: Final = (
    "internal_error",
    "not_computed",
    "recompute_failed",
    "layout_mismatch",
    OTHER_PROMPT,
)
"""Causes that arise in the adapter. They are counted even if the endpoint has no live transfer to
count them for.
"""


EndpointTransfer = TypeVar(
    "EndpointTransfer", bound="PrefillTransfer | DecodeTransfer", covariant=True
)


class Manager(Protocol):
    """Declares what a transfer uses of ``backend.Manager``, which describes these attributes."""

    endpoint: PrefillEndpoint | DecodeEndpoint
    group: dist.ProcessGroup
    prefill_dp: int | None
    pages: Pages
    rows: Rows
    weights: stamps.Weights
    causes: Causes
    openings: Openings
    streams: Streams
    index_waiter: ThreadPoolExecutor | None
    failed_releases: deque[Transfer[PrefillTransfer | DecodeTransfer]]


class Transfer(Generic[EndpointTransfer]):
    """Implements what a sender and a receiver have in common.

    A bug in kvpoll costs only this request: no method that SGLang calls raises, except
    ``failure_exception``.

    transfer: the endpoint's transfer, or None if it could not be admitted.
    row: the request's index in SGLang's metadata buffers.
    prompt: the digest of the request's prompt.
    adapter: identifies the weights of its LoRA adapter, if it has one.
    numbering: how this server's frontend chooses the rooms of further samples
        (``rust_frontend.numbering``).
    cause: why the adapter has failed the request (see ``give_up``), or None.
    was_given_pages: the scheduler has called ``send`` or ``send_metadata``.
    was_dropped: the scheduler has called ``abort`` or ``failure_exception``.
    verdict: the merged state of all pipeline stages, if any. The scheduler then sees only that.
    on_change: is called, in any thread, when ``own_verdict`` may have changed.
    """

    def __init__(self, manager: Manager, room: int) -> None:
        self.kv_mgr = manager
        self.room = room
        self.bootstrap_room = room
        self.row = -1
        self.prompt = b""
        self.adapter: stamps.Adapter | None = None
        self.numbering: int | None = None
        self.cause: str | None = None
        self.verdict: Verdict | None = None
        self.transfer: EndpointTransfer | None = None
        # These two follow only the scheduler's calls, so they are equal on all ranks.
        self.was_given_pages = False
        self.was_dropped = False
        # Another thread may be sending pages while the scheduler gives the request up.
        self._lock = threading.RLock()
        self._has_logged = False
        self.on_change: Callable[..., None] | None = None
        manager.causes.opened(room)
        with self.failing_on_error():
            self.transfer = self._admit()
            manager.openings.has_new_transfers = True

    def _admit(self) -> EndpointTransfer:
        """Open the request's transfer on the endpoint."""
        raise NotImplementedError

    @property
    def admitted(self) -> EndpointTransfer:
        """The endpoint's transfer. It always exists while ``cause`` is None."""
        return cast("EndpointTransfer", self.transfer)

    def report_changes(self, on_change: Callable[..., None]) -> None:
        """Set ``on_change``.

        This replaces the callback of ``Causes``. A pipeline does not need it, because a verdict of
        Failed gives every rank a cause.
        """
        self.on_change = on_change
        if self.transfer is not None:
            self.transfer.on_poll = on_change
            self.transfer._on_returned = on_change

    @property
    def needs_quarantine(self) -> bool:
        """True if the scheduler gave this transfer pages and then dropped it."""
        return needs_quarantine(self.was_given_pages, self.was_dropped)

    @property
    def pages_free(self) -> bool:
        """True once nothing can touch the request's pages, on this rank or on any stage."""
        return self._pages_free_on_rank() if self.verdict is None else self.verdict.is_final

    @property
    def is_open(self) -> bool:
        """True if the other server may still be waiting for it."""
        transfer = self.admitted
        return self.cause is None and not transfer.is_released and transfer.poll() != KVPoll.Success

    @property
    def is_client_error(self) -> bool:
        """True if it has failed because of what the client sent."""
        return self.cause is not None and self.cause.startswith(CLIENT_ERRORS)

    def _pages_free_on_rank(self) -> bool:
        with self.failing_on_error():
            return self.transfer is None or bool(self.transfer.has_returned_pages)
        return False

    def _run_unless_failed(self, action: Callable[[], object]) -> None:
        """Run an action unless the request was given up. An exception fails the request."""
        with self._lock:
            try:
                if self.cause is None:
                    action()
            except Exception as error:
                self.give_up(self._log_internal_error(error))

    @contextmanager
    def failing_on_error(self) -> Iterator[None]:
        """Fail the request if the block raises, and continue after the block."""
        try:
            yield
        except Exception as error:
            self.give_up(self._log_internal_error(error))

    def _reject_unknown(self, unknown: dict[str, object]) -> None:
        """Fail the request on an unknown keyword argument, which may change what pages mean."""
        if unknown:
            error = TypeError(f"SGLang passed the unknown argument {', '.join(unknown)}")
            self.give_up(self._log_internal_error(error))

    def _log_internal_error(self, error: Exception) -> str:
        """Log an unexpected exception with the room, once per request.

        Returns it as a cause of failure.
        """
        if not self._has_logged:
            self._has_logged = True
            logger.error("kvpoll: internal_error in room %s", self.room, exc_info=error)
        return cause_of(error)

    def give_up(self, cause: str) -> None:
        """Fail the request with this cause, whatever the other side reports.

        An earlier cause is kept.
        """
        with self._lock:
            is_first = self.cause is None
            self.cause = self.cause or cause
            try:
                if is_first:
                    self._abort(cause)
            except Exception as error:
                self._log_internal_error(error)
            self.release()
        if self.on_change is not None:
            self.on_change()

    def _abort(self, cause: str) -> None:
        transfer = self.transfer
        if transfer is not None:
            self.cause = transfer.failure or cause
            transfer.abort(self.cause)
        if not cause.startswith(ADAPTER_CAUSES):
            return
        # The endpoint counts only the failures of live transfers by itself.
        if transfer is None:
            self.kv_mgr.endpoint.note_failure(cause, (self.room, 0))
        elif transfer.poll() == KVPoll.Success:
            self.kv_mgr.endpoint.note_failure(cause, transfer.pair)

    def release(self) -> None:
        """Release the endpoint's transfer.

        If that raises, the manager repeats it in the next step, because the endpoint would refuse
        these pages to every later request.
        """
        try:
            if self.transfer is not None:
                self.transfer.release()
        except Exception as error:
            self._log_internal_error(error)
            self.kv_mgr.failed_releases.append(self)

    def _own_poll(self) -> int:
        # This runs for every request in every step, so it avoids the cost of ``failing_on_error``.
        try:
            if self.cause is not None or self.transfer is None:
                return int(KVPoll.Failed)
            if (
                self.kv_mgr.openings.has_new_transfers
                and self.transfer.poll() == KVPoll.Bootstrapping
            ):
                self.kv_mgr.openings.wait()
            return int(self.transfer.poll())
        except Exception as error:
            self.give_up(self._log_internal_error(error))
            return int(KVPoll.Failed)

    def poll(self) -> int:
        """Return the state as one of SGLang's five ``KVPoll`` numbers, which equal kvpoll's."""
        if self.verdict is None:
            return self._own_poll()
        return int(KVPoll.Failed) if self.was_dropped else self.verdict.poll

    # SGLang's pipeline loops poll through these names.
    poll_pp_consensus = poll
    poll_pp_release = poll

    def own_verdict(self) -> Verdict:
        """Return the transfer's verdict on this rank alone."""
        poll = self._own_poll()
        is_given_up = self.cause is not None
        return own_verdict(poll, is_given_up, is_given_up and self._pages_free_on_rank())

    def failed_in_pipeline(self, cause: str | None) -> None:
        """Give the request up, because the merged verdict of the stages is Failed."""
        self.give_up(cause or FAILED_ON_OTHER_STAGE)

    def failure_exception(self) -> None:
        """Raise the cause of the failure.

        The client reads rank 0's cause, but another rank may have failed, so the ranks exchange
        theirs. SGLang calls this only after a merged poll of Failed, so all ranks take part.
        """
        has_cause_everywhere = self.verdict is not None and self.verdict.poll == KVPoll.Failed
        self.was_dropped = True
        own = None
        with self.failing_on_error():
            own = self.cause or self.admitted.failure
        with self.failing_on_error():
            if not has_cause_everywhere:
                own = self.kv_mgr.causes.shared(self.room, own or self.cause, self.kv_mgr.group)
            self.give_up(own or "given up by SGLang")
        message = str(self.cause)
        if self.cause == "room_in_use":
            message += ROOM_IN_USE_HINT
        raise KVTransferError(self.room, message)

    def abort(self) -> None:
        """Abort the transfer: the client has disconnected, or SGLang will not serve the request."""
        was_dropped_before = self.was_dropped
        self.was_dropped = True
        self.give_up(ABORTED)
        if not was_dropped_before:
            self.kv_mgr.causes.failed(self.room, self.cause or ABORTED)

    def clear(self) -> None:
        """Release a transfer that SGLang is done with. One that has not succeeded is failed."""
        if self._own_poll() == KVPoll.Success:
            self.release()
        else:
            self.give_up("given up by SGLang")


class _PendingRow(NamedTuple):
    """Holds what travels with the last chunk.

    read: waits for the copy of the metadata row, and returns it (see ``Rows.start_reading``).
    stamp: identifies the weights that have computed the KV.
    """

    read: Callable[[], tuple[bytes, bytes]]
    stamp: Stamp


class Sender(Transfer[PrefillTransfer], BaseKVSender):
    """Sends the KV of one request from prefill.

    prompt_pages: the number of pages in the prompt.
    sent_pages: how many of them the scheduler has passed to ``send``.
    mark: if the weights were updated in the middle of this prompt, their ``Weights.mark`` from
        before the update. The stamp then tells decode that the KV is of mixed weights.
    """

    def __init__(
        self,
        mgr: Manager,
        bootstrap_addr: str,
        bootstrap_room: int,
        req_has_disagg_prefill_dp_rank: bool = False,
        **unused: object,
    ) -> None:
        self.prompt_pages = 0
        self.sent_pages = 0
        self.mark: int | None = None
        self._is_own_abort = False
        self.supports_host_tensor_indices = mgr.index_waiter is not None
        super().__init__(mgr, bootstrap_room)

    def _admit(self) -> PrefillTransfer:
        manager = self.kv_mgr
        endpoint = cast("PrefillEndpoint", manager.endpoint)
        return endpoint.admit(
            self.room, on_poll=manager.causes.polled, prefill_dp=manager.prefill_dp
        )

    def init(self, num_kv_indices: int, aux_index: int = -1) -> None:
        """Record the number of pages that will be sent, and the request's metadata row."""
        self.prompt_pages = num_kv_indices
        self.row = aux_index

    def send(
        self,
        kv_indices: PageIndices,
        state_indices: StateIndices = None,
        num_kv_tokens: int | None = None,
        indices_event: torch.Event | None = None,
        **unknown: object,
    ) -> None:
        """Send the next pages, int32 [pages].

        With ``indices_event``, their numbers are still being copied from the GPU.
        """
        self.was_given_pages = True
        self._reject_unknown(unknown)
        self._run_unless_failed(
            partial(self._queue_chunk, kv_indices, state_indices, indices_event)
        )

    def _queue_chunk(
        self, pages: PageIndices, state_indices: StateIndices, copied: torch.Event | None
    ) -> None:
        """Send a chunk now, or on a GPU as soon as its page numbers have been copied.

        The metadata row, the weights and the GPU event are captured here, because the scheduler
        may change them after this call.
        """
        first = self.sent_pages
        self.sent_pages += len(pages)
        row = None
        if self.sent_pages == self.prompt_pages:
            row = _PendingRow(
                read=self.kv_mgr.rows.start_reading(self.row),
                stamp=self.kv_mgr.weights.stamp(self.mark, self.adapter),
            )
            if refusal := self.kv_mgr.weights.refusal():
                self.give_up(refusal)
                return
        after = self.kv_mgr.streams.before_send(self._take_wait_event())
        send = partial(self._send, first, pages, state_indices, row, after)
        if self.kv_mgr.index_waiter is None:
            send()
        else:
            self.kv_mgr.index_waiter.submit(self._send_when_copied, copied, send)

    def _take_wait_event(self) -> torch.Event | None:
        """Remove and return the event that SGLang has left on this sender for the next chunk."""
        events = [self.__dict__.pop(name, None) for name in hooks.WAIT_EVENTS]
        return next(filter(None, events), None)

    def _send_when_copied(self, copied: torch.Event | None, send: Callable[[], None]) -> None:
        try:
            if copied is not None:
                copied.synchronize()
        except Exception as error:  # The device has reported an error.
            self.give_up(f"not_computed: {type(error).__name__}: {error}")
        self._run_unless_failed(send)

    def _send(
        self,
        first: int,
        pages: PageIndices,
        state_indices: StateIndices,
        row: _PendingRow | None,
        after: torch.Event | SleepingEvent | None,
    ) -> None:
        """Send those pages of a chunk that decode lacks.

        first: the position of the chunk's first page in the prompt.
        row: is given only with the last chunk.
        after: the event that marks the pages as computed.
        """
        wanted = self.admitted.wanted_by_group
        if wanted is None:  # The transfer failed before decode published its pages.
            return
        is_last = row is not None
        left = self.prompt_pages - first
        missing = self.kv_mgr.pages.sent(wanted, pages, left, state_indices if is_last else None)
        if row is not None:
            payload, draft_payload = row.read()
            self.admitted.send(
                missing,
                is_last,
                # SGLang's own row has the first token, which leaves this field free.
                first_token=self.numbering,
                payload=self.prompt + payload,
                optional_payload=draft_payload,
                stamp=row.stamp,
                after=after or False,
            )
        elif missing:
            self.admitted.send(missing, after=after or False)

    def abort(self) -> None:
        """Abort the transfer. SGLang also does so for its own failures, which keep their status."""
        if not self.failed_by_requested_abort():
            self._is_own_abort = True
        super().abort()

    @property
    def was_aborted_by_decode(self) -> bool:
        """True if the request has ended because decode has aborted it."""
        return self.cause == ABORTED and not self._is_own_abort

    def failed_by_requested_abort(self) -> bool:
        """Return True if either server has aborted the request.

        SGLang 1.0 then counts no failed transfer.
        """
        with self.failing_on_error():
            return bool((self.cause or self.admitted.failure) == ABORTED)
        return False

    def get_transfer_metric(self) -> KVTransferMetric:
        """Return the size of a transfer that has succeeded.

        SGLang leaves an unknown size out of its metrics.
        """
        with logged("measuring a transfer"):
            return KVTransferMetric(transfer_total_bytes=self._total_bytes())
        return KVTransferMetric()

    def _total_bytes(self) -> int:
        wanted = self.admitted.wanted_by_group
        return 0 if wanted is None else int(self.kv_mgr.pages.total_bytes(wanted))


def decline_on_prefill(
    endpoint: DecodeEndpoint, room: int, bootstrap: str, prefill_dp: int | None, cause: str
) -> None:
    """Make prefill fail a request that decode does not have, by opening a transfer to abort it."""
    transfer = endpoint.admit(room, bootstrap, prefill_dp=prefill_dp)
    transfer.abort(cause)
    transfer.release()


class Receiver(Transfer[DecodeTransfer], BaseKVReceiver):
    """Receives the KV of one request on decode."""

    def __init__(
        self, mgr: Manager, bootstrap_addr: str, bootstrap_room: int | None = None
    ) -> None:
        self.has_reported_success = False
        self.bootstrap_addr = bootstrap_addr
        self.prefill_dp = mgr.prefill_dp
        self._stamp: bytes | None = None
        super().__init__(mgr, bootstrap_room or 0)

    def _admit(self) -> DecodeTransfer:
        manager = self.kv_mgr
        endpoint = cast("DecodeEndpoint", manager.endpoint)
        return endpoint.admit(
            self.room,
            self.bootstrap_addr,
            on_poll=manager.causes.polled,
            prefill_dp=self.prefill_dp,
        )

    def init(self, prefill_dp_rank: int) -> None:
        """No-op: the endpoint finds the rank, or was given it with the request."""

    def send_metadata(
        self,
        kv_indices: PageIndices,
        aux_index: int = -1,
        state_indices: StateIndices = None,
        decode_prefix_len: int | None = None,
        destination: object = None,
        **unknown: object,
    ) -> None:
        """Publish the pages, int32 [pages], that are allocated for the prompt's uncached part."""
        self.row = aux_index
        self.was_given_pages = True
        self._reject_unknown(unknown)
        self._run_unless_failed(partial(self._publish, kv_indices, state_indices))

    def _publish(self, kv_indices: PageIndices, state_indices: StateIndices) -> None:
        # Equal LoRA adapters can come from different files, and so give different digests.
        # With an adapter, the writers only have to agree with each other, and ``_check_and_commit``
        # compares one of them with this prompt.
        self.admitted.publish(
            self.kv_mgr.pages.published(kv_indices, state_indices),
            expect=b"" if self.adapter else self.prompt,
            digest_bytes=identity.DIGEST_BYTES if self.adapter else 0,
            after=self.kv_mgr.streams.before_publish() or False,
        )

    def recompute_failed(self, problem: str | Exception) -> None:
        """Fail the request, from any thread, unless the scheduler has already polled Success."""
        internal_error = (
            self._log_internal_error(problem) if isinstance(problem, Exception) else None
        )
        with self._lock:
            if not self.has_reported_success:
                self.give_up(internal_error if internal_error else f"recompute_failed: {problem}")

    def compare_weights_again(self) -> None:
        """Fail the request if the weights have changed while its KV waited for the scheduler."""
        with self.failing_on_error():
            is_waiting = self.has_reported_success and not self.admitted.is_released
            if is_waiting and (problem := self.kv_mgr.weights.problem(self._stamp, self.adapter)):
                self.give_up(problem)

    def _own_poll(self) -> int:
        poll = super()._own_poll()
        if poll == KVPoll.Success and not self.has_reported_success:
            self.has_reported_success = True
            self._run_unless_failed(self._check_and_commit)
            # The checks may have failed the request.
            return super()._own_poll()
        return poll

    def _check_and_commit(self) -> None:
        """Check the prompt, the weights and the row of the KV that has arrived, and accept it."""
        aux = cast("AuxRow", self.admitted.aux())  # Success implies a row.
        payload = aux.payload
        rows = self.kv_mgr.rows
        data = payload[identity.DIGEST_BYTES :]
        self._stamp = self.admitted.stamp()
        is_same_prompt = not self.adapter or payload.startswith(self.prompt)
        if not is_same_prompt and not stamps.has_prompt(self._stamp, self.adapter):
            self.give_up(OTHER_PROMPT)
        elif problem := self.kv_mgr.weights.problem(self._stamp, self.adapter):
            self.give_up(problem)
        elif problem := rows.problem(data):
            self.give_up(f"layout_mismatch: {problem}")
        elif unpaired := samples.unpaired_rooms(self.room, aux.first_token, self.numbering):
            self._refuse_samples(unpaired)
        else:
            rows.write(self.row, data)
            self.admitted.commit()

    def _refuse_samples(self, prefill_rooms: list[int]) -> None:
        """Fail this first sample, with which decode's call ends, and prefill's further ones."""
        cause = samples.OTHER_NUMBERING
        self.give_up(cause)
        endpoint = cast("DecodeEndpoint", self.kv_mgr.endpoint)
        for room in prefill_rooms:
            decline_on_prefill(endpoint, room, self.bootstrap_addr, self.prefill_dp, cause)
