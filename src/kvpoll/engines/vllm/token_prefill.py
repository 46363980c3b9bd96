"""Prefill's scheduler side of the first token: plans how it is sampled (see ``token_rules``).

vllm-router and Dynamo give prefill ``min_tokens=1`` whatever the client has asked for, so decode
mostly needs a sample without that mask. But the client may have set it, and a proxy may use the
token of prefill's response. So prefill offers both samples, and decode chooses by its own
``min_tokens``. Rejection yields both at almost no cost: prefill draws without the mask, and draws
again with it only after a stop token.

Rejection is not exact with top-k, top-p or min-p, because the mask moves their cut. Such a request
keeps its mask, and the workers run the sampler twice (``token_samplers``).
"""

from __future__ import annotations

import copy
import hashlib
import random
from typing import TYPE_CHECKING

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.vllm.token_rules import SEED_ARGUMENT, SEED_BITS, Plan, TokenRules

if TYPE_CHECKING:
    from vllm import SamplingParams
    from vllm.config import VllmConfig
    from vllm.v1.outputs import ModelRunnerOutput
    from vllm.v1.request import Request

    from kvpoll.engines.vllm.scheduler import Scheduler


class PrefillTokens:
    """Plans the first tokens of a prefill server."""

    def __init__(
        self, rules: TokenRules, scheduler: Scheduler, config: VllmConfig, ignores_min_tokens: bool
    ) -> None:
        self._rules = rules
        self._scheduler = scheduler
        self._ignores_min_tokens = ignores_min_tokens
        self._config = config
        self._history = b""  # A hash of all prompts so far, in their order.
        # The original parameters of the requests that must draw again after a stop token.
        self._masked: dict[str, SamplingParams] = {}

    @contained()
    def plan(self, request: Request, prompt_digest: bytes) -> Plan | None:
        """Prepare a new request for handing over its token. Returns None if it cannot."""
        self._history = hashlib.sha256(self._history + prompt_digest).digest()
        # A longer answer can be aborted for a stop string, so its room would depend on its tokens.
        if request.max_tokens != 1 or self._rules.obstacle(request):
            return None
        digest = self._rules.digest(request.sampling_params)
        if not digest:
            return None
        seed = self._give_seed(request)
        sampling = request.sampling_params
        if not sampling.min_tokens:
            return Plan(digest, seed, has_token=True, has_masked_token=False)
        if self._ignores_min_tokens:
            _unmask(request)
            return Plan(digest, seed, has_token=True, has_masked_token=False)
        if sampling.top_k > 0 or sampling.top_p < 1 or sampling.min_p > 0:
            return Plan(digest, seed, has_token=False, has_masked_token=True)
        self._masked[request.request_id] = sampling
        self._scheduler.before_output = self._reject_stop_tokens
        _unmask(request)
        return Plan(digest, seed, has_token=True, has_masked_token=True)

    def _give_seed(self, request: Request) -> int | None:
        """Choose the noise of a request that would take it from the server's generators.

        Decode's generators start from the same ``--seed``, so they would repeat that noise in the
        next token or in another sample. Nothing but their traffic tells apart prefills with equal
        flags, if a run is to repeat on another host. One differing prompt does so for good.
        """
        sampling = request.sampling_params
        if sampling.seed is not None or not sampling.temperature:
            return None
        server_seed = self._config.model_config.seed
        dp_rank = self._config.parallel_config.data_parallel_index
        origin = f"{server_seed} {dp_rank} {self._history.hex()}"
        seed = random.Random(origin).getrandbits(SEED_BITS)
        seeded = copy.copy(sampling)  # The samples of a call may share the original.
        seeded.extra_args = sampling.extra_args | {SEED_ARGUMENT: seed}
        PATCHES.replace(request, "Request.sampling_params", seeded)
        return seed

    def forget(self, rid: str) -> None:
        """Drop a request that has ended."""
        self._masked.pop(rid, None)
        if not self._masked:
            self._scheduler.before_output = None

    def _reject_stop_tokens(self, output: ModelRunnerOutput) -> None:
        for rid, tokens in zip(output.req_ids, output.sampled_token_ids or (), strict=False):
            if tokens and rid in self._masked and tokens[0] in self._masked[rid].all_stop_token_ids:
                self._draw_again(rid)

    @contained(lambda self, cause, rid: self._scheduler.refuse(rid, cause))
    def _draw_again(self, rid: str) -> None:
        request = self._scheduler.request(rid)
        PATCHES.replace(request, "Request.sampling_params", self._masked.pop(rid))
        self._scheduler.discard_output(request)


def _unmask(request: Request) -> None:
    unmasked = copy.copy(request.sampling_params)  # The samples of a call may share the original.
    unmasked.min_tokens = 0
    PATCHES.replace(request, "Request.sampling_params", unmasked)
