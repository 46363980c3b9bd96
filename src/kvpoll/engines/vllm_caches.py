"""vLLM's KV caches as a kvpoll pool, and its blocks as pages.

vLLM has groups of layers (full attention, sliding window, Mamba state), and a request has a list of blocks in each.
The layers of a group whose caches have the same shape become one group of the ``Layout``. A block is one page in each
of these, or several where the attention kernel divides blocks.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import torch
from vllm.model_executor.models.utils import extract_layer_index
from vllm.v1.kv_cache_interface import is_quantized_kv_cache

from kvpoll.engines import identity, vllm_releases
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.runtime.pools.layout import LAYERS_MAX
from kvpoll.spec.source import BadInput

ROWS: Final = 1024
"""Requests of a worker that can be under way at once."""

DRAFT: Final = "draft_model."
"""How the layer names of a separate draft model begin. It counts its layers from 0 again."""

WHOLE: Final = ("FullAttentionSpec", "MLAAttentionSpec")
PARTIAL: Final = ("SlidingWindowSpec", "ChunkedLocalAttentionSpec", "MambaSpec")
"""The supported kinds of cache: those that keep the whole prompt, and those that keep what the next token needs."""


class Block(NamedTuple):
    """One block of a request. end: the position behind its last token; for Mamba's state, infinity."""

    end: float
    group: int
    number: int


def _kinds(config: Any) -> set[str]:
    return {kind for group in vllm_releases.groups(config) for kind in group.kinds}


def unsupported(config: Any) -> list[str]:
    """The kinds of cache in a ``KVCacheConfig`` that cannot be transferred, by vLLM's names."""
    found = [
        f"KV caches of type {kind}" for kind in sorted(_kinds(config) - {*WHOLE, *PARTIAL, "EncoderOnlyAttentionSpec"})
    ]
    return found + ["KV caches in host memory (HiSparse)"] * any(
        each.is_on_host for each in vllm_releases.groups(config)
    )


def held_back(vllm_config: Any, config: Any) -> int:
    """How many tokens at the end of a prompt prefill leaves to decode.

    Decode always computes the last token. After that token, a sliding window has dropped a position that it needs, and
    a Mamba state would take it in twice. Multi-module MTP leaves its last positions unfinished.
    """
    return max(int(not _kinds(config).isdisjoint(PARTIAL)), int(vllm_config.num_prefill_lookahead_tokens) - 1)


