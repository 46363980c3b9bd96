"""What the KV of a prompt depends on, and which of those inputs a decode server lacks.

vLLM lets a router give decode the expanded token ids without the images, and Dynamo gives it
constant embeddings in their place. Decode can then use prefill's KV. It cannot compute those
positions itself: that gives wrong tokens.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import torch

from kvpoll.engines import identity
from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import params, releases
from kvpoll.engines.vllm.params import MediaItem
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig
    from vllm.multimodal.inputs import MultiModalFeatureSpec
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.request import Request


EMBEDDINGS: Final = "prompt_embeds"
"""The hash of the item that stands for a request's ``prompt_embeds``. The digest covers their
bytes.
"""

PLACEHOLDER_KEYS: Final = [
    f"{kind}_token_{key}" for kind in ("image", "video", "audio") for key in ("id", "index")
]
"""Where Hugging Face configurations name the tokens that stand for media."""

EXPANDED_MIN: Final = 4
"""So many placeholder tokens in a row are an expanded item. Fewer can be text that quotes the
token.
"""

LONG_TOKENS: Final = 1024
"""From this length on, a prompt's digest costs more than the rest of the scheduler's hook."""

REMEDY: Final = "send the request to prefill again, or give decode the same inputs"


class Inputs(NamedTuple):
    """Describes which inputs of a request decode has.

    * items: its own items, and prefill's in place of those that it lacks.
    * missing_end: decode cannot compute the positions before this one; 0 if it has every input.
    * why: the failure cause, should it have to compute them.
    """

    items: Sequence[MediaItem]
    missing_end: float = 0
    why: str = ""


def takes_media(vllm_config: VllmConfig) -> bool:
    """Return whether a prompt of this model can have inputs other than tokens."""
    model = vllm_config.model_config
    has_placeholders = bool(_placeholder_tokens(vllm_config))
    return bool(has_placeholders or model.is_multimodal_model or model.enable_prompt_embeds)


def media_items(request: Request) -> list[MediaItem]:
    """Return a request's inputs other than tokens."""
    found = [_item(feature) for feature in releases.media(request)]
    if releases.embeddings(request) is not None:
        found.append(MediaItem(offset=0, length=len(request.prompt_embeds), hash=EMBEDDINGS))
    return found


def adapter(request: Request) -> str:
    """Return a request's LoRA adapter as the prompt's digest has it; "" without one.

    Its weights are compared separately (``engines.weights``).
    """
    lora = releases.lora(request)
    if lora is None:
        return ""
    return identity.adapter(
        lora.lora_name, lora.lora_path, (lora.lora_int_id, _modified_ns(lora.lora_path))
    )


def digest(
    request: Request, tokens: int, media: Sequence[MediaItem], prefill_adapter: str = ""
) -> bytes:
    """Hash everything that the KV of a request's first tokens depends on, except the model.

    prefill_adapter: prefill's ``adapter``, if it is known. Decode's own files need not be like
    prefill's.
    """
    prompt = request.prompt_token_ids or ()
    early = getattr(request, "kvpoll_digest", None)
    if (
        early is not None
        and not media
        and early.prompt is prompt
        and early.tokens == tokens <= len(prompt)
    ):
        return bytes(early.digest)
    more: list[str | bytes] = [
        item.hash for item in media if item.offset < tokens and item.hash != EMBEDDINGS
    ]
    if releases.lora(request) is not None:
        more.append(prefill_adapter or adapter(request))
    if releases.embeddings(request) is not None:
        more.append(request.prompt_embeds[:tokens].contiguous().view(torch.uint8).numpy().tobytes())
    return identity.digest(prompt if len(prompt) == tokens else prompt[:tokens], more)


class _EarlyDigest(NamedTuple):
    """Holds the digest of a prompt's first tokens, from the input thread.

    vLLM and other connectors may shorten, extend or replace the prompt afterwards.
    """

    prompt: list[int]
    tokens: int
    digest: bytes


def digest_in_input_thread(core: EngineCore, role: str, held_back: int) -> None:
    """Have an ``EngineCore`` call ``digest_early`` for each new request.

    That happens in its input thread, which runs during the forward pass.
    """

    def preprocess_and_digest(
        preprocess: Callable[..., tuple[Request, int]], *args: object, **kwargs: object
    ) -> tuple[Request, int]:
        found = preprocess(*args, **kwargs)
        with logged("hashing a prompt"):
            digest_early(found[0], role, held_back)
        return found

    if releases.has(releases.INPUT_THREAD):
        PATCHES.around(core, "EngineCore.preprocess_add_request", preprocess_and_digest)


