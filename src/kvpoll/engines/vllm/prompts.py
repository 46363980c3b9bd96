"""What the KV of a prompt depends on, and which of those inputs a decode server lacks.

vLLM lets a router give decode the expanded token ids without the images, and Dynamo gives it
constant embeddings in their place. Decode can then use prefill's KV. It cannot compute those
positions itself: that gives wrong tokens.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch

from kvpoll.engines import identity
from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import params, releases
from kvpoll.engines.vllm.params import Item
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.spec import RELEASE
from kvpoll.spec.source import BadInput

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
    """The inputs of a request on decode.

    items: its own, and prefill's for those that it lacks. missing_end: decode cannot compute the
    positions before this one; 0 if it has every input. why: the cause, should it have to.
    """

    items: Sequence[Item]
    missing_end: float = 0
    why: str = ""


def items(request: Any) -> list[Item]:
    """A request's inputs other than tokens."""
    found = [_item(each) for each in releases.media(request)]
    return (
        found
        if releases.embeddings(request) is None
        else [*found, Item(0, len(request.prompt_embeds), EMBEDDINGS)]
    )


def adapter(request: Any) -> str:
    """A request's LoRA adapter as older peers have it in the digest; "" without one. Stamps compare
    its weights.
    """
    if (lora := releases.lora(request)) is None:
        return ""
    return identity.adapter(
        lora.lora_name, lora.lora_path, (lora.lora_int_id, _changed(lora.lora_path))
    )


def digest(request: Any, tokens: int, media: Sequence[Item], told: str = "") -> bytes:
    """A digest of everything that the KV of a request's first tokens depends on, beside the model.

    told: prefill's ``adapter``, if it is known. Decode's own files need not be like prefill's.
    """
    prompt, early = request.prompt_token_ids or (), getattr(request, "kvpoll_digest", None)
    if (
        early is not None
        and not media
        and early.prompt is prompt
        and early.tokens == tokens <= len(prompt)
    ):
        return bytes(early.digest)
    more: list[str | bytes] = [
        each.hash for each in media if each.offset < tokens and each.hash != EMBEDDINGS
    ]
    if releases.lora(request) is not None:
        more.append(told or adapter(request))
    if releases.embeddings(request) is not None:
        more.append(request.prompt_embeds[:tokens].contiguous().view(torch.uint8).numpy().tobytes())
    return identity.digest(prompt if len(prompt) == tokens else prompt[:tokens], more)


class _Early(NamedTuple):
    """The digest of the first tokens of a list. vLLM and other connectors may shorten, extend or
    replace that list.
    """

    prompt: list[int]
    tokens: int
    digest: bytes


def digest_in_input_thread(core: Any, role: str, held_back: int) -> None:
    """Have an ``EngineCore`` call ``digest_early`` for each new request. That thread runs during
    the forward pass.
    """

    def preprocess_and_digest(preprocess: Any, *arguments: Any, **more: Any) -> Any:
        found = preprocess(*arguments, **more)
        with logged("hashing a prompt"):
            digest_early(found[0], role, held_back)
        return found

    if releases.has(releases.INPUT_THREAD):
        PATCHES.around(core, "EngineCore.preprocess_add_request", preprocess_and_digest)


def digest_early(request: Any, role: str, held_back: int) -> None:
    """Keep the ``digest`` of a long text prompt with its request, if that asks for a transfer."""
    prompt = request.prompt_token_ids or []
    if len(prompt) < LONG_TOKENS or items(request) or releases.lora(request) is not None:
        return
    with suppress(BadInput):  # the scheduler's hook reports it
        asked = params.read(request.kv_transfer_params, role)
        if asked.sends or asked.loads:
            tokens = asked.covered(len(prompt), held_back)
            PATCHES.replace(
                request,
                "Request.kvpoll_digest",
                _Early(prompt, tokens, digest(request, tokens, ())),
            )


def inputs(request: Any, computed: Sequence[Item] | None, vllm_config: Any) -> Inputs:
    """Compare a request on decode with the items that prefill has computed. computed: None if they
    are not known.
    """
    own, model_config = items(request), vllm_config.model_config
    if computed is not None and not computed and not own:
        return Inputs(own)
    fakes = {_item(each) for each in releases.media(request) if _is_stand_in(each)}
    real = [each for each in own if each not in fakes]
    if computed is None:
        end = max(
            [
                0 if real or fakes else _placeholders_end(request, model_config),
                *(each.end for each in fakes),
            ]
        )
        why = (
            "the prompt has media that decode lacks, and kv_transfer_params do not describe "
            "them; pass on all that prefill returns, "
            f"which needs kvpoll 0.3.0 there (0.2.0 returns less; decode has {RELEASE})"
        )
        return Inputs(own, end, why)
    if not fakes and len(real) >= len(computed):
        return Inputs(own)
    offsets = {each.offset for each in real}
    missing = [each for each in computed if each.offset not in offsets]
    lacks_sizes = {each.offset for each in missing} - {each.offset for each in fakes}
    if (
        lacks_sizes
        and _places_by_shape(model_config)
        and not releases.has_positions(request, vllm_config)
    ):
        why = (
            "this model takes its positions (M-RoPE) from the sizes of the media, "
            "which only prefill has got"
        )
        return Inputs(own, math.inf, f"{why}; give decode the same media")
    end = max((each.end for each in (*missing, *fakes)), default=0)
    why = (
        f"decode would have to compute positions before {end}, and only prefill has their media; "
        f"{REMEDY}"
    )
    return Inputs(sorted([*real, *missing]), end, why)


def separate_cache(request: Any, media: Sequence[Item]) -> None:
    """Keep the blocks of a request apart from those of the same tokens with other media, in vLLM's
    prefix cache.
    """
    described = identity.digest(None, (f"{each.offset}:{each.hash}" for each in media)).hex()
    request.cache_salt = f"kvpoll:{described}:{request.cache_salt or ''}"
    request.block_hashes.clear()
    request.update_block_hashes()


def _changed(folder: str) -> int:
    """When an adapter's files were last written. A server that starts later would read them as they
    are now.
    """
    try:
        return max((each.stat().st_mtime_ns for each in Path(folder).glob("adapter_*")), default=0)
    except OSError:
        return 0


def _item(feature: Any) -> Item:
    return Item(
        feature.mm_position.offset,
        feature.mm_position.length,
        feature.mm_hash or feature.identifier,
    )


def _is_stand_in(feature: Any) -> bool:
    """Does this item consist of embeddings that all have one value?"""
    fields = {} if feature.data is None else feature.data
    found = [
        each.data
        for key, each in fields.items()
        if key.endswith("_embeds") and torch.is_tensor(each.data)
    ]
    return any(each.numel() > 1 and bool(each.min() == each.max()) for each in found)


def _placeholders_end(request: Any, model_config: Any) -> int:
    """The position behind the last expanded item in a prompt's tokens, or 0."""
    config, tokens = model_config.hf_config, request.prompt_token_ids or []
    marks = [
        mark
        for key in PLACEHOLDER_KEYS
        if type(mark := getattr(config, key, None)) is int and mark in tokens
    ]
    ends = range(len(tokens), EXPANDED_MIN - 1, -1) if marks else ()
    runs = [[mark] * EXPANDED_MIN for mark in marks]
    return next((end for end in ends if tokens[end - EXPANDED_MIN : end] in runs), 0)


def _places_by_shape(model_config: Any) -> bool:
    return bool(getattr(model_config, "uses_mrope", False))
