"""Ends a request that SGLang has accepted but will never give pages to.

SGLang checks a prompt against the size of its pools, and admits it against a smaller budget. One
that lies between the two stays at the head of the queue and blocks all others. Keep-alives would
renew it until ``request_timeout_s``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import releases
from kvpoll.engines.sglang.transfers import Receiver, Sender
from kvpoll.runtime import KVPoll
from kvpoll.spec.vocabulary import BAD_REQUEST

if TYPE_CHECKING:
    from sglang.srt.disaggregation.prefill import PrefillBootstrapQueue
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.schedule_policy import PrefillAdder
    from sglang.srt.managers.scheduler import Scheduler

    from kvpoll.engines.sglang.quarantine import Quarantine


CHECK_INTERVAL_S: Final = 1.0

PREFILL_GRACE_S: Final = 3.0
"""How long an idle prefill may refuse a request if it has HiCache, or some pages are locked."""


def length_problem(req: Req, queue: PrefillBootstrapQueue) -> str | None:
    """Return a cause of failure if a prompt exceeds the budget of prefill's empty pool.

    SGLang checks this itself from 1.0 on. The bounds are those of ``PrefillAdder`` in 0.5.
    """
    scheduler = queue.scheduler
    allocator = scheduler.token_to_kv_pool_allocator
    page_tokens = allocator.page_size
    # Each request reserves one further page.
    budget = max(queue.max_total_num_tokens, allocator.size_full) - page_tokens
    if req.sampling_params.ignore_eos and scheduler.tree_cache.disable:
        spare_tokens = 0 if scheduler.is_hybrid_swa else 3
        longest = (budget - spare_tokens) // page_tokens * page_tokens
    else:
        longest = budget - 2  # With its new token, it must stay below the budget.
    if len(req.origin_input_ids) <= longest:
        return None
    return (
        f"{BAD_REQUEST}: the prompt has {len(req.origin_input_ids)} tokens, and prefill can admit "
        f"only {longest}; shorten it, or enlarge prefill's KV pool"
    )


def drop_failed(scheduler: Scheduler) -> None:
    """Take failed requests out of a prefill pipeline's waiting queue, which SGLang never polls.

    All ranks get a verdict in the same step, so they all join the collective of the poll.
    """
    for req in scheduler.waiting_queue:
        sender = req.disagg_kv_sender
        if isinstance(sender, Sender) and sender.verdict and sender.verdict.poll == KVPoll.Failed:
            scheduler.resolve_waiting_queue_bootstrap()
            return


def _is_refusal_final(adder: PrefillAdder) -> bool:
    """Return whether no wait can help, because every page is free or evictable already."""
    budget = adder.memory_budget
    if getattr(budget.tree_cache, "cache_controller", None) is not None:
        return False  # After some refusals, HiCache drops a request's host hit and tries again.
    window_tokens = releases.remaining_window_tokens(budget)
    if window_tokens is not None and window_tokens < budget.allocator.size_swa:
        return False
    return bool(budget.remaining_total >= budget.allocator.size_full)


class Admission:
    """Times the oldest request that waits for pages while no other request holds any.

    On prefill, this covers the budgets that depend on the prefix cache, such as a window pool's.
    A request that is refused with all memory free has nothing to wait for, and fails at once.

    quarantine: knows SGLang's requests in their order of arrival, each with its transfer.
    timeout_s: for decode, which does not show why a request waits.
    """

    def __init__(self, quarantine: Quarantine, side: str, timeout_s: float) -> None:
        self._quarantine = quarantine
        self._side = side
        self._timeout_s = PREFILL_GRACE_S if side == "prefill" else timeout_s
        self._refused_rid: str | None = None
        self._stuck: Sender | Receiver | None = None
        self._stuck_since_t = 0.0
        self._next_check_t = 0.0

    def note_refusal(
        self,
        add: Callable[..., object],
        adder: PrefillAdder,
        req: Req,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Wrap ``add_one_req``, to learn that prefill lacks the memory for a batch of one."""
        result = add(adder, req, *args, **kwargs)
        with logged("watching prefill's admission"):
            is_refused = releases.admission_verdict(result) == "NO_TOKEN" and not adder.can_run_list
            self._refused_rid = req.rid if is_refused else None
            if is_refused and _is_refusal_final(adder):
                _give_up(self._oldest_stuck(), "prefill's empty pools")
        return result

    def step(self, is_paused: bool) -> None:
        """Fail the request that has been stuck for the whole timeout. A pause restarts the time."""
        now = time.monotonic()
        if now < self._next_check_t:
            return
        stuck = None if is_paused else self._oldest_stuck()
        self._refused_rid = None
        self._next_check_t = now + CHECK_INTERVAL_S
        if stuck is not self._stuck:
            self._stuck = stuck
            self._stuck_since_t = now
        elif now > self._stuck_since_t + self._timeout_s:
            _give_up(stuck, f"an idle {self._side}")

    def _oldest_stuck(self) -> Sender | Receiver | None:
        # Prefill's quarantine ends with its writes. Decode's may last for good without a fence.
        if self._side == "prefill" and self._quarantine.holds_pages:
            return None
        watched = self._quarantine.watched()
        # A request that holds pages will return them, which may make room.
        if any(req.kv.holds_kv for req, _ in watched):
            return None
        for req, transfer in watched:
            if isinstance(transfer, Sender) and req.rid == self._refused_rid and not transfer.cause:
                return transfer
            if not isinstance(transfer, Receiver) or transfer.was_given_pages or transfer.cause:
                continue
            if transfer.admitted.poll() == KVPoll.WaitingForInput:
                return transfer
        return None


def _give_up(stuck: Sender | Receiver | None, place: str) -> None:
    if stuck is not None:
        stuck.give_up(
            f"admission_timeout: it does not fit into {place}; shorten it, or enlarge the KV pools"
        )
