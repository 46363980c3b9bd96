"""The connector's worker side: runs each step's transfers on an endpoint, and reports results."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Generic, SupportsIndex, TypeVar

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)
from vllm.logger import init_logger

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import block_sizes, releases, rust_frontend
from kvpoll.engines.vllm.caches import Caches
from kvpoll.engines.vllm.kinds import Blocks
from kvpoll.engines.vllm.token_rules import Offer, Plan
from kvpoll.engines.vllm.token_runner import RunnerTokens
from kvpoll.engines.vllm.weights import Adapter, Mark, Updates
from kvpoll.runtime import (
    DecodeEndpoint,
    DecodeTransfer,
    KVPoll,
    PrefillEndpoint,
    PrefillTransfer,
    Settings,
    Transfer,
)
from kvpoll.runtime.pools.aux_row import Stamp
from kvpoll.spec.vocabulary import DECLINED
from kvpoll.statemachine.decode.receipts import OTHER_PROMPT
from kvpoll.statemachine.scheduling.pins import FailedLoads
from kvpoll.statemachine.scheduling.room_choice import ROOM_IN_USE

if TYPE_CHECKING:
    import torch
    from vllm.v1.request import Request


logger = init_logger("vllm.kvpoll")

CLIENT_LEFT: Final = "client_left"
"""The cause of a load whose request vLLM has ended."""

PROMPT_MISMATCHES: Final = (OTHER_PROMPT.partition(":")[0], "page_count_mismatch")
"""The failure causes by which decode learns that its prompt is not the one that prefill had."""


@dataclass
class StepMetadata(KVConnectorMetadata):
    """Tells the workers what to do in one step. Its tables are keyed by vLLM's request id.

    For prefill:

    * admit: the room of each request that is being computed, and the tokens that its KV covers.
    * send_early: the blocks whose KV this step completes, and the prompt's digest.
    * send: the same for requests that have ended. vLLM keeps their blocks until they are reported.
    * window_blocks: with ``admit``, the ``block_sizes.of_windows`` of all pipeline stages.
    * token_plans: the plans of the requests in ``admit`` that hand over their first token.
    * may_stay_unasked: the requests in ``send`` whose room the response may not name.

    For decode:

    * expect: the room and bootstrap address of new requests. ``receive`` or ``give_up`` follows.
    * receive: the blocks to load, and the prompt's digest.
    * after_kernels: the requests in ``receive`` whose blocks a queued kernel may still access.
    * discard: requests that have ended during their load. They are reported as sent after it.
    * duplicates: the acknowledgement of ``WorkerMetadata.duplicates``.

    For both:

    * give_up: the room and failure cause of requests that continue without a transfer.
    * adapters: the LoRA adapters of the requests in ``admit`` and ``receive``.
    * has_forward: the step has a forward pass.
    * is_paused: the scheduler is paused. This is set only in a step without a forward pass.
    * takes_snapshot: the workers report their metrics in this step.
    """

    admit: dict[str, tuple[int, int]] = field(default_factory=dict)
    send_early: dict[str, tuple[Blocks, bytes]] = field(default_factory=dict)
    send: dict[str, tuple[Blocks, bytes]] = field(default_factory=dict)
    window_blocks: str = ""
    token_plans: dict[str, Plan] = field(default_factory=dict)
    may_stay_unasked: set[str] = field(default_factory=set)
    expect: dict[str, tuple[int, str]] = field(default_factory=dict)
    receive: dict[str, tuple[Blocks, bytes]] = field(default_factory=dict)
    after_kernels: set[str] = field(default_factory=set)
    discard: set[str] = field(default_factory=set)
    duplicates: set[str] = field(default_factory=set)
    give_up: dict[str, tuple[int, str]] = field(default_factory=dict)
    adapters: dict[str, Adapter] = field(default_factory=dict)
    has_forward: bool = True
    is_paused: bool = False
    takes_snapshot: bool = False

    def add_adapter(self, request: Request) -> None:
        """Give the workers a request's LoRA adapter, if it has one."""
        lora = releases.lora(request)
        if lora is not None:
            self.adapters[request.request_id] = Adapter.of(lora)

    def take(self) -> StepMetadata:
        """Return what has been collected, and leave this object empty."""
        if vars(self) == vars(EMPTY_STEP):
            return EMPTY_STEP
        taken = StepMetadata()
        # ``Sends`` and ``Loads`` hold this object, so its contents are swapped out instead.
        taken.__dict__, self.__dict__ = self.__dict__, taken.__dict__
        return taken

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        """Pickle ``EMPTY_STEP``, which most steps have, as only its name."""
        if self is EMPTY_STEP:
            return "EMPTY_STEP"
        return object.__reduce_ex__(self, protocol)


