"""The kinds of cache that can be transferred, as a table, and which blocks of a request each one
needs.

To support another kind, add its row to ``KINDS``. A kind without a row is refused at startup. From
vLLM 0.36 on, a spec describes how it is split over TP ranks (``described_segments``), so only its
manager needs a row.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple, TypeVar

from kvpoll.engines.vllm.releases import Group
from kvpoll.runtime.pools.layout import SEGMENTS_MAX

T = TypeVar("T")


class Kind(NamedTuple):
    """One kind of cache.

    name: of its spec class before vLLM 0.35. managed: from 0.35 on, the names of its spec and
        manager classes.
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
    Kind("FullAttentionSpec", ("AttentionSpec under FullAttentionManager",), "prompt", "heads"),
    Kind(
        "MLAAttentionSpec",
        (
            "MLAAttentionSpec under FullAttentionManager",
            "SelfAddressedMLASpec under FullAttentionManager",
        ),
        "prompt",
        "latent",
    ),
    Kind(
        "SlidingWindowSpec",
        (
            "AttentionSpec under SlidingWindowManager",
            "AttentionSpec under DFlashSlidingWindowManager",
        ),
        "window",
        "heads",
    ),
    Kind(
        "SlidingWindowMLASpec", ("MLAAttentionSpec under SlidingWindowManager",), "window", "latent"
    ),
    Kind(
        "ChunkedLocalAttentionSpec",
        ("AttentionSpec under ChunkedLocalAttentionManager",),
        "window",
        "heads",
    ),
    Kind("CircularBufferSpec", ("AttentionSpec under CircularBufferManager",), "state", "heads"),
    Kind("MambaSpec", ("MambaSpec under MambaManager",), "state", "segments"),
    Kind("EncoderOnlyAttentionSpec", (), "prompt", "heads"),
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


def kind_of(group: Group, spec: Any) -> Kind | None:
    """The row of one layer's cache, or None."""
    found = BY_NAME.get(group.kind_of(spec))
    if (
        found is None
        and hasattr(spec, "slice_for_tp_transfer")
        and (found := BY_MANAGER.get(group.manager))
    ):
        bases = {each.__name__ for each in type(spec).__mro__}
        split: Any = (
            "segments"
            if "MambaSpec" in bases
            else "latent"
            if "MLAAttentionSpec" in bases
            else "heads"
        )
        return found._replace(split=split)
    return found


def unsupported(groups: Sequence[Group]) -> list[str]:
    """The caches that cannot be transferred, by vLLM's names."""
    unknown = sorted(
        {each.kind_of(spec) for each in groups for spec in each.distinct if not kind_of(each, spec)}
    )
    on_host = ["KV caches in host memory (turn HiSparse off)"] * any(
        each.is_on_host for each in groups
    )
    return [f"KV caches of type {name}" for name in unknown] + on_host


def keeps(group: Group) -> str:
    """What a group keeps. Its layers share its blocks, so they agree."""
    return _kinds(group)[0].keeps


def is_recurrent(group: Group) -> bool:
    """Does a group hold the state of Mamba or of linear attention?"""
    return any(kind.split == "segments" for kind in _kinds(group))


def _kinds(group: Group) -> list[Kind]:
    return [kind for spec in group.distinct if (kind := kind_of(group, spec))]


def held_back(vllm_config: Any, groups: Sequence[Group]) -> int:
    """How many tokens at the end of a prompt prefill leaves to decode.

    Decode always computes the last token. After that token, a sliding window has dropped a position
    that it needs, and a state would take it in twice. Multi-module MTP leaves its last positions
    unfinished.
    """
    is_partial = any(keeps(group) != "prompt" for group in groups)
    lookahead = (
        0
        if vllm_config.speculative_config is None
        else int(vllm_config.num_prefill_lookahead_tokens)
    )
    return max(int(is_partial), lookahead - 1)


class PromptBlocks:
    """Selects the blocks that hold a prompt's KV."""

    def __init__(self, groups: Sequence[Group]) -> None:
        self._groups = [(group, keeps(group) == "state") for group in groups]

    def __call__(self, lists: Sequence[list[T]], tokens: int) -> list[list[T]]:
        """Those of a request's blocks, by group, that hold its first ``tokens`` tokens."""
        return [
            blocks[: max(1, len(blocks) - group.scratch_blocks)][-1:]
            if is_state
            else blocks[: -(-tokens // group.block_size)]
            for (group, is_state), blocks in zip(self._groups, lists, strict=True)
        ]


def described_segments(spec: Any, pages: Any) -> tuple[int, ...]:
    """The bytes of each piece of a page that is split evenly over TP ranks, as the spec describes
    them; none if it does not, or if a piece is not made of heads. pages: the layer's cache as
    bytes, [blocks, heads, tokens, content].

    Each view of ``slice_for_tp_transfer`` is split along its dimension 1. One of size 1 can also
    stand for a part whose split vLLM does not know. A part of which ranks hold copies gives unequal
    totals, which ``mismatch`` refuses.
    """
    if not hasattr(spec, "slice_for_tp_transfer"):
        return ()
    pieces = []
    for view in spec.slice_for_tp_transfer(pages[:1]).values():
        heads, step = view.shape[1], view.stride(1)
        axes = [
            (size, stride)
            for size, stride in zip(view.shape[2:], view.stride()[2:], strict=True)
            if size > 1
        ]
        outer = [range(0, size * stride, stride) for size, stride in axes if stride > step]
        is_dense = math.prod(size for size, stride in axes if stride <= step) == step
        if heads == 1 or not is_dense or math.prod(map(len, outer)) > SEGMENTS_MAX:
            return ()
        first = view.storage_offset() - pages.storage_offset()
        pieces += [(first + sum(offsets), heads * step) for offsets in itertools.product(*outer)]
    starts, sizes = zip(*sorted(pieces), strict=True)
    is_gapless = starts == tuple(itertools.accumulate(sizes[:-1], initial=0))
    return sizes if is_gapless and len(sizes) <= SEGMENTS_MAX else ()


def is_made_of_heads(spec: Any, pages: Any) -> bool:
    """Does dimension 1 of a cache count its KV heads? pages: as in ``described_segments``."""
    if not hasattr(spec, "slice_for_tp_transfer"):
        return bool(pages.shape[1] == getattr(spec, "num_kv_heads", None))
    return [view.shape for view in spec.slice_for_tp_transfer(pages[:1]).values()] == [
        pages[:1].shape
    ]


def segments(spec: Any, is_dim_first: bool) -> tuple[int, ...]:
    """The bytes of each piece of a ``MambaSpec``'s page that is split evenly over TP ranks, for a
    spec that does not describe them; none if that is not known.

    The page is the convolution's state, [steps, projections] or transposed, and then the recurrent
    state.
    """
    values_at = VALUES_AT.get(spec.mamba_type.name)
    sizes = [
        math.prod(shape) * dtype.itemsize
        for shape, dtype in zip(spec.shapes, spec.dtypes, strict=True)
    ]
    is_plain = [len(shape) for shape in spec.shapes] == [2, 3] and sum(
        sizes
    ) == spec.state_content_size_bytes
    if values_at is None or spec.tp_replicated or not is_plain:
        return ()
    steps, width = spec.shapes[0][::-1] if is_dim_first else spec.shapes[0]
    values = math.prod(spec.shapes[1][:2])
    if width <= values or (width - values) % 2:
        return ()
    step = [
        (values if at == values_at else (width - values) // 2) * spec.dtypes[0].itemsize
        for at in range(3)
    ]
    return *([each * steps for each in step] if is_dim_first else step * steps), sizes[1]
