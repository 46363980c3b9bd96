"""The sender and the receiver that SGLang's scheduler gets for each request. Each wraps one kvpoll
transfer.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from sglang.srt.disaggregation.base.conn import BaseKVReceiver, BaseKVSender, KVTransferMetric
from sglang.srt.disaggregation.common.conn import KVTransferError

from kvpoll.engines import identity
from kvpoll.engines.containment import cause_of, logged
from kvpoll.engines.sglang import hooks
from kvpoll.engines.weights import stamps
from kvpoll.runtime import KVPoll
from kvpoll.spec.vocabulary import BAD_REQUEST
from kvpoll.statemachine.agreement import needs_quarantine
from kvpoll.statemachine.decode.receiver import OTHER_PROMPT
from kvpoll.statemachine.scheduling.verdicts import Verdict, own_verdict

logger = logging.getLogger(__name__)

ABORTED: Final = "aborted"
ELSEWHERE: Final = "failed on another pipeline stage, whose log has the cause"
SAME_ROOM: Final = ": another request has it; give each request a bootstrap_room of its own"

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


class Transfer:
    """What sender and receiver have in common. A defect of kvpoll costs this one request:
    no method that SGLang calls raises, except ``failure_exception``.

    prompt: its digest. adapter: the weights of its LoRA adapter. verdict: of all pipeline stages,
    if there are several; the scheduler then sees only that. on_change: is called, in any thread,
    when ``own_verdict`` may have changed.
    """

    def __init__(self, manager: Any, room: int, *where: str) -> None:
        self.kv_mgr = manager
        self.room = self.bootstrap_room = room
        self.row = -1
        self.prompt = b""
        self.adapter: stamps.Adapter | None = None
        self.cause: str | None = None
        self.verdict: Verdict | None = None
        self.transfer: Any = None
        self.was_given_pages = self.was_dropped = False  # by the scheduler, so on all ranks alike
        self._ending = threading.RLock()  # a sender's pages may be sent by another thread
        self._has_logged = False
        self.on_change: Callable[..., None] | None = None
        manager.causes.opened(room)
        with self.failing_on_error():
            polled = manager.causes.polled
            self.transfer = manager.endpoint.admit(
                room, *where, on_poll=polled, prefill_dp=manager.prefill_dp
            )
            manager.openings.is_due = True

    def report_changes(self, on_change: Callable[..., None]) -> None:
        """Set ``on_change``. A pipeline needs no shared causes: a verdict of Failed gives every
        rank one.
        """
        self.on_change = on_change
        if self.transfer is not None:
            self.transfer.on_poll = self.transfer.on_pages_free = on_change

    @property
    def needs_quarantine(self) -> bool:
        """True if the scheduler gave this transfer pages and then dropped it."""
        return needs_quarantine(self.was_given_pages, self.was_dropped)

    @property
    def pages_free(self) -> bool:
        """True if nothing can read or write the request's pages on this rank, or on any stage, any
        more.
        """
        return self._is_quiet() if self.verdict is None else self.verdict.is_final

    @property
    def is_open(self) -> bool:
        """True if the other server may still be waiting for it."""
        transfer = self.transfer
        return self.cause is None and not transfer.is_released and transfer.poll() != KVPoll.Success

    @property
    def is_client_error(self) -> bool:
        """True if it has failed because of what the client sent."""
        return self.cause is not None and self.cause.startswith(CLIENT_ERRORS)

    def _is_quiet(self) -> bool:
        with self.failing_on_error():
            return self.transfer is None or bool(self.transfer.pages_free)
        return False

    def contained(self, order: Callable[[], Any]) -> None:
        """Carry out an order of the scheduler, unless the request was given up. What it raises
        fails the request.
        """
        with self._ending:
            try:
                if self.cause is None:
                    order()
            except Exception as error:
                self.give_up(self.report(error))

    @contextmanager
    def failing_on_error(self) -> Iterator[None]:
        """Fail the request if the block raises, and continue after the block."""
        try:
            yield
        except Exception as error:
            self.give_up(self.report(error))

    def _fail_if_any(self, unknown: dict[str, Any]) -> None:
        """An unknown keyword argument may change what the pages mean, so it cannot be ignored."""
        if unknown:
            self.give_up(
                self.report(TypeError(f"SGLang passed the unknown argument {', '.join(unknown)}"))
            )

    def report(self, error: Exception) -> str:
        """Log an unexpected exception with the room, once per request. Returns it as a cause of
        failure.
        """
        if not self._has_logged:
            self._has_logged = True
            logger.error("kvpoll: internal_error in room %s", self.room, exc_info=error)
        return cause_of(error)

    def give_up(self, cause: str) -> None:
        """Fail the request with this cause, whatever the other side reports. An earlier cause is
        kept.
        """
        with self._ending:
            is_first, self.cause = self.cause is None, self.cause or cause
            try:
                if is_first:
                    self._abort(cause)
            except Exception as error:
                self.report(error)
            self.release()
        if self.on_change is not None:
            self.on_change()

    def _abort(self, cause: str) -> None:
        transfer = self.transfer
        if transfer is not None:
            self.cause = transfer.failure or cause
            transfer.abort(self.cause)
        if cause.startswith(ADAPTER_CAUSES) and (
            transfer is None or transfer.poll() == KVPoll.Success
        ):
            self.kv_mgr.endpoint.note_failure(
                cause, (self.room, 0) if transfer is None else transfer.pair
            )

    def release(self) -> None:
        """Release the endpoint's transfer. If that raises, the manager repeats it in the next step,
        because the endpoint would refuse these pages to every later request.
        """
        try:
            if self.transfer is not None:
                self.transfer.release()
        except Exception as error:
            self.report(error)
            self.kv_mgr.unreleased.append(self)

    def _own_poll(self) -> int:
        try:  # no context manager, because this runs for every request in every step
            if self.cause is not None:
                return int(KVPoll.Failed)
            if self.kv_mgr.openings.is_due and self.transfer.poll() == KVPoll.Bootstrapping:
                self.kv_mgr.openings.wait()
            return int(self.transfer.poll())
        except Exception as error:
            self.give_up(self.report(error))
            return int(KVPoll.Failed)

    def poll(self) -> int:
        """The state as one of SGLang's five ``KVPoll`` numbers, which equal kvpoll's."""
        if self.verdict is None:
            return self._own_poll()
        return int(KVPoll.Failed) if self.was_dropped else self.verdict.poll

    poll_pp_consensus = poll_pp_release = poll

    def own_verdict(self) -> Verdict:
        """The transfer's verdict on this rank alone."""
        poll, is_given_up = self._own_poll(), self.cause is not None
        return own_verdict(poll, is_given_up, is_given_up and self._is_quiet())

    def failed_in_pipeline(self, cause: str | None) -> None:
        """The verdict of all stages is Failed."""
        self.give_up(cause or ELSEWHERE)

    def failure_exception(self) -> None:
        """Raises the cause of the failure. The client reads that of rank 0, which may not be the
        rank that failed.

        SGLang calls this only after a merged poll of Failed, so all ranks enter the collective
        together.
        """
        has_cause_everywhere = self.verdict is not None and self.verdict.poll == KVPoll.Failed
        self.was_dropped = True
        own = None
        with self.failing_on_error():
            own = self.cause or self.transfer.failure
        with self.failing_on_error():
            if not has_cause_everywhere:
                own = self.kv_mgr.causes.shared(self.room, own or self.cause, self.kv_mgr.group)
            self.give_up(own or "given up by SGLang")
        raise KVTransferError(
            self.room, str(self.cause) + (SAME_ROOM if self.cause == "room_in_use" else "")
        )

    def abort(self) -> None:
        """Abort the transfer: the client has disconnected, or SGLang will not serve the request."""
        is_news, self.was_dropped = not self.was_dropped, True
        self.give_up(ABORTED)
        if is_news:
            self.kv_mgr.causes.failed(self.room, self.cause)

    def clear(self) -> None:
        """SGLang is done with the transfer."""
        if self._own_poll() == KVPoll.Success:
            self.release()
        else:
            self.give_up("given up by SGLang")


