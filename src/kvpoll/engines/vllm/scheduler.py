"""Reaches into vLLM's scheduler for what the connector needs, and no hook provides."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Final

from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason
from vllm.v1.request import RequestStatus

from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import params, releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.vllm.workers import logger

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.core.sched.scheduler import Scheduler as VllmScheduler
    from vllm.v1.outputs import ModelRunnerOutput
    from vllm.v1.request import Request

Outputs = dict[int, EngineCoreOutputs]
"""The outputs of a step, by client."""

READS_EXTERNAL_KV: Final = {
    "skip_reading_prefix_cache": False,
    "prefix_cache_hit_limit": None,
    "has_failed_kv_load": False,
}
"""The attributes by which some release ignores a connector's answer for a request, and values with
which none does.
"""


class Scheduler:
    """Wraps the scheduler that is creating the connector.

    * wrapped: vLLM's scheduler, or None in a worker.
    * refused: the requests to end with an error in the next step, with their causes.
    * amendments: by request id, what ``amend_response`` was given.
    * changed: the attributes that ``defer`` has changed, with their original values.
    * just_preempted: the requests that ``discard_output`` has preempted since the last step.
    * duplicates: requests whose load will fail although nothing is broken, as when another DP rank
      or server has their room.
    * before_output: if set, gets the model's output of each step before vLLM does.
    * after_output: if set, may add to what vLLM has made of that.
    """

    def __init__(self, wrapped: VllmScheduler) -> None:
        self.wrapped = wrapped
        self._has_pauses = wrapped is not None and releases.has(releases.PAUSES)
        self.refused: dict[str, str] = {}
        self.amendments: dict[str, Callable[[params.Json], None]] = {}
        self.changed: list[tuple[Request, str, object]] = []
        self.just_preempted: set[str] = set()
        self.before_output: Callable[[ModelRunnerOutput], None] | None = None
        self.after_output: Callable[[Outputs], None] | None = None
        if self.wrapped is not None:
            PATCHES.around(wrapped, "Scheduler.update_from_output", self._update_and_refuse)
        self.duplicates: set[str] = set()
        if self.wrapped is not None and releases.has(releases.DUPLICATES):
            PATCHES.around(wrapped, "Scheduler._handle_failed_recving", self._fail_or_compute)

    @property
    def is_paused(self) -> bool:
        """Whether generation is paused, as for an update of the weights."""
        return self._has_pauses and releases.is_paused(self.wrapped)

    @property
    def defers_freeing(self) -> bool:
        """Whether vLLM keeps an ended request's blocks until its passes in flight have given
        their output.
        """
        return bool(getattr(self.wrapped, "defer_block_free", False))

    def refuse(self, rid: str, cause: str) -> None:
        """End a request with an error, whatever the failure policy.

        What it generates from now on is dropped.
        """
        if rid not in self.refused:
            logger.error("%s has failed: %s", rid, cause)
            self.refused[rid] = cause

    def amend_response(self, rid: str, amend: Callable[[params.Json], None]) -> None:
        """Change an ending request's ``kv_transfer_params`` after vLLM has added checksums."""
        if getattr(self.wrapped, "kv_checksum", None) is not None:
            self.amendments[rid] = amend

    def _amend_responses(self, outputs: Outputs) -> None:
        amendments = self.amendments
        self.amendments = {}
        for of_client in outputs.values():
            for output in of_client.outputs:
                if output.request_id in amendments and output.kv_transfer_params:
                    amendments[output.request_id](output.kv_transfer_params)

    def _update_and_refuse(
        self,
        update: Callable[..., Outputs],
        scheduler_output: SchedulerOutput,
        model_runner_output: ModelRunnerOutput,
        *args: object,
        **kwargs: object,
    ) -> Outputs:
        """Wrap ``update_from_output``, to end the refused requests and tell their clients.

        vLLM itself fails a request for a connector only after a load, under the policy "fail".
        """
        if self.before_output is not None:
            with logged("reading a step's tokens"):
                self.before_output(model_runner_output)
        causes = self.refused
        self.refused = {}
        ended = []
        if causes:
            ended = self.wrapped.finish_requests(causes, RequestStatus.FINISHED_ERROR)
        outputs = update(scheduler_output, model_runner_output, *args, **kwargs)
        if self.after_output is not None:
            self.after_output(outputs)
        if self.amendments:
            with logged("passing on KV checksums"):
                self._amend_responses(outputs)
        for request in ended:
            output = EngineCoreOutput(request.request_id, [], finish_reason=FinishReason.ERROR)
            add_output(outputs, request, output)
            if hasattr(output, "error"):  # From 0.33 on, the client gets the cause.
                with logged("describing an error"):
                    output.error = import_module("vllm.outputs").RequestError(
                        "kvpoll", causes[request.request_id]
                    )
        return outputs

    def _fail_or_compute(self, fail: Callable[[set[str]], object], failed: set[str]) -> object:
        """Recompute the failed loads of ``duplicates``. Others get the server's own policy."""
        policy = self.wrapped.recompute_kv_load_failures
        self.wrapped.recompute_kv_load_failures = True
        try:
            fail(failed & self.duplicates)
        finally:
            self.wrapped.recompute_kv_load_failures = policy
        return fail(failed - self.duplicates)

    def defer(self, request: Request) -> None:
        """Have vLLM heed the answer None for a request, until ``end_step``.

        It would take it for 0 if the request has ``prompt_logprobs``, and from 0.36 on after a
        failed load.
        """
        for name in READS_EXTERNAL_KV.keys() & vars(request).keys():
            self.changed.append((request, name, getattr(request, name)))
            PATCHES.replace(request, f"Request.{name}", READS_EXTERNAL_KV[name])

    def end_step(self) -> None:
        """Undo ``defer``, once vLLM has planned the step."""
        self.just_preempted.clear()
        while self.changed:
            request, name, original = self.changed.pop()
            setattr(request, name, original)

    def discard_output(self, request: Request) -> None:
        """Preempt a request and drop its tokens in flight, as vLLM's reset of the cache does.

        The request must sit out the next step, which reports the preemption, as after any that
        vLLM's scheduler makes. A cache connector would otherwise apply that report to the load
        that it has just planned: OffloadingConnector then crashes, and MooncakeStoreConnector
        drops the load.
        """
        if request.status != RequestStatus.RUNNING:  # A later step has preempted it already.
            request.drop_stale_output = True
            return
        self.wrapped.running.remove(request)
        self.wrapped._preempt_request(request, time.monotonic(), drop_stale_output=True)
        self.just_preempted.add(request.request_id)

    def request(self, rid: str) -> Request:
        """Return a request that vLLM has not freed."""
        return self.wrapped.requests[rid]

    def blocks(self, rid: str) -> Sequence[list[int]]:
        """Return a request's block ids, by group."""
        block_ids: Sequence[list[int]] = self.wrapped.kv_cache_manager.get_block_ids(rid)
        return block_ids

    def uncache(self, rid: str) -> None:
        """Take a request's blocks out of the prefix cache."""
        self.wrapped.kv_cache_manager.evict_blocks(
            {number for group in self.blocks(rid) for number in group}
        )

    def tokens_before_window(self, group: int, tokens: int) -> int:
        """Return how many of a prompt's ``tokens`` a group no longer attends to."""
        manager = self.wrapped.kv_cache_manager.coordinator.single_type_managers[group]
        return int(manager.get_num_skipped_tokens(tokens))

    def cached_blocks(self, rid: str, group: int) -> int:
        """Return how many of a request's first blocks of one group vLLM counts as cached."""
        manager = self.wrapped.kv_cache_manager.coordinator.single_type_managers[group]
        return int(manager.num_cached_block.get(rid, 0))

    def cache_from(self, rid: str, group: int, position: int) -> None:
        """Have vLLM add a request's blocks of one group to the prefix cache from this one on."""
        manager = self.wrapped.kv_cache_manager.coordinator.single_type_managers[group]
        # vLLM caches only the blocks behind those that it counts as cached already.
        manager.num_cached_block[rid] = position

    def unreserve(self, request: Request) -> None:
        """Drop the reservation of a request whose load has failed.

        vLLM frees the request's blocks, but would start no other load that needs them.
        """
        getattr(self.wrapped, "_inflight_prefills", set()).discard(request)
        getattr(self.wrapped, "_unreserve_parked", lambda request: None)(request)  # New in 0.34.

    def forget_loads(self, rids: set[str]) -> None:
        """Drop aborted loads that are reported as sent.

        From 0.34 on, vLLM counts aborted loads towards its limit until they are reported as
        received.
        """
        getattr(self.wrapped, "_aborted_kv_loads", set()).difference_update(rids)


def add_output(outputs: Outputs, request: Request, output: EngineCoreOutput) -> None:
    """Add an output without logprobs to those that vLLM has made for a step."""
    of_client = outputs.setdefault(request.client_index, EngineCoreOutputs())
    of_client.outputs.append(output)
    packed = getattr(of_client, "packed_logprobs", None)  # New in 0.36.
    if packed is not None:
        # Each output has the index of its first row there, even if it has no rows.
        packed.cu_num_generated_tokens.append(len(packed.logprobs))