EMPTY_STEP: Final = StepMetadata()
"""The metadata of a step with a forward pass and nothing else. It must never be changed."""

TransferT = TypeVar("TransferT", bound="Transfer")


@dataclass
class WorkerMetadata(KVConnectorWorkerMetadata):
    """Tells decode's scheduler what the workers have learned about its loads.

    * pin: blocks that prefill may still write (``statemachine.scheduling.pins``).
    * unpin: pinned blocks that no write can reach any more.
    * duplicates: see ``Scheduler.duplicates``.
    * window_blocks: the ``block_sizes.of_prefill`` of the loads that have succeeded.
    * offers: prefill's first token of the loads that have succeeded, or why it cannot be used.
    """

    pin: list[int] = field(default_factory=list)
    unpin: list[int] = field(default_factory=list)
    duplicates: set[str] = field(default_factory=set)
    window_blocks: dict[str, str] = field(default_factory=dict)
    offers: dict[str, Offer | str] = field(default_factory=dict)

    def aggregate(self, other: WorkerMetadata) -> WorkerMetadata:
        """Combine the reports of two ranks. A block appears once per rank."""
        return WorkerMetadata(
            pin=self.pin + other.pin,
            unpin=self.unpin + other.unpin,
            duplicates=self.duplicates | other.duplicates,
            window_blocks=self.window_blocks | other.window_blocks,
            offers=self.offers | other.offers,
        )


