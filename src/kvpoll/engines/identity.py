"""What must be equal on prefill and decode for a KV cache to mean the same: weights, model settings and the prompt.

A cache of the right shape and the wrong meaning gives wrong tokens and no error. The model's part travels in the
layout and is compared before any write. The prompt's part travels in the aux row and is compared before decode starts.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from array import array
from collections.abc import Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.runtime.pools.layout import MODEL_CHARS_MAX

logger = logging.getLogger("kvpoll.runtime")

SAMPLED, SAMPLE_BYTES = 256, 4096
"""How many tensors are sampled to tell weights apart, and how many bytes of each."""

OTHER_WEIGHTS: Final = ("pytorch_model*.bin", "adapter_model.bin", "*.pt", "*.pth", "*.gguf")
ATTENTION_TENSOR: Final = re.compile(r"attn|attention|mixer")
ROPE_KEY: Final = re.compile(r"rope|rotary|alibi|position_embedding_type")
MATH_KEY: Final = re.compile(r"window|layer_types|chunk_size|_eps|scal|multiplier|softcap|hidden_act|qk_norm|per_tok")
"""The keys of a Hugging Face configuration that change the KV cache, but neither its shape nor the weights."""

DIGEST_BYTES: Final = 32

Traits = tuple[tuple[str, str], ...]


class Identity(NamedTuple):
    """``Layout.weights`` and ``Layout.traits`` of a model."""

    weights: str
    traits: Traits


class _Sample(NamedTuple):
    """A named range of a weights file."""

    name: str
    file: Path
    begin: int
    end: int


def identify(
    given: Mapping[str, Any],
    config: Mapping[str, Any],
    context: int,
    path: str,
    revision: str | None = None,
    cache: str | None = None,
) -> Identity:
    """Describe the served model. The option ``model`` replaces all of it but the RoPE settings.

    config: its Hugging Face configuration, with overrides. context: the longest sequence that the server accepts.
    path: its folder, or its name on Hugging Face. cache: where the engine downloads to.
    """
    rope = ("RoPE configuration", described(_rope(config, context)))
    if given.get("model"):
        return Identity(str(given["model"])[:MODEL_CHARS_MAX], (rope,))
    traits = [rope, ("model configuration", described({key: config[key] for key in config if MATH_KEY.search(key)}))]
    samples = _samples(path, revision, cache)
    if not samples:
        logger.warning("no weights found for %s, so they cannot be compared; set the option model", path)
    # A fine-tune often changes only some projections of the attention, which an even sample can miss.
    attention = _digest([each for each in samples if ATTENTION_TENSOR.search(each.name)])
    if attention:
        traits.append(("weights of the model", attention))
    return Identity(_digest(samples[:: len(samples) // SAMPLED + 1]), tuple(traits))


def described(settings: Mapping[str, Any]) -> str:
    """Settings as the value of a trait: readable, and if they are too long for that, with a digest of all of them."""
    text = json.dumps({key: value for key, value in settings.items() if value is not None}, sort_keys=True, default=str)
    return text if len(text) <= 120 else f"{text[:100]}... #{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def _rope(config: Mapping[str, Any], context: int) -> dict[str, Any]:
    found = {key: value for key, value in config.items() if ROPE_KEY.search(key)}
    if found.get("rope_scaling") == found.get("rope_parameters"):
        found.pop("rope_scaling", None)
    scaling = found.get("rope_parameters") or found.get("rope_scaling") or {}
    kind = scaling.get("rope_type") or scaling.get("type")
    original = scaling.get("original_max_position_embeddings") or config.get("original_max_position_embeddings")
    if kind == "dynamic" or (kind == "yarn" and not original):
        found["max_position_embeddings"] = config.get("max_position_embeddings")
    if kind in ("longrope", "su") and original:  # the server's context length selects the factors of every request
        found["long_context"] = context > original
    return found


@lru_cache(1024)
def adapter(name: str, path: str, instance: Any) -> str:
    """A LoRA adapter, by its weights; by its name if they are not found. instance: changes when it is reloaded."""
    return _digest(_samples(path)) or name


def digest(prompt: Iterable[int] | None, more: Iterable[str | bytes] = ()) -> bytes:
    """``DIGEST_BYTES`` that tell prompts apart. more: what else the KV depends on, such as an adapter or images."""
    found = hashlib.sha256(array("q", prompt or ()).tobytes())
    for each in more:
        found.update(hashlib.sha256(each.encode() if isinstance(each, str) else each).digest())
    return found.digest()


def _samples(path: str, revision: str | None = None, cache: str | None = None) -> list[_Sample]:
    """The tensors of a model by name, however they are split into files. Other formats are sampled by position."""
    try:
        if Path(path).is_file():
            return _ranges(Path(path))
        folder = Path(path) if Path(path).is_dir() else _snapshot(path, revision, cache)
        tensors = sorted(each for file in folder.glob("*.safetensors") for each in _tensors(file))
        others = (file for pattern in OTHER_WEIGHTS for file in sorted(folder.glob(pattern)))
        return tensors or [each for file in others for each in _ranges(file)]
    except (ImportError, OSError, ValueError):
        return []


def _snapshot(name: str, revision: str | None, cache: str | None) -> Path:
    """The cached folder of a Hugging Face repository. Engines download only a part of its files."""
    from huggingface_hub import try_to_load_from_cache

    for file in ("model.safetensors", "model.safetensors.index.json", "adapter_config.json", "config.json"):
        found = try_to_load_from_cache(name, file, cache_dir=cache, revision=revision)
        if isinstance(found, str):
            return Path(found).parent
    raise FileNotFoundError(name)


def _tensors(file: Path) -> list[_Sample]:
    """The tensors of a safetensors file. Raises ValueError for another kind of file."""
    with file.open("rb") as opened:
        size = int.from_bytes(opened.read(8), "little")
        header = json.loads(opened.read(min(size, file.stat().st_size, 100_000_000)))  # the format's own limit
    try:
        places = [(name, *about["data_offsets"]) for name, about in header.items() if name != "__metadata__"]
        return [_Sample(name, file, 8 + size + begin, 8 + size + end) for name, begin, end in places]
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"{file} is no safetensors file") from None


def _ranges(file: Path) -> list[_Sample]:
    size = file.stat().st_size
    return [_Sample("", file, begin, size) for begin in range(0, size, size // SAMPLED + 1)]


def _digest(samples: list[_Sample]) -> str:
    """Twelve digits from the beginnings of these ranges; "" if there are none."""
    found = hashlib.sha256()
    for name, file, begin, end in samples:
        with file.open("rb") as opened:
            opened.seek(begin)
            found.update(name.encode() + opened.read(min(end - begin, SAMPLE_BYTES)))
    return found.hexdigest()[:12] if samples else ""