def prompt_blocks(
    groups: Sequence[vllm_releases.Group], lists: Sequence[Sequence[int | None]], tokens: int
) -> list[Block]:
    """The blocks that hold the first ``tokens`` tokens, in order of their ends. lists: a request's blocks by group,
    with None for those to leave out.

    What decode has cached is a prefix in every group, so the blocks that it lacks are the last ones of this order.
    """
    found = []
    for at, (group, numbers) in enumerate(zip(groups, lists, strict=True)):
        if "MambaSpec" in group.kinds:
            state = numbers[: max(1, len(numbers) - group.scratch_blocks)][-1:]
            found += [Block(math.inf, at, number) for number in state if number is not None]
        else:
            used = enumerate(numbers[: -(-tokens // group.block_size)], 1)
            found += [Block(count * group.block_size, at, number) for count, number in used if number is not None]
    return sorted(found)


class _Part(NamedTuple):
    """One group of the layout. group: vLLM's. first: the number of its first page. ratio: its pages per block."""

    group: int
    first: int
    ratio: int


class Caches:
    """The caches of one worker. tensors: by layer name, [kernel blocks, heads of this rank, tokens, content].

    model: its identity, to which the traits of the caches are added. Raises BadInput for what cannot be transferred.
    """

    def __init__(
        self, tensors: Mapping[str, Any], vllm_config: Any, config: Any, model: identity.Identity, tp: tuple[int, int]
    ) -> None:
        self._tp, self._model = tp, vllm_config.model_config
        self._draft = getattr(vllm_config.speculative_config, "draft_model_config", None) or self._model
        self._parts: list[_Part] = []
        self._planes: dict[tuple[int, str], Any] = {}
        self._traits = {"block size (--block-size)": str(vllm_config.cache_config.block_size)}
        alike = self._sort(tensors, config)
        numbers = _layer_numbers([name for names in alike.values() for name in names])
        layouts = []
        for group, shape in sorted(alike, key=lambda key: (key[0], min(numbers[name] for name in alike[key]))):
            views = alike[group, shape]
            layouts.append(replace(shape, layers=tuple(sorted(numbers[name] for name in views))))
            first = sum(each.pages for each in layouts[:-1])
            self._parts.append(_Part(group, first, max(1, shape.pages // config.num_blocks)))
            self._planes |= {(numbers[name], shape.parts[0]): view for name, view in views.items()}
        kind = vllm_config.cache_config.cache_dtype.removesuffix("_e4m3")
        quantized = f"{kind} KV, " if is_quantized_kv_cache(kind) else ""
        self._layout = replace(
            layouts[0], more=tuple(layouts[1:]), rows=ROWS, row_bytes=ROW_BYTES + identity.DIGEST_BYTES,
            model=f"{self._model.get_total_num_hidden_layers()} layers, {quantized}vLLM {vllm_releases.version()}",
            weights=model.weights, traits=(*model.traits, *self._traits.items()),
        )  # fmt: skip

    def pool(self) -> KVPool:
        """vLLM's own tensors as a pool, with new aux rows."""
        return KVPool.adopt(self._layout, self._planes)

    def pages(self, blocks: Iterable[Block]) -> list[int]:
        """The pages of these blocks, in their order."""
        return [
            part.first + block.number * part.ratio + piece
            for block in blocks for part in self._parts if part.group == block.group for piece in range(part.ratio)
        ]  # fmt: skip

    def _sort(self, tensors: Mapping[str, Any], config: Any) -> dict[tuple[int, Layout], dict[str, Any]]:
        """The tensors by vLLM's group and by shape. A layer that uses another one's cache is left out."""
        alike: dict[tuple[int, Layout], dict[str, Any]] = {}
        for at, group in enumerate(vllm_releases.groups(config)):
            specs = group.specs
            if not specs:
                raise BadInput(
                    "KvpollConnector does not support a pipeline stage that lacks one of the model's kinds of layer; "
                    "use fewer stages, or move layers with VLLM_PP_LAYER_PARTITION"
                )
            names = [name for name in specs if name in tensors]
            for name in {tensors[name].data_ptr(): name for name in reversed(names)}.values():
                shape, view = self._describe(name, tensors[name], specs[name])
                alike.setdefault((at, shape), {})[name] = view
        return alike

    def _describe(self, name: str, tensor: Any, spec: Any) -> tuple[Layout, Any]:
        """The layout of one layer's cache, and the tensor in that layout's dtype."""
        if tensor.ndim != 4 or not tensor[0].is_contiguous():
            form = f"shape {tuple(tensor.shape)} and strides {tensor.stride()}"
            raise BadInput(f"KvpollConnector does not support this attention backend: {name} has a cache of {form}")
        (rank, size), (pages, heads, tokens, content) = self._tp, tensor.shape
        kind, dtype = type(spec).__name__, str(tensor.dtype).removeprefix("torch.")
        if kind == "MLAAttentionSpec" and heads == 1:
            return Layout((0,), pages, tokens, 1, content, dtype, "mla", "HND", rank, size), tensor
        if kind != "MambaSpec" and spec.num_head_slots in (None, spec.num_kv_heads):
            total = heads * size if heads > 1 else min(size, self._total_heads(name))
            return Layout((0,), pages, tokens, total, content, dtype, "kv", "HND", rank, size), tensor
        # The axis does not count heads, so each rank's page is copied whole.
        what = "Mamba state" if kind == "MambaSpec" else "packed KV"
        self._traits[f"TP size ({what} cannot be resharded)"] = str(size)
        if kind == "MambaSpec":
            self._traits["Mamba state"] = identity.described({"shapes": spec.shapes, "dtypes": spec.dtypes})
        whole = Layout((0,), pages, 1, size, tensor[0].nbytes, "uint8", "kv", "HND", rank, size)
        return whole, tensor.view(torch.uint8)

    def _total_heads(self, name: str) -> int:
        """The KV heads of the model that a layer belongs to."""
        return int((self._draft if name.startswith(DRAFT) else self._model).get_total_num_kv_heads())


def _layer_numbers(names: list[str]) -> dict[str, int]:
    """A number for each cache that is the same on all ranks: its layer's, or if layers have several, a hash."""
    try:
        numbers = {name: extract_layer_index(name) + LAYERS_MAX * name.startswith(DRAFT) for name in names}
    except AssertionError:
        numbers = {}
    if len(set(numbers.values())) < len(names):
        return {name: zlib.crc32(name.encode()) >> 1 for name in names}
    return numbers
