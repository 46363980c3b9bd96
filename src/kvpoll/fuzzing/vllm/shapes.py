"""The sizes of the model that vLLM runs, and how its heads are divided between the two sides."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from msgspec.structs import replace

from kvpoll.fuzzing.architecture import (
    FULL,
    LINEAR,
    OPTIONS,
    SLIDING,
    Architecture,
    Kind,
    chosen,
)
from kvpoll.fuzzing.case import PAGE_TOKENS, SIDES, Case, Topology

HEADS, HEAD_SIZE = 4, 32


def kv_heads(options: Collection[str]) -> int:
    """Those of the whole model. With more TP ranks than this, several have the same head."""
    return 1 if "one_head" in options else 4 if "mla" in options or "hybrid_mla" in options else 2


def architecture(case: Case) -> Architecture:
    """The layers of one pipeline stage."""
    found, special = chosen(case), list[Kind]((SLIDING, LINEAR))
    others = [kind for kind in special if OPTIONS[kind] in case.setup.options]
    # A wrong stride between the layers of a cache group shows only if the group has two.
    return replace(found, layer_types=found.layer_types or (*others, FULL) * 2)


def groups_max(case: Case) -> int:
    """The most cache groups that vLLM makes of the layers. They share one pool, which is sized by
    this.
    """
    counts = Counter(architecture(case).layer_types).values()
    return sum(-(-count // min(counts)) for count in counts)


def layer_count(case: Case) -> int:
    """Those of the whole model."""
    return len(architecture(case).layer_types) * max(
        case.topology.prefill.pp, case.topology.decode.pp
    )


def page_bytes(case: Case, side: str) -> int:
    """The KV of one page of tokens, in all layers and on all ranks of an engine."""
    options = case.setup.options
    heads = max(
        1 if {"mla", "hybrid_mla"} & {*options} else kv_heads(options),
        case.topology.engine(side).tp,
    )
    return layer_count(case) * heads * PAGE_TOKENS * HEAD_SIZE * 4


def head_copies(tp: int, options: Collection[str]) -> int:
    """Return how many of an engine's TP ranks have the same KV head."""
    is_latent = "mla" in options or "hybrid_mla" in options
    return tp if is_latent else max(1, tp // kv_heads(options))


def head_features(topology: Topology, options: Collection[str]) -> set[str]:
    """Return words for ``limits.CONFLICTS`` that say how the ranks divide the KV heads."""
    if "mla" in options:
        return set()
    sharing = (side for side in SIDES if topology.engine(side).tp > kv_heads(options))
    found = {f"{side} tp above the KV heads" for side in sharing}
    is_divided = kv_heads(options) > 1 or "mamba" in options
    if is_divided and topology.prefill.tp != topology.decode.tp:
        found.add("unequally divided heads")
    return found
