"""The kinds of cache that can be transferred, and which blocks of a request each one needs.

To support another kind, add its row to ``KINDS``. A kind without a row is refused at startup. From
vLLM 0.36 on, a spec describes how it is split over TP ranks (``described_segments``), so only its
manager needs a row.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeVar

from kvpoll.engines.vllm.releases import Group
from kvpoll.runtime.pools.layout import SEGMENTS_MAX

if TYPE_CHECKING:
    import torch
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheSpec


T = TypeVar("T")


class Kind(NamedTuple):
    """Describes one kind of cache.

    name: the name of its spec class before vLLM 0.35.
    managed: from 0.35 on, the names of its spec and manager classes.
    keeps: blocks for the whole "prompt", blocks for the "window" that the next token needs, or one
        block of "state".
    split: over TP ranks, by "heads"; not at all, as a "latent" vector; or by the "segments" of a
        recurrent state.
    """

    name: str
    managed: tuple[str, ...]
    keeps: Literal["prompt", "window", "state"]
    split: Literal["heads", "latent", "segments"]


KINDS: Final = (
    Kind(
        name="FullAttentionSpec",
        managed=("AttentionSpec under FullAttentionManager",),
        keeps="prompt",
        split="heads",
    ),
    Kind(
        name="MLAAttentionSpec",
        managed=(
            "MLAAttentionSpec under FullAttentionManager",
            "SelfAddressedMLASpec under FullAttentionManager",
        ),
        keeps="prompt",
        split="latent",
    ),
    Kind(
        name="SlidingWindowSpec",
        managed=(
            "AttentionSpec under SlidingWindowManager",
            "AttentionSpec under DFlashSlidingWindowManager",
        ),
        keeps="window",
        split="heads",
    ),
    Kind(
        name="SlidingWindowMLASpec",
        managed=("MLAAttentionSpec under SlidingWindowManager",),
        keeps="window",
        split="latent",
    ),
    Kind(
        name="ChunkedLocalAttentionSpec",
        managed=("AttentionSpec under ChunkedLocalAttentionManager",),
        keeps="window",
        split="heads",
    ),
    Kind(
        name="CircularBufferSpec",
        managed=("AttentionSpec under CircularBufferManager",),
        keeps="state",
        split="heads",
    ),
    Kind(
        name="MambaSpec", managed=("MambaSpec under MambaManager",), keeps="state", split="segments"
    ),
    Kind(name="EncoderOnlyAttentionSpec", managed=(), keeps="prompt", split="heads"),
)

BY_NAME: Final = {name: kind for kind in KINDS for name in (kind.name, *kind.managed)}

BY_MANAGER: Final = {
    name.rpartition(" ")[2]: kind for kind in reversed(KINDS) for name in kind.managed
}
"""The first row of each manager."""

VALUES_AT: Final = {"MAMBA2": 0, "GDN_ATTN": 2}
"""By ``mamba_type``: which of the three projections in the convolution's state is the one that the
recurrent state has heads of. The other two are equally wide: B and C in Mamba2, queries and keys in
gated delta networks.
"""


Blocks = list[list[int]]
"""The numbers of a request's blocks in each group, in prompt order. Plain lists, since vLLM pickles
them.
"""


def kind_of(group: Group, spec: KVCacheSpec) -> Kind | None:
    """Return the row of one layer's cache, or None."""
    by_name = BY_NAME.get(group.kind_of(spec))
    if by_name is not None or not hasattr(spec, "slice_for_tp_transfer"):
        return by_name
    # This spec describes its own split, so it is enough to know its manager.
    by_manager = BY_MANAGER.get(group.manager)
    if by_manager is None:
        return None
    bases = {base.__name__ for base in type(spec).__mro__}
    if "MambaSpec" in bases:
        return by_manager._replace(split="segments")
    if "MLAAttentionSpec" in bases:
        return by_manager._replace(split="latent")
    return by_manager._replace(split="heads")


def unsupported(groups: Sequence[Group]) -> list[str]:
    """Return the caches that cannot be transferred, by vLLM's names."""
    unknown = {
        group.kind_of(spec)
        for group in groups
        for spec in group.distinct
        if not kind_of(group, spec)
    }
    names = [f"KV caches of type {name}" for name in sorted(unknown)]
    if any(group.is_on_host for group in groups):
        names.append("KV caches in host memory (turn HiSparse off)")
    return names


def keeps(group: Group) -> str:
    """Return what a group keeps. Its layers share its blocks, so they agree."""
    return _kinds(group)[0].keeps


def is_recurrent(group: Group) -> bool:
    """Return whether a group holds the state of Mamba or of linear attention."""
    return any(kind.split == "segments" for kind in _kinds(group))


def _kinds(group: Group) -> list[Kind]:
    return [kind for spec in group.distinct if (kind := kind_of(group, spec))]


