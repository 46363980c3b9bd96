"""Decode's scheduler side of the first token: emits it after the load (see ``token_rules``)."""

from __future__ import annotations

import copy
from collections import Counter
from importlib import import_module
from typing import TYPE_CHECKING, Final

from vllm.v1 import engine

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import dynamo, releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.vllm.scheduler import Outputs, Scheduler, add_output
from kvpoll.engines.vllm.token_rules import Offer, TokenRules
from kvpoll.engines.vllm.token_runner import EMITTED_TOKEN
from kvpoll.spec.bounded import put_newest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vllm.config import VllmConfig
    from vllm.v1.request import Request

    from kvpoll.runtime.operations.metrics_export import Snapshot

METRIC: Final = "kvpoll_first_tokens"
METRIC_HELP: Final = "First tokens of decode's requests, by the server that sampled them, and why."

HANDED_OVER: Final = "ok"

SEEDS_MAX: Final = 4096
"""How many of prefill's latest seeds decode remembers."""


class DecodeTokens:
    """Chooses who samples the first token of each of decode's requests.

    * counts: the requests since the last snapshot, by their obstacle or ``HANDED_OVER``.
    """

    def __init__(
        self,
        rules: TokenRules,
        scheduler: Scheduler,
        config: VllmConfig,
        groups: Sequence[releases.Group],
    ) -> None:
        self.counts: Counter[str] = Counter()
        # Dynamo serves an engine's metrics only if they have a prefix that it knows.
        self._metric = f"vllm:{METRIC}" if dynamo.is_worker() else METRIC
        self._rules = rules
        self._scheduler = scheduler
        self._has_v1_runner = releases.has_v1_runner(config)
        self._block_sizes = {group.block_size for group in groups}
        self._offers: dict[str, Offer] = {}
        self._used_seeds: dict[int, None] = {}

    def loaded(self, rid: str, offer: Offer | str) -> None:
        """Note a load that has succeeded on all ranks, with its offer or the workers' obstacle."""
        obstacle = self._rules.obstacle(self._scheduler.request(rid))
        if obstacle:
            self.counts[obstacle] += 1
        elif isinstance(offer, str):
            self.counts[offer] += 1
        else:
            # vLLM has yet to mark the load as finished.
            self._offers[rid] = offer
            self._scheduler.after_output = self._hand_over_all

    def take_samples(self) -> Snapshot:
        """Return the metric's increments since the last call."""
        samples: Snapshot = []
        for reason, count in self.counts.items():
            labels = {"source": "prefill" if reason == HANDED_OVER else "decode", "reason": reason}
            samples.append(("counter", self._metric, METRIC_HELP, labels, count))
        self.counts.clear()
        return samples

    def _hand_over_all(self, outputs: Outputs) -> None:
        self._scheduler.after_output = None
        while self._offers:
            rid, offer = self._offers.popitem()
            self._hand_over(rid, offer, outputs)

    # The request may have a token that its client has not got, so it cannot continue.
    @contained(lambda self, cause, rid, *rest: self._scheduler.refuse(rid, cause))
    def _hand_over(self, rid: str, offer: Offer, outputs: Outputs) -> None:
        request = self._scheduler.request(rid)
        token = offer.masked_token if request.sampling_params.min_tokens else offer.token
        if token is None:
            self.counts["min_tokens"] += 1
            return
        obstacle = self._prepare(request, offer)
        self.counts[obstacle or HANDED_OVER] += 1
        if not obstacle:
            self._emit(request, token, outputs)

    @contained(lambda *given: "internal_error")
    def _prepare(self, request: Request, offer: Offer) -> str:
        """Make a request ready to continue behind prefill's token, or return its obstacle."""
        if request.request_id in self._scheduler.wrapped.failed_recving_kv_req_ids:
            return "not_loaded"
        if request.num_computed_tokens != request.num_tokens:
            return "longer_prompt"
        if self._rules.digest(request.sampling_params) != offer.digest:
            return "parameters"
        if self._scheduler.is_paused:
            return "paused"
        # Two prefills with equal flags draw alike, as long as both have had the same prompts.
        if offer.seed in self._used_seeds:
            return "repeated_noise"
        if offer.seed is not None:
            put_newest(self._used_seeds, offer.seed, None, SEEDS_MAX)
        return "" if self._allocate_next_slot(request) else "block_boundary"

    def _allocate_next_slot(self, request: Request) -> bool:
        """Get a block for the token's KV, if the prompt fills its last one. Returns success.

        vLLM cannot preempt a request that has not run. If such requests held all blocks and each
        needed one more, they would wait forever.
        """
        if all(request.num_tokens % size for size in self._block_sizes):
            return True
        scheduler = self._scheduler.wrapped
        if scheduler.needs_kv_cache_zeroing:
            # Another connector may still be saving the block, and learn too late of its reuse.
            return False
        blocks = scheduler.kv_cache_manager.allocate_slots(
            request,
            num_new_tokens=1,
            delay_cache_blocks=True,
            reserved_blocks=scheduler._inflight_prefill_reserved_blocks(),
        )
        return blocks is not None

    def _emit(self, request: Request, token: int, outputs: Outputs) -> None:
        """Do what vLLM's ``update_from_output`` does with a first token."""
        cache = self._scheduler.wrapped.kv_cache_manager
        request.append_output_token_ids(token)
        if self._has_v1_runner:
            sampling = copy.copy(request.sampling_params)
            sampling.extra_args = sampling.extra_args | {EMITTED_TOKEN: token}
            PATCHES.replace(request, "Request.sampling_params", sampling)
        # vLLM caches a load when its request is scheduled, and this one may end before that.
        cache.cache_blocks(request, request.num_computed_tokens)

        prefill_stats = request.take_prefill_stats()
        prefill_stats.finalize(cache.estimate_cached_tokens(request))
        if request.events:
            # vLLM's metrics count from this event to the time of the outputs, so it is no later.
            of_client = outputs.setdefault(request.client_index, engine.EngineCoreOutputs())
            request.record_event(engine.EngineCoreEventType.SCHEDULED, of_client.timestamp)
        output = engine.EngineCoreOutput(
            request.request_id,
            [token],
            events=request.take_events(),
            prefill_stats=prefill_stats,
            trace_headers=request.trace_headers,
        )
        self._finish_if_stopped(request, output)
        add_output(outputs, request, output)

    def _finish_if_stopped(self, request: Request, output: engine.EngineCoreOutput) -> None:
        scheduler = self._scheduler.wrapped
        waiting_status = request.status
        check_stop = import_module("vllm.v1.core.sched.utils").check_stop
        if not check_stop(request, scheduler.max_model_len):
            return
        output.finish_reason = request.get_finished_reason()
        output.stop_reason = request.stop_reason
        output.spec_decode_metrics = request.spec_decode_metrics
        # ``check_stop`` has set the status, and ``finish_requests`` skips a finished request.
        final_status = request.status
        request.status = waiting_status
        scheduler.finish_requests(request.request_id, final_status)