class Sender(Transfer, BaseKVSender):
    """A request on prefill. mark: ``Weights.mark`` before the first update that found a part of it
    computed.
    """

    def __init__(
        self,
        mgr: Any,
        bootstrap_addr: str,
        bootstrap_room: int,
        req_has_disagg_prefill_dp_rank: bool = False,
        **unused: Any,
    ) -> None:
        self.pages = self.sent = 0
        self.mark: int | None = None
        self._is_own_abort = False
        self.supports_host_tensor_indices = mgr.copies is not None
        super().__init__(mgr, bootstrap_room)

    def init(self, num_kv_indices: int, aux_index: int = -1) -> None:
        """Record the number of pages that will be sent, and the request's metadata row."""
        self.pages, self.row = num_kv_indices, aux_index

    def send(
        self,
        kv_indices: Any,
        state_indices: Any = None,
        num_kv_tokens: int | None = None,
        indices_event: Any = None,
        **unknown: Any,
    ) -> None:
        """Send the next pages, int32 [pages]. With ``indices_event``, their numbers are still being
        copied from the GPU.
        """
        self.was_given_pages = True
        self._fail_if_any(unknown)
        self.contained(partial(self._order, kv_indices, state_indices, indices_event))

    def _order(self, pages: Any, state_indices: Any, copied: Any) -> None:
        """Take what the scheduler may change after this call: the metadata row, the weights, and
        the GPU's event.
        """
        first, self.sent = self.sent, self.sent + len(pages)
        row = None
        if self.sent == self.pages:
            row = (
                self.kv_mgr.rows.start_reading(self.row),
                self.kv_mgr.weights.stamp(self.mark, self.adapter),
            )
        after = next(
            filter(None, [self.__dict__.pop(name, None) for name in hooks.WAIT_EVENTS]), None
        )
        after = after or self.kv_mgr.streams.before_send
        send = partial(self._send, first, pages, state_indices, row, after)
        if self.kv_mgr.copies is None:
            send()
        else:
            self.kv_mgr.copies.submit(self._send_when_copied, copied, send)

    def _send_when_copied(self, copied: Any, send: Callable[[], None]) -> None:
        try:
            if copied is not None:
                copied.synchronize()
        except Exception as error:  # a device error
            self.give_up(f"not_computed: {type(error).__name__}: {error}")
        self.contained(send)

    def _send(
        self, first: int, pages: Any, state_indices: Any, row: tuple[Any, Any] | None, after: Any
    ) -> None:
        """Send the last pages, which decode lacks. row: with the last chunk, its reader
        and stamp.
        """
        wanted = self.transfer.wanted_by_group
        if wanted is None:  # it failed before decode published
            return
        new = self.kv_mgr.pages.sent(
            wanted, pages, self.pages - first, state_indices if row else None
        )
        if row:
            read, stamp = row
            payload, draft = read()
            self.transfer.send(
                new,
                True,
                payload=self.prompt + payload,
                optional_payload=draft,
                stamp=stamp,
                after=after,
            )
        elif new:
            self.transfer.send(new, after=after)

    def abort(self) -> None:
        """As ``Transfer.abort``. SGLang also calls it for failures of its own, which keep their
        status.
        """
        self._is_own_abort |= not self.failed_by_requested_abort()
        super().abort()

    @property
    def was_aborted_by_decode(self) -> bool:
        """True if the request has ended because decode has aborted it."""
        return self.cause == ABORTED and not self._is_own_abort

    def failed_by_requested_abort(self) -> bool:
        """True if either server has aborted the request. SGLang 1.0 then counts no
        failed transfer.
        """
        with self.failing_on_error():
            return bool((self.cause or self.transfer.failure) == ABORTED)
        return False

    def get_transfer_metric(self) -> Any:
        """The size of a transfer that has succeeded. SGLang leaves an unknown size out of its
        metrics.
        """
        with logged("measuring a transfer"):
            return KVTransferMetric(transfer_total_bytes=self._total_bytes())
        return KVTransferMetric()

    def _total_bytes(self) -> int:
        wanted = self.transfer.wanted_by_group
        return 0 if wanted is None else int(self.kv_mgr.pages.total_bytes(wanted))


