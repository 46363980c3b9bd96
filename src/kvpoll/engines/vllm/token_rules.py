"""Decides when prefill's first token is one that decode could have sampled itself.

In vLLM, a proxy discards prefill's token, and decode computes the last position again to sample
another. kvpoll hands the token over instead:

1. Prefill's scheduler describes how the token will be sampled (``token_prefill``).
2. Its workers read the token from the model runner (``token_runner``), and put both into the aux
   row as an ``Offer``.
3. After the load, decode's scheduler emits the token if it would sample in the same way
   (``token_decode``). To the model runner, the request then looks like a preempted one.

No rule may look at the token's value. If decode sampled again after an EOS, for example, that would
square the probability of EOS.

An *obstacle* is a reason for decode to sample the token itself, or "" if there is none. The reasons
are labels of a metric, and ``docs/vllm-first-token.md`` lists them.
"""

from __future__ import annotations

import functools
import hashlib
import struct
from importlib import import_module
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from kvpoll.engines import identity
from kvpoll.engines.vllm import prompts, releases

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

_PAYLOAD: Final = struct.Struct(f"<2s{DIGEST_BYTES}sq")
_FORMAT: Final = b"T1"
_NO_TOKEN: Final = -1


class Offer(NamedTuple):
    """Holds prefill's samples of a request's first token. One that it has not drawn is None.

    * digest: the ``TokenRules.digest`` of prefill's request.
    * token: a sample without ``min_tokens``. It travels as the aux row's ``first_token``.
    * masked_token: a sample with ``min_tokens``, which masks EOS and the other stop tokens.
    """

    digest: bytes
    token: int | None
    masked_token: int | None

    def payload(self) -> bytes:
        """Return what follows the prompt's digest in the aux row."""
        masked_token = _NO_TOKEN if self.masked_token is None else self.masked_token
        return _PAYLOAD.pack(_FORMAT, self.digest, masked_token)

    @classmethod
    def of_row(cls, row: AuxRow) -> Offer | None:
        """Return the offer in an aux row, if it has one."""
        payload = row.payload[identity.DIGEST_BYTES :]
        if len(payload) != _PAYLOAD.size or not payload.startswith(_FORMAT):
            return None
        _, digest, masked_token = _PAYLOAD.unpack(payload)
        return cls(
            digest=digest,
            token=row.first_token,
            masked_token=None if masked_token == _NO_TOKEN else masked_token,
        )


class Plan(NamedTuple):
    """Tells prefill's workers which tokens of an ``Offer`` a request will yield."""

    digest: bytes
    has_token: bool
    has_masked_token: bool

    def offer(self, draws: list[int]) -> Offer:
        """Make the offer from each token that was sampled for the request, in order."""
        return Offer(
            digest=self.digest,
            token=draws[0] if self.has_token else None,
            masked_token=draws[-1] if self.has_masked_token else None,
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
        self._sampler_settings = b""
        if not self.server_obstacle:
            model = config.model_config
            settings = (model.get_vocab_size(), model.head_dtype, model.use_fp64_gumbel)
            self._sampler_settings = repr(settings).encode()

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
    changes_logits = (
        model.logits_processors or _has_logits_plugins() or config.watermark_config is not None
    )
    reports_on_each_token = (
        model.return_sampling_mask
        or config.aux_output_config.enabled
        or getattr(import_module("vllm.envs"), "VLLM_COMPUTE_NANS_IN_LOGITS", False)
    )
    return "sampler" if changes_logits or reports_on_each_token else ""


@functools.cache  # The search reads the metadata of every installed package.
def _has_logits_plugins() -> bool:
    return bool(entry_points(group="vllm.logits_processors"))
