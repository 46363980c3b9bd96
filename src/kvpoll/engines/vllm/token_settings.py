"""Classifies vLLM's settings by their effect on the first token (see ``token_rules``).

Every field of ``ModelConfig`` is compared unless it is listed here. So a setting of a future
release can cost the early token, but cannot change an answer.
``tests/engines/vllm/test_token_settings.py`` fails until somebody has classified it.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import re
from importlib import import_module
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from vllm.config import VllmConfig

NOT_COMPARED: Final = {
    "either server's own value is an obstacle": (
        "runner convert pooler_config logits_processors return_sampling_mask"
    ),
    "matters only to requests that have an obstacle": (
        "max_logprobs logprobs_mode enable_trace_replay enable_prompt_embeds multimodal_config "
        "allowed_local_media_path allowed_media_domains"
    ),
    "shows in the prompt or the sampling parameters, which are compared": (
        "tokenizer tokenizer_mode tokenizer_revision skip_tokenizer_init io_processor_plugin "
        "generation_config override_generation_config"
    ),
    "shows in the weights or the model's configuration, which are compared": (
        "model model_weights revision code_revision hf_config hf_text_config hf_config_path "
        "hf_overrides config_format word_embeddings_untied_by_checkpoint disable_sliding_window "
        "max_model_len"
    ),
    "changes the noise or the rounding, but not the distribution": (
        "seed enforce_eager model_impl disable_cascade_attn"
    ),
    "has no part in computing a token": (
        "served_model_name hf_token trust_remote_code allow_deprecated_quantization "
        "is_submodel_config spec_target_max_model_len renderer_num_workers enable_sleep_mode "
        "sleep_mode_backend sleep_mode_offload_cudagraph sleep_preserve_parameter_names "
        "enable_nccl_comm_suspend enable_cumem_allocator checkpoint_prepare_on_startup"
    ),
}
"""The fields of ``ModelConfig`` in which the servers may differ, by the reason."""

HEAD_KEY: Final = re.compile(r"logit|lm_head|mup_|output_mult")
"""The keys of a Hugging Face configuration that scale or cap the logits."""

LORA_KEY: Final = re.compile(r"_modules$")
"""The fields of ``LoRAConfig`` that decide whether an adapter applies to the output head."""


def describe(config: VllmConfig) -> bytes:
    """Encode the settings that must be equal on both servers."""
    model = config.model_config
    exempt = " ".join(NOT_COMPARED.values()).split()
    settings = {name: value for name, value in _changed(model).items() if name not in exempt}
    settings["vocab_size"] = model.get_vocab_size()
    settings["head_dtype"] = model.head_dtype
    settings["masked_token_ids"] = sorted(set(getattr(model, "masked_token_ids", None) or ()))
    settings["head"] = _matching(HEAD_KEY, vars(model.hf_config) | vars(model.hf_text_config))
    if config.lora_config is not None:
        settings |= _matching(LORA_KEY, _changed(config.lora_config))
    return json.dumps(settings, sort_keys=True, default=str).encode()


def has_own_sampling(config: VllmConfig) -> bool:
    """Return whether a server runs code on the logits, or reports on them, for each token."""
    model = config.model_config
    changes_logits = (
        model.logits_processors or _has_logits_plugins() or config.watermark_config is not None
    )
    reports_on_each_token = (
        model.return_sampling_mask
        or config.aux_output_config.enabled
        or getattr(import_module("vllm.envs"), "VLLM_COMPUTE_NANS_IN_LOGITS", False)
    )
    return bool(changes_logits or reports_on_each_token)


def _changed(section: Any) -> dict[str, object]:
    """Return the fields that differ from their defaults, so that two releases can agree."""
    changed = {}
    for field in dataclasses.fields(section):
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        value = vars(section).get(field.name, default)
        if value != default:
            changed[field.name] = value
    return changed


def _matching(key: re.Pattern[str], settings: dict[str, object]) -> dict[str, object]:
    return {name: value for name, value in settings.items() if key.search(name)}


@functools.cache  # The search reads the metadata of every installed package.
def _has_logits_plugins() -> bool:
    return bool(entry_points(group="vllm.logits_processors"))