class Receiver(Transfer, BaseKVReceiver):
    """A request on decode."""

    def __init__(self, mgr: Any, bootstrap_addr: str, bootstrap_room: int | None = None) -> None:
        self.has_reported_success, self.bootstrap_addr = False, bootstrap_addr
        self._stamp: bytes | None = None
        super().__init__(mgr, bootstrap_room or 0, bootstrap_addr)

    def init(self, prefill_dp_rank: int) -> None:
        """No-op: the endpoint finds the rank, or was given it with the request."""

    def send_metadata(
        self,
        kv_indices: Any,
        aux_index: int = -1,
        state_indices: Any = None,
        decode_prefix_len: int | None = None,
        destination: Any = None,
        **unknown: Any,
    ) -> None:
        """Publish the pages, int32 [pages], that decode has allocated for the uncached part of the
        prompt.
        """
        self.row, self.was_given_pages = aux_index, True
        self._fail_if_any(unknown)
        self.contained(partial(self._publish, kv_indices, state_indices))

    def _publish(self, kv_indices: Any, state_indices: Any) -> None:
        # equal adapters can have other files, so ``_tell`` compares
        expect = b"" if self.adapter else self.prompt
        pages = self.kv_mgr.pages.published(kv_indices, state_indices)
        self.transfer.publish(pages, expect=expect, after=self.kv_mgr.streams.before_publish())

    def recompute_failed(self, problem: str | Exception) -> None:
        """Fail the request, unless the scheduler has already polled Success. Any thread."""
        defect = self.report(problem) if isinstance(problem, Exception) else None
        with self._ending:
            if not self.has_reported_success:
                self.give_up(defect if defect else f"recompute_failed: {problem}")

    def compare_weights_again(self) -> None:
        """Fail the request if its KV has arrived, the scheduler has not taken it yet, and the
        weights have changed.
        """
        with self.failing_on_error():
            is_waiting = self.has_reported_success and not self.transfer.is_released
            if is_waiting and (problem := self.kv_mgr.weights.problem(self._stamp, self.adapter)):
                self.give_up(problem)

    def _own_poll(self) -> int:
        poll = super()._own_poll()
        if poll == KVPoll.Success and not self.has_reported_success:
            self.has_reported_success = True
            self.contained(self._tell)
            return super()._own_poll()
        return poll

    def _tell(self) -> None:
        payload = self.transfer.aux().payload
        rows, data = self.kv_mgr.rows, payload[identity.DIGEST_BYTES :]
        self._stamp = self.transfer.stamp()
        is_same = not self.adapter or payload.startswith(self.prompt)
        if not is_same and not stamps.has_prompt(self._stamp, self.adapter):
            self.give_up(OTHER_PROMPT)
        elif problem := self.kv_mgr.weights.problem(self._stamp, self.adapter):
            self.give_up(problem)
        elif problem := rows.problem(data):
            self.give_up(f"layout_mismatch: {problem}")
        else:
            rows.write(self.row, data)
            self.transfer.commit()