class Worker(ABC, Generic[TransferT]):
    """Holds the transfers of one endpoint, by vLLM's request id.

    Each subclass has ``start_step``, which applies a step's metadata, and ``finished``, which gets
    the requests that have ended and returns those to report to vLLM. An exception aborts only the
    transfer of its own request, which then ends like any other failed one.

    * live: the transfers that have been admitted, and not yet released.
    * awaited: the blocks and prompt digest of each request whose report vLLM waits for.
    * unsubmitted: the same, until vLLM's thread or the endpoint's gives them to the transfer.
    * unchecked: the awaited requests whose transfer may have ended.
    * has_given_up: a request was given up since the last ``flush_failures``.
    * transfer_changed: set when a transfer may have changed.
    """

    endpoint: PrefillEndpoint | DecodeEndpoint

    def __init__(self, caches: Caches, updates: Updates, transfer_changed: threading.Event) -> None:
        self.live: dict[str, TransferT] = {}
        self.awaited: dict[str, tuple[Blocks, bytes]] = {}
        self.unsubmitted: dict[str, tuple[Blocks, bytes]] = {}
        self.adapters: dict[str, Adapter | None] = {}
        self.unchecked: set[str] = set()
        self.has_given_up = False
        self.caches = caches
        self.updates = updates
        self.transfer_changed = transfer_changed

    @property
    def is_waiting(self) -> bool:
        """Whether a transfer is open."""
        return bool(self.live)

    def notify(self, *_: object) -> None:
        """Signal that a transfer has changed. Runs in the endpoint's thread."""
        if not self.transfer_changed.is_set():
            self.transfer_changed.set()

    @contained()
    def progressed(self) -> None:
        """Report to the endpoint that the scheduler has taken a step."""
        self.endpoint.progressed()

    @contained()
    def give_up(self, rid: str, room: int, cause: str) -> None:
        """End a request's transfer with this cause. If it has none, log and count the cause."""
        self.has_given_up = True
        if rid not in self.live:
            self.endpoint.note_failure(cause, (room, 0) if room else None, rid)
            return
        self.live[rid].abort(cause)
        if rid not in self.awaited:
            self.live.pop(rid).release()

    @contained()
    def flush_failures(self) -> None:
        """Wait until the endpoint has counted the abandoned requests.

        vLLM does not wait for them.
        """
        self.has_given_up = False
        self.endpoint.status()  # The reply comes after all earlier calls have been carried out.

    def _open_failed(
        self, cause: str, rid: str, room: int, *rest: object, **kwargs: object
    ) -> None:
        self.give_up(rid, room, cause)

    @contained()
    def _abort(self, cause: str, rid: str) -> None:
        transfer = self.live.get(rid)
        if transfer is not None:
            transfer.abort(cause)

    @contained(_open_failed)
    def _open(self, rid: str, room: int, bootstrap: str = "") -> None:
        self.live[rid] = self._admit(rid, room, bootstrap)
        self.has_given_up |= self.live[rid].is_released  # It was refused.

    @abstractmethod
    def _admit(self, rid: str, room: int, bootstrap: str) -> TransferT:
        """Open a transfer at the endpoint. Only decode needs prefill's ``bootstrap`` address."""

    def _polled(self, transfer: TransferT, poll: KVPoll) -> None:
        if poll is KVPoll.WaitingForInput:
            self._submit_if_ready(transfer.rid)
        elif poll is not KVPoll.Transferring:
            if transfer.rid in self.awaited:
                self.unchecked.add(transfer.rid)
            self.notify()

    @contained(_abort)
    def _submit_if_ready(self, rid: str) -> None:
        """Give a transfer its pages, once both are ready.

        That is in a step of vLLM or in the endpoint's thread.
        """
        transfer = self.live.get(rid)
        if transfer is None or not self._is_ready(transfer):
            return
        # Both threads can get here. The pop is atomic, so only one of them gets the blocks.
        ready = self.unsubmitted.pop(rid, None)
        if ready is not None:
            self._submit(transfer, *ready)

    def _is_ready(self, transfer: TransferT) -> bool:
        return transfer.poll() == KVPoll.WaitingForInput

    @abstractmethod
    def _submit(self, transfer: TransferT, blocks: Blocks, digest: bytes) -> None:
        """Send or publish the pages of these blocks."""

    def _take_finished(self) -> set[str]:
        """Remove and return the awaited requests with which vLLM may continue."""
        if not self.unchecked:
            return set()
        # The endpoint's thread adds to this set. Emptying it before polling loses no update.
        taken = [self.unchecked.pop() for _ in range(len(self.unchecked))]
        ended = {rid for rid in taken if rid in self.awaited and not self._is_running(rid)}
        done = {rid for rid in ended if self._is_over(rid)}
        self.unchecked |= ended - done
        for rid in done:
            for table in (self.live, self.awaited, self.unsubmitted, self.adapters):
                table.pop(rid, None)
        return done

    @contained(_abort)
    def _is_running(self, rid: str) -> bool:
        return not self._has_ended(rid)

    @contained(_abort)
    def _is_over(self, rid: str) -> bool:
        return self._has_ended(rid) and self._finish(rid, self.live.get(rid))

    def _has_ended(self, rid: str) -> bool:
        return rid not in self.live or self.live[rid].poll() in (KVPoll.Success, KVPoll.Failed)

    @abstractmethod
    def _finish(self, rid: str, transfer: TransferT | None) -> bool:
        """Finish a transfer that has ended, or could not be opened (None).

        Returns whether vLLM may continue.
        """