def held_back(vllm_config: VllmConfig, groups: Sequence[Group]) -> int:
    """Return how many tokens at the end of a prompt prefill leaves to decode.

    Decode always computes the last token. After that token, a sliding window has dropped a position
    that it needs, and a state would take it in twice. Multi-module MTP leaves its last positions
    unfinished.
    """
    has_window_or_state = any(keeps(group) != "prompt" for group in groups)
    tokens = 1 if has_window_or_state else 0
    return max(tokens, unfinished_tokens(vllm_config))


def unfinished_tokens(vllm_config: VllmConfig) -> int:
    """Return how many of its last positions a multi-module MTP computes again in a later step."""
    if vllm_config.speculative_config is None:
        return 0
    return max(0, int(vllm_config.num_prefill_lookahead_tokens) - 1)


class PromptBlocks:
    """Selects the blocks that hold a prompt's KV."""

    def __init__(self, groups: Sequence[Group]) -> None:
        self._groups = [(group, keeps(group) == "state") for group in groups]

    def __call__(self, lists: Sequence[list[T]], tokens: int) -> list[list[T]]:
        """Return a request's blocks, by group, that hold its first ``tokens`` tokens."""
        selected = []
        for (group, is_state), blocks in zip(self._groups, lists, strict=True):
            if is_state:
                # The running state is in the last block before the slots for speculation.
                end = max(1, len(blocks) - group.scratch_blocks)
                selected.append(blocks[end - 1 : end])
            else:
                selected.append(blocks[: math.ceil(tokens / group.block_size)])
        return selected


def described_segments(spec: KVCacheSpec, pages: torch.Tensor) -> tuple[int, ...]:
    """Return the size in bytes of each piece of a page that is split evenly over TP ranks.

    The result is empty if the spec does not describe the pieces, or if one is not made of heads.
    ``pages`` is the layer's cache as bytes: [blocks, heads, tokens, content].

    Each view of ``slice_for_tp_transfer`` is split along its dimension 1. One of size 1 can also
    stand for a part whose split vLLM does not know. A part of which ranks hold copies gives unequal
    totals, which ``mismatch`` refuses.
    """
    if not hasattr(spec, "slice_for_tp_transfer"):
        return ()
    pieces = []
    for view in spec.slice_for_tp_transfer(pages[:1]).values():
        heads = view.shape[1]
        step = view.stride(1)
        axes = [
            (size, stride)
            for size, stride in zip(view.shape[2:], view.stride()[2:], strict=True)
            if size > 1
        ]
        # An axis outside the heads repeats the piece. Those inside must fill one head without gaps.
        outer = [range(0, size * stride, stride) for size, stride in axes if stride > step]
        is_dense = math.prod(size for size, stride in axes if stride <= step) == step
        if heads == 1 or not is_dense or math.prod(map(len, outer)) > SEGMENTS_MAX:
            return ()
        first = view.storage_offset() - pages.storage_offset()
        pieces += [(first + sum(offsets), heads * step) for offsets in itertools.product(*outer)]
    starts, sizes = zip(*sorted(pieces), strict=True)
    is_gapless = starts == tuple(itertools.accumulate(sizes[:-1], initial=0))
    return sizes if is_gapless and len(sizes) <= SEGMENTS_MAX else ()


def is_made_of_heads(spec: KVCacheSpec, pages: torch.Tensor) -> bool:
    """Return whether dimension 1 of a cache, given as bytes, counts its KV heads."""
    if not hasattr(spec, "slice_for_tp_transfer"):
        return bool(pages.shape[1] == getattr(spec, "num_kv_heads", None))
    page = pages[:1]
    shapes = [view.shape for view in spec.slice_for_tp_transfer(page).values()]
    return shapes == [page.shape]


def segments(spec: KVCacheSpec, is_dim_first: bool) -> tuple[int, ...]:
    """Derive ``described_segments`` for a ``MambaSpec`` that has no description. Empty if unknown.

    The page is the convolution's state, [steps, projections] or transposed, and then the recurrent
    state.
    """
    values_at = VALUES_AT.get(spec.mamba_type.name)
    sizes = [
        math.prod(shape) * dtype.itemsize
        for shape, dtype in zip(spec.shapes, spec.dtypes, strict=True)
    ]
    dimensions = [len(shape) for shape in spec.shapes]
    is_plain = dimensions == [2, 3] and sum(sizes) == spec.state_content_size_bytes
    if values_at is None or spec.tp_replicated or not is_plain:
        return ()
    steps, width = spec.shapes[0][::-1] if is_dim_first else spec.shapes[0]
    values = math.prod(spec.shapes[1][:2])
    if width <= values or (width - values) % 2:
        return ()
    channels = [(width - values) // 2] * 3
    channels[values_at] = values
    one_step = [count * spec.dtypes[0].itemsize for count in channels]
    # With channels first, a projection is one piece for all steps. Otherwise each step has three.
    convolution = [nbytes * steps for nbytes in one_step] if is_dim_first else one_step * steps
    return (*convolution, sizes[1])
