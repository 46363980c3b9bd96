"""The kinds of cache that can be transferred, as a table, and which blocks of a request each one needs.

To support another kind, add its row to ``KINDS``. A kind without a row is refused at startup.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from kvpoll.engines.vllm.releases import Group


class Kind(NamedTuple):
    """One kind of cache.

    name: of its spec class before vLLM 0.35. managed: from 0.35 on, the names of its spec and manager classes.
    keeps: blocks for the whole "prompt", blocks for the "window" that the next token needs, or one block of "state".
    split: over TP ranks, by "heads"; not at all, as a "latent" vector; or by the "segments" of a recurrent state.
    """

    name: str
    managed: tuple[str, ...]
    keeps: Literal["prompt", "window", "state"]
    split: Literal["heads", "latent", "segments"]


KINDS: Final = (
    Kind("FullAttentionSpec", ("AttentionSpec under FullAttentionManager",), "prompt", "heads"),
    Kind(
        "MLAAttentionSpec",
        ("MLAAttentionSpec under FullAttentionManager", "SelfAddressedMLASpec under FullAttentionManager"),
        "prompt", "latent",
    ),
    Kind(
        "SlidingWindowSpec",
        ("AttentionSpec under SlidingWindowManager", "AttentionSpec under DFlashSlidingWindowManager"),
        "window", "heads",
    ),
    Kind("SlidingWindowMLASpec", ("MLAAttentionSpec under SlidingWindowManager",), "window", "latent"),
    Kind("ChunkedLocalAttentionSpec", ("AttentionSpec under ChunkedLocalAttentionManager",), "window", "heads"),
    Kind("CircularBufferSpec", ("AttentionSpec under CircularBufferManager",), "state", "heads"),
    Kind("MambaSpec", ("MambaSpec under MambaManager",), "state", "segments"),
    Kind("EncoderOnlyAttentionSpec", (), "prompt", "heads"),
)  # fmt: skip

BY_NAME: Final = {name: kind for kind in KINDS for name in (kind.name, *kind.managed)}

VALUES_AT: Final = {"MAMBA2": 0, "GDN_ATTN": 2}
"""By ``mamba_type``: which of the three projections in the convolution's state is the one that the recurrent state
has heads of. The other two are equally wide: B and C in Mamba2, queries and keys in gated delta networks.
"""


class Block(NamedTuple):
    """One block of a request. end: the position behind its last token; for a state, infinity."""

    end: float
    group: int
    number: int


def unsupported(groups: Sequence[Group]) -> list[str]:
    """The caches that cannot be transferred, by vLLM's names."""
    unknown = sorted({name for group in groups for name in group.kinds} - BY_NAME.keys())
    on_host = ["KV caches in host memory (turn HiSparse off)"] * any(each.is_on_host for each in groups)
    return [f"KV caches of type {name}" for name in unknown] + on_host


def keeps(group: Group) -> str:
    """What a group keeps. Its layers share its blocks, so they agree."""
    return BY_NAME[min(group.kinds)].keeps


def held_back(vllm_config: Any, groups: Sequence[Group]) -> int:
    """How many tokens at the end of a prompt prefill leaves to decode.

    Decode always computes the last token. After that token, a sliding window has dropped a position that it needs, and
    a state would take it in twice. Multi-module MTP leaves its last positions unfinished.
    """
    is_partial = any(keeps(group) != "prompt" for group in groups)
    return max(int(is_partial), int(vllm_config.num_prefill_lookahead_tokens) - 1)


def prompt_blocks(groups: Sequence[Group], lists: Sequence[Sequence[int | None]], tokens: int) -> list[Block]:
    """The blocks that hold the first ``tokens`` tokens, in order of their ends. lists: a request's blocks by group,
    with None for those to leave out.
    """
    found = []
    for at, (group, numbers) in enumerate(zip(groups, lists, strict=True)):
        if keeps(group) == "state":
            state = numbers[: max(1, len(numbers) - group.scratch_blocks)][-1:]
            found += [Block(math.inf, at, number) for number in state if number is not None]
        else:
            used = enumerate(numbers[: -(-tokens // group.block_size)], 1)
            found += [Block(count * group.block_size, at, number) for count, number in used if number is not None]
    return sorted(found)


def segments(spec: Any, is_dim_first: bool) -> tuple[int, ...]:
    """The bytes of each piece of a ``MambaSpec``'s page that is split evenly over TP ranks; none if that is not known.

    The page is the convolution's state, [steps, projections] or transposed, and then the recurrent state.
    """
    values_at = VALUES_AT.get(spec.mamba_type.name)
    sizes = [math.prod(shape) * dtype.itemsize for shape, dtype in zip(spec.shapes, spec.dtypes, strict=True)]
    is_plain = [len(shape) for shape in spec.shapes] == [2, 3] and sum(sizes) == spec.state_content_size_bytes
    if values_at is None or spec.tp_replicated or not is_plain:
        return ()
    steps, width = spec.shapes[0][::-1] if is_dim_first else spec.shapes[0]
    values = math.prod(spec.shapes[1][:2])
    if width <= values or (width - values) % 2:
        return ()
    step = [(values if at == values_at else (width - values) // 2) * spec.dtypes[0].itemsize for at in range(3)]
    return *([each * steps for each in step] if is_dim_first else step * steps), sizes[1]
