"""Describes what must be equal on prefill and decode, apart from the weights (see ``weights``).

A cache of the right shape and the wrong meaning gives wrong tokens and no error. The model's
settings travel in the layout and are compared before any write (``identify``). The prompt
(``digest``) travels in the aux row of each transfer, and is compared before decode starts.
``Weights`` stamps the KV of an engine that embeds the runtime. If its weights never change,
``weights_digest`` in its layout is enough.
"""

from __future__ import annotations

import hashlib
import json
import re
from array import array
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final

from kvpoll.engines import configuration
from kvpoll.engines.weights import checkpoints
from kvpoll.engines.weights.file_weights import Update as Update
from kvpoll.engines.weights.file_weights import Weights as Weights
from kvpoll.engines.weights.file_weights import adapter_weights as adapter_weights
from kvpoll.engines.weights.file_weights import weights_digest as weights_digest

STAMPED: Final = ("weights of the model",)
"""For ``Layout.stamped``, which must not be empty in an engine that sends stamps."""

ROPE_KEY: Final = re.compile(r"rope|rotary|alibi|position_embedding_type")
LENGTH_SCALED_ROPE: Final = re.compile(r"'(longrope|su|dynamic)'")
"""The kinds of RoPE whose factors depend on ``max_position_embeddings``."""

MATH_KEY: Final = re.compile(
    r"window|layer_types|chunk_size|_eps|scal|multiplier|softcap|hidden_act|qk_norm|per_tok"
)
"""The keys of a Hugging Face configuration that share the trait "model configuration". RoPE has
another, and ``configuration`` covers the rest. Moving a key would make equal peers of 0.10 differ.
"""

DIGEST_BYTES: Final = 32

Traits = tuple[tuple[str, str], ...]


def identify(
    given: Mapping[str, Any],
    config: Mapping[str, Any],
    context: int,
    outer: Mapping[str, Any] | None = None,
) -> Traits:
    """Return the ``Layout.traits`` of a model. With the option ``model``, that is only its RoPE.

    config: the Hugging Face configuration of its text model, with overrides.
    context: the longest sequence that the server accepts.
    outer: the configuration of the whole model, which may have more than the text model.
    """
    rope = ("RoPE configuration", described(_rope(config, context)))
    if given.get("model"):
        return (rope,)
    math_settings = {key: config[key] for key in config if MATH_KEY.search(key)}
    return (
        rope,
        ("model configuration", described(math_settings)),
        *configuration.traits(_other_settings(config, outer)),
        *configuration.optional_traits({**config, **(outer or {})}),
    )


def described(settings: Mapping[str, object]) -> str:
    """Format settings as a trait's value. A long text is cut, and ends with a digest of it all."""
    present = {key: value for key, value in settings.items() if value is not None}
    text = json.dumps(present, sort_keys=True, default=str)
    if len(text) <= 120:
        return text
    return f"{text[:100]}... #{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def _other_settings(config: Mapping[str, Any], outer: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the settings that ``ROPE_KEY`` and ``MATH_KEY`` leave out."""
    found = {
        key: config[key] for key in config if not (ROPE_KEY.search(key) or MATH_KEY.search(key))
    }
    if LENGTH_SCALED_ROPE.search(str(_rope(config, 0))):
        found["rope_length"] = config.get("max_position_embeddings")
    if outer is not None and outer != config:
        found["outer"] = outer
    return found


def _rope(config: Mapping[str, Any], context: int) -> dict[str, object]:
    found = {key: value for key, value in config.items() if ROPE_KEY.search(key)}
    if found.get("rope_scaling") == found.get("rope_parameters"):
        found.pop("rope_scaling", None)
    scaling = found.get("rope_parameters") or found.get("rope_scaling") or {}
    kind = scaling.get("rope_type") or scaling.get("type")
    original = scaling.get("original_max_position_embeddings") or config.get(
        "original_max_position_embeddings"
    )
    if kind == "dynamic" or (kind == "yarn" and not original):
        found["max_position_embeddings"] = config.get("max_position_embeddings")
    # The server's context length selects the factors of every request.
    if kind in ("longrope", "su") and original:
        found["long_context"] = context > original
    return found


@lru_cache(1024)
def adapter(name: str, path: str, instance: object) -> str:
    """Name a LoRA adapter in a prompt's digest: by a sample of its files, or by its name.

    instance: changes when it is reloaded.
    """
    return checkpoints.head_digest(checkpoints.ranges(path)) or name


def digest(prompt: Iterable[int] | None, more: Iterable[str | bytes] = ()) -> bytes:
    """Hash a prompt to ``DIGEST_BYTES`` bytes.

    * more: what else the KV depends on, such as a LoRA adapter or images.
    """
    found = hashlib.sha256(_packed(prompt or ()))
    for extra in more:
        found.update(hashlib.sha256(extra.encode() if isinstance(extra, str) else extra).digest())
    return found.digest()


def _packed(tokens: Iterable[int]) -> array[int]:
    """Pack tokens as 64-bit integers."""
    if type(tokens) is list:
        try:
            # Python converts a list to unsigned integers several times faster, with the same bytes.
            packed = array("Q")
            packed.fromlist(tokens)
            return packed
        except OverflowError:  # Some models mark images with negative tokens.
            pass
    return array("q", tokens)
