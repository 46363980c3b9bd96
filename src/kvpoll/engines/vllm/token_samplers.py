"""Patches the sampler of prefill's model runner, for the tokens that it hands over.

* Such a token gets its noise from ``Plan.seed``. The server's own generators are never reseeded,
  so the order of vLLM's startup does not matter, and other requests keep their noise.
* For a plan with ``draws_twice``, the sampler first runs on a copy of the logits, without the mask
  of ``min_tokens``. That token is only for decode. Prefill's response comes from vLLM's own run.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.vllm.token_rules import SEED_ARGUMENT, SEED_BITS, Plan

if TYPE_CHECKING:
    from vllm import SamplingParams
    from vllm.v1.outputs import SamplerOutput
    from vllm.v1.sample.metadata import SamplingMetadata
    from vllm.v1.worker.gpu.sample.sampler import Sampler
    from vllm.v1.worker.gpu_model_runner import GPUModelRunner


class UnmaskedDraws(NamedTuple):
    """Holds the tokens that a step has drawn without ``min_tokens``.

    * rows: the index into ``tokens`` of each request that needs one.
    * tokens: valid once the step's output is ready, whose copy to the host is queued later.
    """

    rows: dict[str, int]
    tokens: torch.Tensor


class PatchedSampler:
    """Has what is common to both model runners.

    * plans: the live table of the requests that hand their token over.
    * unmasked: the result of the latest extra run.
    """

    def __init__(self, plans: Mapping[str, Plan]) -> None:
        self.plans = plans
        self.unmasked: UnmaskedDraws | None = None

    def _rows_to_draw_twice(self, rids: list[str]) -> dict[str, int]:
        return {
            rid: row
            for row, rid in enumerate(rids)
            if rid in self.plans and self.plans[rid].draws_twice
        }

    def _keep(self, rows: dict[str, int], tokens: torch.Tensor) -> None:
        self.unmasked = UnmaskedDraws(rows, tokens.to("cpu", non_blocking=True, copy=True))


class V2Sampler(PatchedSampler):
    """Patches the V2 runner, whose noise depends only on a request's seed and position."""

    def __init__(self, plans: Mapping[str, Plan], sampler: Sampler) -> None:
        super().__init__(plans)
        self._sampler = sampler
        PATCHES.around(sampler.sampling_states, "SamplingStates.add_request", _add_with_seed)
        PATCHES.around(sampler, "Sampler.sample", self._sample)

    def _sample(self, sample: Callable[..., Any], *args: Any, **kwargs: Any) -> object:
        if self.plans:
            self._draw_unmasked(sample, *args, **kwargs)
        return sample(*args, **kwargs)

    @contained()
    def _draw_unmasked(
        self, sample: Callable[..., Any], logits: torch.Tensor, *args: Any, **kwargs: Any
    ) -> None:
        slots = inspect.signature(sample).bind(logits, *args, **kwargs).arguments["idx_mapping_np"]
        rid_by_slot = self._sampler.req_states.index_to_req_id
        # The slots of a dummy batch have no requests.
        rows = self._rows_to_draw_twice([rid_by_slot.get(slot, "") for slot in slots])
        if not rows or len(slots) != len(logits):
            return
        processors = self._sampler.logits_processors
        [min_lens] = [each.min_lens for each in processors if hasattr(each, "min_lens")]
        original = min_lens.gpu
        min_lens.gpu = torch.zeros_like(original)
        try:
            tokens, _ = sample(logits.clone(), *args, **kwargs)
        finally:
            min_lens.gpu = original
        self._keep(rows, tokens)


def _add_with_seed(add: Callable[..., bool], req_idx: int, sampling_params: SamplingParams) -> bool:
    # This call takes a seed from NumPy, so later requests get the same ones as without kvpoll.
    needs_processing = add(req_idx, sampling_params)
    seed = (sampling_params.extra_args or {}).get(SEED_ARGUMENT)
    # A client can send any extra argument, and an exception here would end the engine.
    if isinstance(seed, int) and seed.bit_length() <= SEED_BITS:
        seeded = copy.copy(sampling_params)
        seeded.seed = seed
        add(req_idx, seeded)
    return needs_processing


class V1Sampler(PatchedSampler):
    """Patches the V1 runner, which takes a generator for each row.

    The request itself must not get the seed: after each chunk of a prompt, V1 rewinds the request's
    generator, which raises on a CPU.
    """

    def __init__(self, plans: Mapping[str, Plan], runner: GPUModelRunner) -> None:
        super().__init__(plans)
        self._runner = runner
        PATCHES.around(runner.sampler, "Sampler.forward", self._sample)

    def _sample(
        self,
        sample: Callable[..., SamplerOutput],
        logits: torch.Tensor,
        sampling_metadata: SamplingMetadata,
        **kwargs: object,
    ) -> SamplerOutput:
        # A dummy batch need not have the rows of the real one.
        if self.plans and len(logits) == len(self._runner.input_batch.req_ids):
            self._draw_unmasked(sample, logits, sampling_metadata)
            generators = sampling_metadata.generators | self._generators(logits.device)
            sampling_metadata = dataclasses.replace(sampling_metadata, generators=generators)
        return sample(logits, sampling_metadata, **kwargs)

    def _generators(self, device: torch.device) -> dict[int, torch.Generator]:
        generators = {}
        for row, rid in enumerate(self._runner.input_batch.req_ids):
            plan = self.plans.get(rid)
            if plan is not None and plan.seed is not None:
                generators[row] = torch.Generator(device).manual_seed(plan.seed)
        return generators

    @contained()
    def _draw_unmasked(
        self, sample: Callable[..., SamplerOutput], logits: torch.Tensor, masked: SamplingMetadata
    ) -> None:
        rows = self._rows_to_draw_twice(self._runner.input_batch.req_ids)
        if not rows:
            return
        processors = import_module("vllm.v1.sample.logits_processor")
        mask = processors.MinTokensLogitsProcessor
        others = [each for each in masked.logitsprocs.all if not isinstance(each, mask)]
        # The other rows must advance neither their own generators and budgets, nor the server's.
        spare = dict.fromkeys(range(len(logits)), torch.Generator(logits.device))
        unmasked = dataclasses.replace(
            masked,
            logitsprocs=processors.LogitsProcessors(others),
            generators=spare | self._generators(logits.device),
            thinking_budget_state_holder=None,
        )
        with torch.random.fork_rng(devices=[]):  # On a CPU, vLLM uses the server's in any case.
            output = sample(logits.clone(), unmasked)
        self._keep(rows, output.sampled_token_ids)
