"""Decides when prefill's first token is one that decode could have sampled itself.

In vLLM, a proxy discards prefill's token, and decode computes the last position again to sample
another. kvpoll hands the token over instead:

1. Prefill's scheduler describes how the token will be sampled (``token_prefill``).
2. Its workers draw the token (``token_samplers``), read it from the model runner
   (``token_runner``), and put both into the aux row as an ``Offer``.
3. After the load, decode's scheduler emits the token if it would sample in the same way
   (``token_decode``). To the model runner, the request then looks like a preempted one.

No rule may look at the token's value. If decode sampled again after an EOS, for example, that would
square the probability of EOS.

An *obstacle* is a reason for decode to sample the token itself, or "" if there is none. The reasons
are labels of a metric, and ``docs/vllm-reference.md`` lists them.
"""

from __future__ import annotations

import hashlib
import struct
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from kvpoll.engines import identity
from kvpoll.engines.vllm import prompts, releases, token_settings

if TYPE_CHECKING:
    from vllm import SamplingParams
    from vllm.config import VllmConfig
    from vllm.v1.request import Request

    from kvpoll.runtime.pools.aux_row import AuxRow


MAY_DIFFER: Final = dict.fromkeys(
    ("max_tokens", "min_tokens", "output_kind", "stream_interval", "skip_clone")
)
"""The sampling parameters that are blanked for the digest. All others must be equal on both legs,
also those of a future release. ``Offer`` accounts for ``min_tokens``.
"""

CONNECTOR_ARGUMENTS: Final = dict.fromkeys(("kv_transfer_params", "ec_transfer_params"))
"""The same for the keys of ``extra_args``."""

OBSTACLE_BY_PARAMETER: Final = {
    "logprobs": "logprobs",
    "logprob_token_ids": "logprobs",
    "prompt_logprobs": "logprobs",
    "prompt_logprob_token_ids": "logprobs",
    "structured_outputs": "constrained",
    "thinking_token_budget": "constrained",
    "trace_decode_token_ids": "constrained",
}
"""With these sampling parameters, sampling yields more than a token, or changes a state."""

WORKERS: Final = ("vllm.v1.worker.gpu_worker.Worker", "vllm.v1.worker.cpu_worker.CPUWorker")
"""The workers whose model runners are known to continue behind a token."""

DIGEST_BYTES: Final = 16

SEED_BITS: Final = 63

SEED_ARGUMENT: Final = "kvpoll_seed"
"""The key of ``extra_args`` with ``Plan.seed``. The V2 runner needs it before the plan arrives."""

_PAYLOAD: Final = struct.Struct(f"<2s{DIGEST_BYTES}sqq")
_FORMAT: Final = b"T2"
_NONE: Final = -1


class Offer(NamedTuple):
    """Holds prefill's samples of a request's first token. One that it has not drawn is None.

    * digest: the ``TokenRules.digest`` of prefill's request.
    * token: a sample without ``min_tokens``. It travels as the aux row's ``first_token``.
    * masked_token: a sample with ``min_tokens``, which masks EOS and the other stop tokens.
    * seed: the ``Plan.seed`` of both.
    """

    digest: bytes
    token: int | None
    masked_token: int | None
    seed: int | None

    def payload(self) -> bytes:
        """Return what follows the prompt's digest in the aux row."""
        masked_token = _NONE if self.masked_token is None else self.masked_token
        seed = _NONE if self.seed is None else self.seed
        return _PAYLOAD.pack(_FORMAT, self.digest, masked_token, seed)

    @classmethod
    def of_row(cls, row: AuxRow) -> Offer | None:
        """Return the offer in an aux row, if it has one."""
        payload = row.payload[identity.DIGEST_BYTES :]
        if len(payload) != _PAYLOAD.size or not payload.startswith(_FORMAT):
            return None
        _, digest, masked_token, seed = _PAYLOAD.unpack(payload)
        return cls(
            digest=digest,
            token=row.first_token,
            masked_token=None if masked_token == _NONE else masked_token,
            seed=None if seed == _NONE else seed,
        )


class Plan(NamedTuple):
    """Tells prefill's workers which tokens of an ``Offer`` a request will yield.

    * seed: the source of their noise. None if the request is greedy or has a seed of its own.
    * has_token: vLLM's first draw is without the mask.
    * has_masked_token: its last draw is a sample with the mask.
    """

    digest: bytes
    seed: int | None
    has_token: bool
    has_masked_token: bool

    @property
    def draws_twice(self) -> bool:
        """Whether the token without the mask takes an extra run of the sampler."""
        return not self.has_token

    def offer(self, draws: list[int], extra_draw: int | None) -> Offer:
        """Make the offer from each token that vLLM has sampled, in order, and the extra one."""
        return Offer(
            digest=self.digest,
            token=draws[0] if self.has_token else extra_draw,
            masked_token=draws[-1] if self.has_masked_token else None,
            seed=self.seed,
        )


class TokenRules:
    """Applies the same conditions on prefill and on decode.

    * server_obstacle: the obstacle that all requests of this server have.
    """

    def __init__(self, config: VllmConfig, is_enabled: bool, held_back: int) -> None:
        self.server_obstacle = _server_obstacle(config, held_back) if is_enabled else "disabled"
        # V2 derives its noise from the seed and the position, but V1 advances a generator. With
        # speculation, one server would draw the second token by rejection sampling.
        self._keeps_seeds = config.speculative_config is None and not releases.has_v1_runner(config)
        self._takes_media = prompts.takes_media(config)
        self._sampler_settings = b"" if self.server_obstacle else token_settings.describe(config)

    def obstacle(self, request: Request) -> str:
        """Return why a request's first token cannot be handed over, whatever the peer does."""
        if self.server_obstacle:
            return self.server_obstacle
        if request.resumable or (self._takes_media and prompts.media_items(request)):
            return "inputs"
        sampling = request.sampling_params
        for name, obstacle in OBSTACLE_BY_PARAMETER.items():
            if getattr(sampling, name, None) is not None:
                return obstacle
        if sampling.seed is not None and sampling.temperature > 0 and not self._keeps_seeds:
            return "seed"
        return ""

    def digest(self, sampling: SamplingParams) -> bytes:
        """Hash how a token is drawn from the logits. Returns b"" if a value cannot be encoded."""
        fields = msgspec.structs.asdict(sampling) | MAY_DIFFER
        fields["extra_args"] = (sampling.extra_args or {}) | CONNECTOR_ARGUMENTS
        # A proxy may reorder an object's keys, and msgspec sorts only those that are text.
        fields["logit_bias"] = sorted((sampling.logit_bias or {}).items())
        try:
            encoded = msgspec.msgpack.encode(fields, order="deterministic")
        except (TypeError, OverflowError):
            return b""
        return hashlib.sha256(self._sampler_settings + encoded).digest()[:DIGEST_BYTES]


def _server_obstacle(config: VllmConfig, held_back: int) -> str:
    if not releases.has(releases.FIRST_TOKEN):
        return "engine"
    if config.parallel_config.worker_cls not in WORKERS or releases.has_standalone_runner():
        return "engine"
    model = config.model_config
    if held_back or model.is_diffusion or model.runner_type != "generate":
        return "model"
    return "sampler" if token_settings.has_own_sampling(config) else ""
