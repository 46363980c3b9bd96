"""The sizes of the model that vLLM runs, and how its heads are divided between the two sides."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from typing import Final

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

HEADS: Final = 4
HEAD_SIZE: Final = 32

HEAD_TOKEN_BYTES: Final = HEAD_SIZE * 4
"""The key and the value of one token in one head, in bfloat16."""


def has_mla(options: Collection[str]) -> bool:
    """Return whether the attention layers store a latent vector, which all TP ranks have whole."""
    return "mla" in options or "hybrid_mla" in options


def kv_heads(options: Collection[str]) -> int:
    """Return the KV heads of the whole model. With more TP ranks, several have the same head."""
    if "one_head" in options:
        return 1
    return 4 if has_mla(options) else 2


def architecture(case: Case) -> Architecture:
    """Return the layers of one pipeline stage."""
    stage = chosen(case)
    if stage.layer_types:
        return stage
    optional: tuple[Kind, ...] = (SLIDING, LINEAR)
    kinds = [kind for kind in optional if OPTIONS[kind] in case.setup.options]
    # A wrong stride between the layers of a cache group shows only if the group has two.
    return replace(stage, layer_types=(*kinds, FULL) * 2)


def groups_max(case: Case) -> int:
    """Return the most cache groups that vLLM makes of the layers. They share one pool."""
    layers_by_kind = Counter(architecture(case).layer_types).values()
    group_layers = min(layers_by_kind)
    return sum(math.ceil(layers / group_layers) for layers in layers_by_kind)


def layer_count(case: Case) -> int:
    """Return the layers of the whole model."""
    stages = max(case.topology.prefill.pp, case.topology.decode.pp)
    return len(architecture(case).layer_types) * stages


def page_bytes(case: Case, side: str) -> int:
    """Return the KV of one page of tokens, in all layers and on all ranks of an engine."""
    options = case.setup.options
    distinct_heads = 1 if has_mla(options) else kv_heads(options)
    stored_heads = max(distinct_heads, case.topology.engine(side).tp)
    return layer_count(case) * stored_heads * PAGE_TOKENS * HEAD_TOKEN_BYTES


def head_copies(tp: int, options: Collection[str]) -> int:
    """Return how many of an engine's TP ranks have the same KV head."""
    return tp if has_mla(options) else max(1, tp // kv_heads(options))


def head_features(topology: Topology, options: Collection[str]) -> set[str]:
    """Return the features for ``limits.CONFLICTS`` that say how the ranks divide the KV heads."""
    if "mla" in options:
        return set()
    sharing_sides = [side for side in SIDES if topology.engine(side).tp > kv_heads(options)]
    features = {f"{side} tp above the KV heads" for side in sharing_sides}
    is_divided = kv_heads(options) > 1 or "mamba" in options
    if is_divided and topology.prefill.tp != topology.decode.tp:
        features.add("unequally divided heads")
    return features