def digest_early(request: Request, role: str, held_back: int) -> None:
    """Keep the ``digest`` of a long text prompt with its request, if that asks for a transfer."""
    prompt = request.prompt_token_ids or []
    if len(prompt) < LONG_TOKENS or media_items(request) or releases.lora(request) is not None:
        return
    with suppress(BadInput):  # The scheduler's hook reports it.
        asked = params.read(request.kv_transfer_params, role)
        if asked.sends or asked.loads:
            tokens = asked.covered(len(prompt), held_back)
            PATCHES.replace(
                request,
                "Request.kvpoll_digest",
                _EarlyDigest(prompt=prompt, tokens=tokens, digest=digest(request, tokens, ())),
            )


def inputs(
    request: Request, computed: Sequence[MediaItem] | None, vllm_config: VllmConfig
) -> Inputs:
    """Find the inputs that decode lacks. ``computed`` has prefill's items, if they are known."""
    own = media_items(request)
    model_config = vllm_config.model_config
    if computed is not None and not computed and not own:
        return Inputs(own)
    fakes = {_item(feature) for feature in releases.media(request) if _is_stand_in(feature)}
    real = [item for item in own if item not in fakes]
    if computed is None:
        ends = [item.end for item in fakes]
        end = max([placeholders_end(request, vllm_config, outside=own), *ends])
        why = (
            "the prompt has media that decode lacks, and kv_transfer_params do not describe "
            "them; pass on all that prefill returns"
        )
        return Inputs(items=own, missing_end=end, why=why)
    if not fakes and len(real) >= len(computed):
        return Inputs(own)
    offsets = {item.offset for item in real}
    missing = [item for item in computed if item.offset not in offsets]
    lacks_sizes = {item.offset for item in missing} - {item.offset for item in fakes}
    if (
        lacks_sizes
        and _uses_mrope(model_config)
        and not releases.has_positions(request, vllm_config)
    ):
        why = (
            "this model takes its positions (M-RoPE) from the sizes of the media, "
            "which only prefill has got"
        )
        return Inputs(items=own, missing_end=math.inf, why=f"{why}; give decode the same media")
    end = max((item.end for item in (*missing, *fakes)), default=0)
    why = (
        f"decode would have to compute positions before {end}, and only prefill has their media; "
        f"{REMEDY}"
    )
    return Inputs(items=sorted([*real, *missing]), missing_end=end, why=why)


def separate_cache(request: Request, media: Sequence[MediaItem]) -> None:
    """Salt a request's prefix cache, so that equal tokens with other media share no blocks."""
    described = identity.digest(None, (f"{item.offset}:{item.hash}" for item in media)).hex()
    request.cache_salt = f"kvpoll:{described}:{request.cache_salt or ''}"
    request.block_hashes.clear()
    request.update_block_hashes()


def _modified_ns(folder: str) -> int:
    """Return when an adapter's files were last written.

    A server that starts later would read them as they are now.
    """
    try:
        return max((file.stat().st_mtime_ns for file in Path(folder).glob("adapter_*")), default=0)
    except OSError:
        return 0


def _item(feature: MultiModalFeatureSpec) -> MediaItem:
    return MediaItem(
        offset=feature.mm_position.offset,
        length=feature.mm_position.length,
        hash=feature.mm_hash or feature.identifier,
    )


def _is_stand_in(feature: MultiModalFeatureSpec) -> bool:
    """Return whether an item consists of constant embeddings, as Dynamo gives them to decode."""
    fields = {} if feature.data is None else feature.data
    found = [
        field.data
        for key, field in fields.items()
        if key.endswith("_embeds") and torch.is_tensor(field.data)
    ]
    return any(tensor.numel() > 1 and bool(tensor.min() == tensor.max()) for tensor in found)


def placeholders_end(
    request: Request, vllm_config: VllmConfig, outside: Sequence[MediaItem] = ()
) -> int:
    """Return the position behind the last expanded item in a prompt's tokens, or 0.

    * outside: items that do not count.
    """
    tokens = request.prompt_token_ids or []
    marks = [mark for mark in _placeholder_tokens(vllm_config) if mark in tokens]
    if not marks:
        return 0
    tokens = list(tokens)
    for item in outside:
        tokens[item.offset : item.end] = [None] * item.length
    ends = range(len(tokens), EXPANDED_MIN - 1, -1)
    runs = [[mark] * EXPANDED_MIN for mark in marks]
    return next((end for end in ends if tokens[end - EXPANDED_MIN : end] in runs), 0)


def _placeholder_tokens(vllm_config: VllmConfig) -> list[int]:
    config = vllm_config.model_config.hf_config
    named = [getattr(config, key, None) for key in PLACEHOLDER_KEYS]
    return [token for token in named if type(token) is int]


def _uses_mrope(model_config: ModelConfig) -> bool:
    return bool(getattr(model_config, "uses_mrope", False))