class PrefillWorker(Worker[PrefillTransfer]):
    """Sends a request's blocks once they are computed and decode has published its own.

    * event: records an event behind the device's work so far, or returns None on a CPU. Sends wait
      for it, because vLLM can answer a request before the draft model's kernels have run.
    * step: the metadata of the current step.
    * tokens: how many tokens each request's KV covers.
    * first_weights: the weights with which each request's first pass has run.
    * send_arguments: the event and the stamp of each request that has its blocks.
    """

    endpoint: PrefillEndpoint

    def __init__(
        self,
        settings: Settings,
        caches: Caches,
        updates: Updates,
        transfer_changed: threading.Event,
        event: Callable[[], torch.cuda.Event | None],
        first_tokens: RunnerTokens,
    ) -> None:
        super().__init__(caches, updates, transfer_changed)
        self.endpoint = PrefillEndpoint(settings)
        self._first_tokens = first_tokens
        self.event = event
        self.step = EMPTY_STEP
        # All requests of a hook share one event, so that the endpoint polls only one.
        self._recorded: torch.cuda.Event | None = None
        self._window_blocks = b""
        self.tokens: dict[str, int] = {}
        self.first_weights: dict[str, Mark] = {}
        self.send_arguments: dict[str, tuple[torch.cuda.Event | None, Stamp]] = {}

    def start_step(self, step: StepMetadata) -> None:
        self.step = step
        self._recorded = None
        if step.window_blocks:
            self._window_blocks = step.window_blocks.encode()
        if step.token_plans:
            self._first_tokens.expect(step.token_plans)
        for rid, (room, tokens) in step.admit.items():
            self.tokens[rid] = tokens
            self.adapters[rid] = step.adapters.get(rid)
            if rid in self.live and self.live[rid].room != room:
                # ``Sends.finish`` has replaced the room, so the old transfer is of no use.
                self.send_arguments.pop(rid, None)
                self.unsubmitted.pop(rid, None)
                self.give_up(rid, 0, DECLINED)
            if rid not in self.live:
                self._open(rid, room)
        self.awaited |= step.send
        self.unchecked.update(step.send)
        for rid, blocks in step.send.items():
            self._computed(rid)
            if rid in self.live and rid not in self.send_arguments:
                self._queue_send(rid, blocks)
            elif self.caches.has_windows:
                self._submit_if_ready(rid)  # It may have waited for these blocks.
        for rid in step.may_stay_unasked & self.live.keys():
            self._limit_wait(rid)

    @contained()
    def _limit_wait(self, rid: str) -> None:
        self.endpoint.client.do_later(rust_frontend.UNASKED_S, self._decline_if_unasked, rid)

    @contained()
    def _decline_if_unasked(self, rid: str) -> None:
        """End a transfer that no decode has asked for. Runs in the endpoint's thread.

        A decode that asks later computes the prompt, under either failure policy.
        """
        transfer = self.live.get(rid)
        if transfer is None or transfer.poll() != KVPoll.Bootstrapping:
            return
        rank = self.endpoint.rank
        if not rank.decodes.have_found(rank.entries[transfer.pair].incarnation):
            transfer.abort(DECLINED)

    def _admit(self, rid: str, room: int, bootstrap: str) -> PrefillTransfer:
        transfer = self.endpoint.admit(room, rid=rid, on_poll=self._polled, computing=True)
        transfer._on_returned = self.notify
        return transfer

    def forward_enqueued(self) -> None:
        """Queue this step's early sends behind its kernels, which are all on the device by now."""
        step = self.step
        self.step = EMPTY_STEP
        self._recorded = None
        for rid in step.admit.keys() & self.live.keys():
            self._note_first_weights(rid)
        for rid in step.send_early.keys() & self.live.keys():
            self._queue_send(rid, step.send_early[rid])

    @contained(Worker._abort)
    def _note_first_weights(self, rid: str) -> None:
        self.first_weights[rid] = self.updates.mark(self.adapters.get(rid))

    @contained(lambda self, cause, rid, blocks: self._abort(cause, rid))
    def _queue_send(self, rid: str, blocks: tuple[Blocks, bytes]) -> None:
        if self._recorded is None:
            self._recorded = self.event()
        self.send_arguments[rid] = (
            self._recorded,
            self.updates.stamp(self.first_weights[rid], self.adapters.get(rid)),
        )
        if refusal := self.updates.weights.refusal():
            self._abort(refusal, rid)
            return
        self.unsubmitted[rid] = blocks
        self._submit_if_ready(rid)

    @contained(Worker._abort)
    def _computed(self, rid: str) -> None:
        if rid in self.live:
            self.live[rid].computed()

    def _is_ready(self, transfer: PrefillTransfer) -> bool:
        if not super()._is_ready(transfer):
            return False
        return transfer.rid in self.awaited or not self._needs_final_blocks(transfer)

    def _needs_final_blocks(self, transfer: PrefillTransfer) -> bool:
        """Return whether the blocks of ``send_early`` will not do for a transfer.

        They include those that leave a window, which vLLM frees when the request ends. A decode
        with equal blocks never asks for them, but a larger block can begin in one.
        """
        return self.caches.has_windows and bool(transfer.decode_block_pages)

    def _submit(self, transfer: PrefillTransfer, blocks: Blocks, digest: bytes) -> None:
        """Send the pages that decode lacks. An MLA rank of which it needs nothing sends none."""
        if self._needs_final_blocks(transfer):
            blocks, _ = self.awaited[transfer.rid]
        pages = self.caches.pages(
            blocks,
            wanted=transfer.wanted_by_group,
            decode_block_pages=transfer.decode_block_pages,
            tokens=self.tokens[transfer.rid],
        )
        event, stamp = self.send_arguments[transfer.rid]
        offer = self._first_tokens.offer(transfer.rid)
        transfer.send(
            pages,
            last=True,
            first_token=None if offer is None else offer.token,
            payload=digest,
            optional_payload=self._window_blocks if offer is None else offer.payload(),
            after=event or False,
            stamp=stamp,
        )

    def finished(self, ended: set[str]) -> set[str]:
        # No response has named their rooms, so nothing was sent.
        aborted = ended.difference(self.awaited)
        for rid in aborted & self.live.keys():
            self.give_up(rid, 0, "aborted")
        done = self._take_finished()
        for rid in aborted | done:
            self._first_tokens.forget(rid)
            for table in (
                self.unsubmitted,
                self.adapters,
                self.tokens,
                self.first_weights,
                self.send_arguments,
            ):
                table.pop(rid, None)
        return done

    def _finish(self, rid: str, transfer: PrefillTransfer | None) -> bool:
        """Release a transfer that has ended. vLLM may continue when its pages are free."""
        if transfer is not None:
            transfer.release()
        return transfer is None or bool(transfer.has_returned_pages)


