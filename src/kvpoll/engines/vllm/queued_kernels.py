"""Decides which loads must wait for the kernels that vLLM has queued on the GPU.

A transfer follows no CUDA stream. vLLM frees a block when it has the output of the last forward
pass that used it, but that output does not wait for every kernel. One that runs later would
overwrite the KV that has arrived for the block's next request. According to the source of vLLM
0.31 to 0.36, these can:

* Before 0.36, a drafter with a cache, and the copy of a recurrent state after drafts are accepted.
  Both are queued behind the output, so every load waits.
* Before 0.36, a forward pass in flight, if vLLM does not defer the freeing of its blocks. It does
  not under a MultiConnector whose own role is ``kv_producer``. Every load waits.
* ReplaySSM without speculation, which stores states behind the output from 0.34 on. Every load
  waits.
* The zeroing of new blocks in a step without a pass, and the copies for a partial hit in the prefix
  cache. A load waits if it gets such a block before a later pass has ended.

Offloading needs no wait. vLLM keeps the blocks of such a load until its connector reports the end,
also after an abort, and the worker completes a store before it starts a load into the same blocks.

All these kernels run on the model's stream, so one event covers them. The worker records it before
the forward pass of the step that starts the load, and prefill gets the blocks when it has passed.
With asynchronous scheduling that can take a whole step, so a load that no kernel can reach does not
wait. None of this has run on a GPU.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import kinds, releases

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput

    from kvpoll.engines.vllm.scheduler import Scheduler

METHODS_WITHOUT_KV: Final = ("ngram", "ngram_gpu", "suffix", "medusa", "mlp_speculator")
"""The methods of speculation whose drafter writes no cache. A method that is not known here is
assumed to write one.
"""


class QueuedKernels:
    """Follows the steps of one scheduler, to know which blocks a queued kernel may still access."""

    def __init__(
        self, config: VllmConfig, groups: Sequence[releases.Group], scheduler: Scheduler
    ) -> None:
        self._config = config
        self._groups = groups
        self._scheduler = scheduler
        self._planned_passes = 0
        # The blocks that vLLM zeroes or copies, by the number of the next pass. Its output proves
        # that they are done.
        self._prepared_before: dict[int, set[int]] = {}

    # If vLLM has changed so that this raises, every load waits.
    @contained(lambda self, cause, step, loads: set(loads))
    def plan_step(
        self, step: SchedulerOutput, loads: Mapping[str, tuple[kinds.Blocks, bytes]]
    ) -> set[str]:
        """Note the kernels of a step, and return the ids of its new loads that must wait.

        Call it for every step.
        """
        if self._may_write_any_freed_block:
            return set(loads)
        if self._prepared_before:
            self._forget_finished_passes()
        if step.new_block_ids_to_zero or step.kv_cache_block_copies:
            self._note_prepared_blocks(step)
        if step.total_num_scheduled_tokens:
            self._planned_passes += 1
        if not self._prepared_before:
            return set()
        return {rid for rid, (blocks, _) in loads.items() if self._is_any_being_prepared(blocks)}

    @cached_property
    def _may_write_any_freed_block(self) -> bool:
        """Whether a request's kernels can outlast its blocks.

        The scheduler is complete only after the connector.
        """
        has_overlapping_steps = self._config.max_concurrent_batches > 1
        if has_overlapping_steps and not self._scheduler.defers_freeing:
            return True

        has_recurrent_state = any(map(kinds.is_recurrent, self._groups))
        speculation = self._config.speculative_config
        if speculation is None:
            # ReplaySSM stores states after the output, and vLLM has a wait of its own only with a
            # drafter.
            return has_recurrent_state and bool(self._config.cache_config.use_replayssm)
        if releases.output_waits_for_drafter():
            return False
        # With any method, a recurrent state is copied once it is known how many drafts were
        # accepted.
        return has_recurrent_state or speculation.method not in METHODS_WITHOUT_KV

    def _forget_finished_passes(self) -> None:
        # vLLM plans a step only while it has room for one more in flight.
        passes_in_flight_max = self._config.max_concurrent_batches - 1
        last_finished = self._planned_passes - passes_in_flight_max
        self._prepared_before = {
            number: blocks
            for number, blocks in self._prepared_before.items()
            if number > last_finished
        }

    def _note_prepared_blocks(self, step: SchedulerOutput) -> None:
        prepared = self._prepared_before.setdefault(self._planned_passes + 1, set())
        prepared.update(step.new_block_ids_to_zero or ())
        for copy in step.kv_cache_block_copies or ():
            # A load into the source would give another request's KV to the owner of the copy.
            prepared.update((copy.src_block_id, copy.dst_block_id))

    def _is_any_being_prepared(self, blocks: kinds.Blocks) -> bool:
        return any(
            not prepared.isdisjoint(group)
            for prepared in self._prepared_before.values()
            for group in blocks
        )
