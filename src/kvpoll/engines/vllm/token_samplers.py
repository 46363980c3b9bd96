"""Patches the sampler of prefill's model runner, for the tokens that it hands over.

* Such a token gets its noise from ``Plan.seed``. The server's own generators are never reseeded,
  so the order of vLLM's startup does not matter.
* vLLM's own run must not see that seed. One seeded row makes the whole batch bypass a fused
  sampler, such as FlashInfer's, which changes the noise of this step's and all later requests. So a
  seeded run on a copy of the logits replaces only the tokens that are handed over.
* For a plan with ``draws_twice``, the sampler first runs on a copy of the logits, without the mask
  of ``min_tokens``. That token is only for decode, and never in prefill's response.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, NamedTuple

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

Sampled = tuple[torch.Tensor, torch.Tensor]
"""The result of V2's sampler: the tokens, and the processed logits."""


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

    def _seeds_by_row(self, rids: list[str]) -> dict[int, int]:
        seeds = {}
        for row, rid in enumerate(rids):
            plan = self.plans.get(rid)
            if plan is not None and plan.seed is not None:
                seeds[row] = plan.seed
        return seeds

    def _keep(self, rows: dict[str, int], tokens: torch.Tensor) -> None:
        self.unmasked = UnmaskedDraws(rows, tokens.to("cpu", non_blocking=True, copy=True))


class V2Sampler(PatchedSampler):
    """Patches the V2 runner, which keeps a seed for each request.

    Only FlashInfer's sampler ignores those seeds, so no other needs the seeded run.
    """

    def __init__(self, plans: Mapping[str, Plan], sampler: Sampler) -> None:
        super().__init__(plans)
        self._sampler = sampler
        self._states = sampler.sampling_states
        self._is_fused = sampler.use_flashinfer
        PATCHES.around(self._states, "SamplingStates.add_request", self._add_with_seed)
        PATCHES.around(sampler, "Sampler.sample", self._sample)

    def _add_with_seed(
        self, add: Callable[..., bool], req_idx: int, sampling_params: SamplingParams
    ) -> bool:
        # This call takes a seed from NumPy, so later requests get the same ones as without kvpoll.
        needs_processing = add(req_idx, sampling_params)
        seed = (sampling_params.extra_args or {}).get(SEED_ARGUMENT)
        # A client can send any extra argument, and an exception here would end the engine.
        if isinstance(seed, int) and seed.bit_length() <= SEED_BITS:
            seeded = copy.copy(sampling_params)
            seeded.seed = seed
            add(req_idx, seeded)
            self._states.seeds_set[req_idx] = sampling_params.seed is not None
        return needs_processing

    def _sample(
        self, sample: Callable[..., Sampled], logits: torch.Tensor, *args: object, **kwargs: object
    ) -> Sampled:
        if not self.plans:
            return sample(logits, *args, **kwargs)
        slots = inspect.signature(sample).bind(logits, *args, **kwargs).arguments["idx_mapping_np"]
        rid_by_slot = self._sampler.req_states.index_to_req_id
        # The slots of a dummy batch have no requests.
        rids = [rid_by_slot.get(slot, "") for slot in slots]
        if len(rids) != len(logits):
            return sample(logits, *args, **kwargs)

        def draw_seeded() -> torch.Tensor:
            with _replaced(self._sampler, "use_flashinfer", False):
                tokens, _ = sample(logits.clone(), *args, **kwargs)
            return tokens

        self._draw_unmasked(rids, draw_seeded)
        seeds = self._seeds_by_row(rids)
        if not seeds or not self._is_fused:
            return sample(logits, *args, **kwargs)
        seeded_tokens = draw_seeded()
        tokens, processed_logits = sample(logits, *args, **kwargs)
        _copy_rows(seeded_tokens, tokens, seeds)
        return tokens, processed_logits

    @contained()
    def _draw_unmasked(self, rids: list[str], draw: Callable[[], torch.Tensor]) -> None:
        rows = self._rows_to_draw_twice(rids)
        if not rows:
            return
        processors = self._sampler.logits_processors
        [min_lens] = [each.min_lens for each in processors if hasattr(each, "min_lens")]
        with _replaced(min_lens, "gpu", torch.zeros_like(min_lens.gpu)):
            self._keep(rows, draw())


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
        rids = self._runner.input_batch.req_ids
        # A dummy batch need not have the rows of the real one.
        if not self.plans or len(logits) != len(rids):
            return sample(logits, sampling_metadata, **kwargs)
        seeds = self._seeds_by_row(rids)
        draw_seeded = partial(_draw_with_seeds, sample, logits, seeds)
        self._draw_unmasked(rids, draw_seeded, sampling_metadata)
        if not seeds:
            return sample(logits, sampling_metadata, **kwargs)
        seeded_tokens = draw_seeded(sampling_metadata)
        output = sample(logits, sampling_metadata, **kwargs)
        _copy_rows(seeded_tokens, output.sampled_token_ids, seeds)
        return output

    @contained()
    def _draw_unmasked(
        self,
        rids: list[str],
        draw: Callable[[SamplingMetadata], torch.Tensor],
        masked: SamplingMetadata,
    ) -> None:
        rows = self._rows_to_draw_twice(rids)
        if not rows:
            return
        processors = import_module("vllm.v1.sample.logits_processor")
        mask = processors.MinTokensLogitsProcessor
        others = [each for each in masked.logitsprocs.all if not isinstance(each, mask)]
        unmasked = dataclasses.replace(masked, logitsprocs=processors.LogitsProcessors(others))
        self._keep(rows, draw(unmasked))


def _draw_with_seeds(
    sample: Callable[..., SamplerOutput],
    logits: torch.Tensor,
    seeds: dict[int, int],
    metadata: SamplingMetadata,
) -> torch.Tensor:
    """Run V1's sampler without advancing any generator or budget of the server or its requests."""
    generators = dict.fromkeys(range(len(logits)), torch.Generator(logits.device))
    for row, seed in seeds.items():
        generators[row] = torch.Generator(logits.device).manual_seed(seed)
    seeded = dataclasses.replace(metadata, generators=generators, thinking_budget_state_holder=None)
    with torch.random.fork_rng(devices=[]):  # On a CPU, vLLM uses the server's in any case.
        tokens: torch.Tensor = sample(logits.clone(), seeded).sampled_token_ids
    return tokens


def _copy_rows(source: torch.Tensor, target: torch.Tensor, rows: Iterable[int]) -> None:
    # Indexing with a list would copy that list to the GPU, and wait for the forward pass.
    for row in rows:
        target[row] = source[row]


@contextmanager
def _replaced(owner: object, attribute: str, value: object) -> Iterator[None]:
    original = getattr(owner, attribute)
    setattr(owner, attribute, value)
    try:
        yield
    finally:
        setattr(owner, attribute, original)