class DecodeWorker(Worker[DecodeTransfer]):
    """Admits a request on arrival, and publishes its blocks once they exist and prefill is found.

    * event: as in ``PrefillWorker``.
    * takes_tokens: this server can continue behind prefill's first token.
    * publish_after: for each load, the event that its blocks wait for, or None.
    * failed_loads: the failed loads whose blocks are not free yet.
    * failed, invalid_blocks: the requests and the blocks of failed loads, for the next report.
    * discarding: see ``StepMetadata.discard``.
    * duplicates: loads that have failed with a cause that is exempt from the failure policy, as
      when another engine has their room, and whether the scheduler knows that yet.
    """

    endpoint: DecodeEndpoint

    def __init__(
        self,
        settings: Settings,
        caches: Caches,
        updates: Updates,
        transfer_changed: threading.Event,
        event: Callable[[], torch.cuda.Event | None],
        takes_tokens: bool,
    ) -> None:
        super().__init__(caches, updates, transfer_changed)
        self.endpoint = DecodeEndpoint(settings)
        self._takes_tokens = takes_tokens
        self.event = event
        self.publish_after: dict[str, torch.cuda.Event | None] = {}
        self.failed_loads: FailedLoads[DecodeTransfer, int] = FailedLoads()
        self.failed: set[str] = set()
        self.invalid_blocks: set[int] = set()
        self.discarding: set[str] = set()
        self.duplicates: dict[str, bool] = {}
        self._unsent_report: WorkerMetadata | None = None
        self._exempt_causes = {ROOM_IN_USE, DECLINED}
        if rust_frontend.is_in_use():
            # Without ``kv_digest``, a later prompt of a list can take the first one's room.
            self._exempt_causes.update(PROMPT_MISMATCHES)

    @property
    def is_waiting(self) -> bool:
        """Whether a transfer is open, or a block is pinned."""
        return bool(self.live or self.failed_loads.pinned)

    @contained()
    def _record_kernels(self, step: StepMetadata) -> None:
        """Record the event that a step's loads wait for.

        It follows the kernels of earlier steps, and this step's zeroing and copies.

        If this raises, the loads have no entry in ``publish_after``, and fail instead of starting
        too early.
        """
        event = self.event() if step.after_kernels else None
        for rid in step.receive:
            self.publish_after[rid] = event if rid in step.after_kernels else None

    def start_step(self, step: StepMetadata) -> None:
        if not step.is_paused:
            self.progressed()
        if not (step.expect or step.receive or step.discard or step.duplicates):
            return
        if step.receive:
            self._record_kernels(step)
        self.discarding |= step.discard
        self.duplicates |= dict.fromkeys(step.duplicates & self.duplicates.keys(), True)
        self.awaited |= step.receive
        self.unchecked.update(step.receive)
        self.unsubmitted |= {
            rid: load for rid, load in step.receive.items() if rid not in step.give_up
        }
        for rid, (room, bootstrap) in step.expect.items():
            self._open(rid, room, bootstrap)
        for rid in step.receive:
            self.adapters[rid] = step.adapters.get(rid)
            self._submit_if_ready(rid)

    def _admit(self, rid: str, room: int, bootstrap: str) -> DecodeTransfer:
        transfer = self.endpoint.admit(room, bootstrap, rid=rid, on_poll=self._polled)
        transfer._on_returned = self.notify
        return transfer

    def _submit(self, transfer: DecodeTransfer, blocks: Blocks, digest: bytes) -> None:
        after = self.publish_after[transfer.rid] or False
        transfer.publish(self.caches.pages(blocks), expect=digest, after=after)

    def finished(self, ended: set[str]) -> set[str]:
        for rid in ended & self.awaited.keys():
            self._abort(CLIENT_LEFT, rid)
        if self.failed_loads.pinned:
            self.failed_loads.unpin_free(lambda transfer: transfer.has_returned_pages)
        done = self._take_finished()
        for rid in done:
            self.publish_after.pop(rid, None)
        return done

    def report(self) -> WorkerMetadata | None:
        """Take the changes that the scheduler must know of, if there are any."""
        has_pins = self.failed_loads.pin or self.failed_loads.unpin
        if not (has_pins or self.duplicates or self._unsent_report):
            return None
        report = self._next_report()
        self._unsent_report = None
        report.pin, report.unpin = self.failed_loads.report()
        report.duplicates = set(self.duplicates)
        return report

    def _next_report(self) -> WorkerMetadata:
        if self._unsent_report is None:
            self._unsent_report = WorkerMetadata()
        return self._unsent_report

    def discarded(self) -> set[str]:
        """Take the requests of ``StepMetadata.discard`` whose load is over."""
        done = self.discarding.difference(self.awaited)
        self.discarding -= done
        return done

    def _finish(self, rid: str, transfer: DecodeTransfer | None) -> bool:
        """Commit a load that has succeeded, or report one that has failed."""
        if transfer is None:
            self.invalid_blocks.update(self._block_ids(rid))
            self.failed.add(rid)
            return True

        has_arrived = transfer.poll() == KVPoll.Success and transfer.given_up_as is None
        if has_arrived:
            stamp = transfer.stamp()
            mismatch = self.updates.problem(stamp, self.adapters.get(rid))
            if not mismatch:
                if self._takes_tokens:
                    self._report_offer(rid, transfer, stamp)
                self._commit(rid, transfer)
                return True
            transfer.abort(mismatch)

        is_duplicate = (transfer.failure or "").partition(":")[0] in self._exempt_causes
        if is_duplicate:
            # vLLM applies its failure policy before it passes a step's report on. So the scheduler
            # must know from an earlier step that this request is exempt from that policy.
            is_acknowledged = self.duplicates.pop(rid, False)
            if not is_acknowledged:
                self.duplicates[rid] = False
                return False
        self._report_failure(rid, transfer, is_duplicate)
        return True

    def _commit(self, rid: str, transfer: DecodeTransfer) -> None:
        """Accept a load without waiting for its pages to return, which would cost a step.

        No write is left by now, and the endpoint carries out this release before any later
        request's ``publish`` of the same blocks.
        """
        if transfer.absent_layers:
            blocks, _ = self.awaited[rid]
            self.caches.clear(blocks, transfer.absent_layers)
        if self.caches.has_windows:
            self._next_report().window_blocks[rid] = block_sizes.of_prefill(transfer)
        transfer.commit()
        transfer.release()

    def _report_offer(self, rid: str, transfer: DecodeTransfer, stamp: bytes | None) -> None:
        row = transfer.aux()
        offer = None if row is None else Offer.of_row(row)
        if offer is not None:
            # The token also depends on weights that the KV does not, such as the output head.
            is_compared = self.updates.weights.is_compared(stamp)
            self._next_report().offers[rid] = offer if is_compared else "weights"

    def _report_failure(self, rid: str, transfer: DecodeTransfer, is_duplicate: bool) -> None:
        """Release a failed load, and pin its blocks if prefill may still write them."""
        block_ids = self._block_ids(rid)
        transfer.release()
        self.failed_loads.add(transfer, block_ids, transfer.has_returned_pages)
        self.failed.add(rid)
        if transfer.given_up_as == CLIENT_LEFT:
            return
        if not is_duplicate:
            self.invalid_blocks.update(block_ids)
        cause = transfer.failure or transfer.given_up_as or ""
        if transfer.poll() == KVPoll.Success:  # The endpoint has seen no failure to count.
            self.endpoint.note_failure(cause, transfer.pair, rid)
            self.has_given_up = True
        logger.warning("%s, room %d: its KV did not arrive: %s", rid, transfer.pair[0], cause)

    def _block_ids(self, rid: str) -> list[int]:
        blocks, _ = self.awaited[rid]
        return [block_id for group in blocks for block_id in group]
