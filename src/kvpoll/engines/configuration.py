"""Describes a model's whole Hugging Face configuration as traits of a layout.

Every key counts unless it is listed here, so a setting of a new model is compared from its first
day. Peers compare the traits by name and text. A release that changes either list must therefore
also change ``TRAIT``, or it refuses equal peers during a rolling upgrade.
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvpoll.runtime.pools.layout import MODEL_CHARS_MAX

TRAIT: Final = "model configuration (part {} of {}, which the option model skips)"

PARTS: Final = 8
"""Over how many traits the keys are spread, so that each is short enough to show its values."""

WITHOUT_EFFECT: Final = {
    "where the model came from": (
        r"_?name_or_path|_commit_hash|auto_map|(transformers(\.js)?|unsloth)_\w+"
    ),
    "which code runs it": (
        r"_(attn|experts)_implementation\w*|use_flash_attn|use_cache"
        r"|cache_implementation|pretraining_tp|(base_model_)?[tpe]p_plan|ep_size"
    ),
    "how the weights are stored, which are compared themselves": (
        r"(torch_)?dtype|tie_word_embeddings"
    ),
    "training": (
        r"\w*(dropout|pdrop)\w*|initializer_(range|factor)|gradient_checkpointing"
        r"|\w*(aux|z)_loss\w*|seq_aux"
    ),
    "tokens, since the prompts are compared": r"\w+_token_(ids?|index)|tokenizer_class",
    "the output": (
        r"output_(attentions|hidden_states|router_logits)|return_dict|(num_)?logits_to_keep"
        r"|id2label|label2id|num_labels|problem_type"
        r"|do_sample|temperature|top_p|repetition_penalty|max_length|max_new_tokens"
    ),
    # ``identity`` compares it where RoPE depends on it.
    "the context length": r"max_position_embeddings|context_len|max_model_len|model_max_length",
    "the draft model": (r"num_nextn_predict_layers|(\w+_)?mtp(_\w+)?|(eagle|dflash|dspark)_\w+"),
    "which encoders a server runs": r"encoder_only|language_only|language_model_only",
}
"""The patterns of the keys that cannot change the KV, at any depth, by what they describe."""

TEXT_MODELS: Final = ("text_config", "llm_config", "language_config")
"""The keys under which a multimodal model repeats the configuration of its text model."""

OPTIONAL: Final = ("architectures", "quantization_config", "compression_config")
"""The keys of ``optional_traits``."""

SAME_CLASS: Final = {
    "MistralForCausalLM": "LlamaForCausalLM",
    "MistralForCausalLMMistralFormat": "LlamaForCausalLM",
}
"""Architectures that compute the KV as another does, given the same configuration."""

QUANTIZATION_WITHOUT_EFFECT: Final = re.compile(
    r"version|producer|meta|quantization_status|global_compression_ratio|packed_modules_mapping"
    r"|modules_to_not_convert|ignore|ignored_layers|exclude_modules"
)
"""The keys that name the tool, or the layers that it has left alone, which the tensors show."""

_IGNORED: Final = re.compile("|".join([*WITHOUT_EFFECT.values(), *TEXT_MODELS, *OPTIONAL]))
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")


def traits(config: Mapping[str, object]) -> list[tuple[str, str]]:
    """Return ``PARTS`` traits. A key is always in the same one, and None counts as absent."""
    parts: list[list[str]] = [[] for _ in range(PARTS)]
    for path, value in sorted(_settings(config, _IGNORED)):
        parts[zlib.crc32(path.encode()) % PARTS].append(f"{path}={value}")
    return [
        (TRAIT.format(number, PARTS), _fitted(f"{{{', '.join(part)}}}", MODEL_CHARS_MAX))
        for number, part in enumerate(parts, 1)
    ]


def optional_traits(config: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the traits that count only if both servers have them.

    They decide how equal tensors are read. A server that alone has a quantization has made it from
    the same tensors while it loaded them, which changes only the rounding.
    """
    found = {}
    if names := config.get("architectures"):
        found["architectures"] = ", ".join(SAME_CLASS.get(name, name) for name in names)
    quantization = config.get("quantization_config") or config.get("compression_config")
    if isinstance(quantization, Mapping):
        counted = sorted(_settings(quantization, QUANTIZATION_WITHOUT_EFFECT))
        settings = (f"{path}={value}" for path, value in counted)
        found["quantization_config"] = f"{{{', '.join(settings)}}}"
    return [
        (f"{key} (which the option model skips)", _fitted(text, MODEL_CHARS_MAX))
        for key, text in found.items()
    ]


def _settings(
    config: Mapping[str, object], ignored: re.Pattern[str], prefix: str = ""
) -> Iterator[tuple[str, str]]:
    """Yield the dotted path and the value of each setting that counts."""
    for key, value in config.items():
        if value is None or ignored.fullmatch(str(key)):
            continue
        if isinstance(value, Mapping):
            yield from _settings(value, ignored, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", _fitted(json.dumps(_plain(value), sort_keys=True), 40)


def _plain(value: object) -> object:
    """Return a value as JSON data that is the same in every process, and for 1 and 1.0."""
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if value is None or isinstance(value, int | str):
        return value
    if isinstance(value, Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, set | frozenset):
        return sorted(map(str, value))
    return _ADDRESS.sub("", str(value))


def _fitted(text: str, chars_max: int) -> str:
    """Cut a long text, and end it with a digest of it all."""
    if len(text) <= chars_max:
        return text
    suffix = f"... #{hashlib.sha256(text.encode()).hexdigest()[:12]}"
    return text[: chars_max - len(suffix)] + suffix
