"""The worker side of the first token, in vLLM's model runner (see ``token_rules``).

Prefill's workers read the token themselves. From the scheduler it would come only with a later
step, behind a forward pass that is already queued, and the KV would have to wait for it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.vllm.token_rules import Offer, Plan
from kvpoll.engines.vllm.token_samplers import PatchedSampler, UnmaskedDraws, V1Sampler, V2Sampler

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput
    from vllm.v1.worker.gpu_input_batch import CachedRequestState
    from vllm.v1.worker.gpu_worker import Worker

EMITTED_TOKEN: Final = "kvpoll_first_token"
"""The key of ``extra_args`` by which decode's scheduler gives the V1 runner an emitted token."""


@dataclass
class _Draws:
    """Holds each token that vLLM has sampled for a request, and that of the sampler's extra run."""

    tokens: list[int] = field(default_factory=list)
    extra: int | None = None


class RunnerTokens:
    """Takes first tokens from prefill's model runner, and gives them to decode's.

    * is_attached: the runner has its patches, so this worker can take part.
    """

    def __init__(self) -> None:
        self.is_attached = False
        self._plans: dict[str, Plan] = {}
        self._draws: dict[str, _Draws] = {}
        self._sampler = PatchedSampler(self._plans)
        self._v1_runner: Any = None

    @contained()
    def attach(self, worker: Worker, config: VllmConfig, is_prefill: bool) -> None:
        """Patch a worker's model runner."""
        runner = worker.model_runner
        if releases.has_v1_runner(config):
            self._v1_runner = runner
            PATCHES.around(runner.input_batch, "InputBatch.add_request", _add_with_emitted_token)
        if is_prefill:
            self._patch_sampler(runner)
            PATCHES.around(runner, "GPUModelRunner.sample_tokens", self._sample_and_record)
        self.is_attached = True

    def _patch_sampler(self, runner: Any) -> None:
        if self._v1_runner is not None:
            self._sampler = V1Sampler(self._plans, runner)
        elif getattr(runner, "sampler", None) is not None:  # Only the last PP stage has one.
            self._sampler = V2Sampler(self._plans, runner.sampler)

    def expect(self, plans: Mapping[str, Plan]) -> None:
        """Record the tokens of these requests from now on. A preempted one keeps its draws."""
        if not self.is_attached:
            return
        self._plans.update(plans)
        for rid in plans:
            self._draws.setdefault(rid, _Draws())

    def offer(self, rid: str) -> Offer | None:
        """Return the offer of a request that has ended, unless this rank has no token of it."""
        draws = self._draws.get(rid)
        if draws is None or not draws.tokens:
            return None
        return self._plans[rid].offer(draws.tokens, draws.extra)

    def forget(self, rid: str) -> None:
        """Drop a request."""
        self._draws.pop(rid, None)
        self._plans.pop(rid, None)

    def _stop_offering(self, cause: str, *given: object) -> None:
        """Give up for good: with a draw missing, a masked sample could pass for an unmasked one."""
        self.is_attached = False
        self._draws.clear()

    def _sample_and_record(
        self, sample: Callable[..., Any], *args: object, **kwargs: object
    ) -> ModelRunnerOutput | AsyncModelRunnerOutput | None:
        if not self._draws:
            return sample(*args, **kwargs)
        self._sampler.unmasked = None
        output = sample(*args, **kwargs)
        self._record_when_ready(output, self._sampler.unmasked)
        return output

    @contained(_stop_offering)
    def _record_when_ready(
        self, output: ModelRunnerOutput | AsyncModelRunnerOutput, unmasked: UnmaskedDraws | None
    ) -> None:
        if hasattr(output, "get_output"):
            recording = partial(self._wait_and_record, output, output.get_output, unmasked)
            PATCHES.replace(output, "AsyncModelRunnerOutput.get_output", recording)
        elif output is not None:
            self._record(output, unmasked)

    def _wait_and_record(
        self,
        pending: AsyncModelRunnerOutput,
        wait: Callable[[], ModelRunnerOutput],
        unmasked: UnmaskedDraws | None,
    ) -> ModelRunnerOutput:
        # The patch is a reference cycle, which would keep the step's GPU tensors alive.
        vars(pending).pop("get_output", None)
        output = wait()
        self._record(output, unmasked)
        return output

    @contained(_stop_offering)
    def _record(self, output: ModelRunnerOutput, unmasked: UnmaskedDraws | None) -> None:
        """Keep a step's tokens, before the scheduler gets them. May run in the output thread."""
        for rid, tokens in zip(output.req_ids, output.sampled_token_ids or (), strict=False):
            plan = self._plans.get(rid)
            draws = self._draws.get(rid)
            if plan is None or draws is None or not tokens:
                continue
            if unmasked is not None and rid in unmasked.rows:
                draws.extra = int(unmasked.tokens[unmasked.rows[rid]])
            draws.tokens.append(tokens[0])
            if plan.has_masked_token and self._v1_runner is not None:
                self._mask_next_draw(rid)

    def _mask_next_draw(self, rid: str) -> None:
        """Restore ``min_tokens`` in V1, which keeps a request's parameters through a preemption."""
        state = self._v1_runner.requests.get(rid)
        if state is not None:
            state.sampling_params.min_tokens = 1


def _add_with_emitted_token(add: Callable[..., int], request: CachedRequestState) -> int:
    """Add a request to V1's batch. That runner assumes that a new request has no output yet."""
    # Without an emitted token, vLLM leaves at least one token of the prompt to compute.
    if request.num_computed_tokens == request.num_prompt_tokens and not request.output_token_ids:
        token = (request.sampling_params.extra_args or {}).get(EMITTED_TOKEN)
        if token is not None:
            request.output_token_ids.append(token)
    return add(request)
