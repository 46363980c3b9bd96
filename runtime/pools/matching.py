"""Compares the layouts of a prefill and a decode rank, and pairs their cache groups.

A difference that passed unnoticed would give wrong tokens and no error. So each one is reported
with both values and the fix.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from kvpoll.runtime.pools.aux_row import UNSTAMPED_PREFILL
from kvpoll.runtime.pools.axes import misreading
from kvpoll.runtime.pools.layout import BLOCK_SIZE, DISTINCT_HEADS, PAGE_RATIO_MAX, Layout
from kvpoll.statemachine.groups import partners, unmatched

_OF_THE_MODEL: Final = (
    (
        "model",
        "model",
        "serve the same one with the same version and options of the engine on both sides",
    ),
    ("weights", "weights of the model", "serve the same model on both sides"),
)
_MUST_AGREE: Final = (
    ("kind", "attention kind", "serve the same model on both sides"),
    (
        "page_tokens",
        "page size (tokens)",
        "start both with the same --page-size (vLLM: --block-size)",
    ),
    ("dtype", "KV dtype", "start both with the same --kv-cache-dtype"),
    ("order", "page order", "use an attention backend of the same KV layout on both sides"),
    ("heads", "number of KV heads", "serve the same model on both sides"),
    ("head_dim", "head dimension", "serve the same model on both sides"),
    *_OF_THE_MODEL,
)
"""The fields that must be equal, each with its name in the message and the fix."""


def mismatch(prefill: Layout, decode: Layout) -> str | None:
    """Return why prefill's pages cannot be copied to this decode rank, and the fix; or None.

    Dtypes are compared by name, as in SGLang: an equal size is not enough.
    """
    if decode.stamped:
        if not prefill.stamped:
            return UNSTAMPED_PREFILL
        prefill = _without_weights(prefill, prefill.stamped)
    elif decode.weights and not prefill.weights:
        return (
            f"weights of the model cannot be compared: decode has {decode.weights}, and prefill "
            "names none; give both layouts weights=weights_digest(model_folder)"
        )
    problem = _differing_trait(prefill, decode) or unmatched(prefill.outline, decode.outline, False)
    if problem is not None:
        return problem
    for (_, source), (_, target) in paired(prefill, decode):
        problem = _group_mismatch(source, target)
        if problem is not None:
            names_group = source.name and prefill.more
            return f"cache group {source.name!r}: {problem}" if names_group else problem
    # The first group describes the whole model, and it need not be the same group on both sides.
    problem = _differing_value(prefill, decode, _OF_THE_MODEL)
    if problem is not None:
        return problem
    if bool(prefill.rows) != bool(decode.rows):
        return (
            f"aux rows differ: prefill has {prefill.rows}, decode has {decode.rows}; "
            "give both sides some, or neither"
        )
    return None


def paired(prefill: Layout, decode: Layout) -> list[tuple[tuple[int, Layout], tuple[int, Layout]]]:
    """Return the groups that both ranks have, each side as its first page number and its layout."""
    pairs = []
    partner_indices = partners(prefill.outline, decode.outline)
    for (source_first, source), partner in zip(prefill.groups, partner_indices, strict=True):
        if partner is not None:
            target_first, target = decode.groups[partner]
            source, target = _reconciled(source, target)
            pairs.append(((source_first, source), (target_first, target)))
    return pairs


def _reconciled(prefill: Layout, decode: Layout) -> tuple[Layout, Layout]:
    """Remove the differences between two groups that arise only because a rank has a single head.

    Its pages are the same bytes in either order. If both ranks have a single head, the orders must
    still match, because the pages may be opaque.
    """
    heads = _distinct_heads(prefill)
    needs_correction = prefill.heads != heads or decode.heads != heads
    if heads == _distinct_heads(decode) and needs_correction:
        prefill = replace(prefill, heads=heads)
        decode = replace(decode, heads=heads)
    only_one_has_single_head = (prefill.local_heads == 1) != (decode.local_heads == 1)
    if prefill.order != decode.order and only_one_has_single_head:
        order = decode.order if prefill.local_heads == 1 else prefill.order
        prefill = replace(prefill, order=order)
        decode = replace(decode, order=order)
    return prefill, decode


def _distinct_heads(group: Layout) -> int:
    """Return the trait ``DISTINCT_HEADS`` if it keeps the size of a page, and else ``heads``."""
    given = dict(group.traits).get(DISTINCT_HEADS, "")
    count = int(given) if given.isdecimal() else 0
    has_one_head = group.local_heads == 1 and group.kind != "mla" and not group.segments
    return count if has_one_head and count and group.tp_size % count == 0 else group.heads


def is_resharded(prefill: Layout, decode: Layout) -> bool:
    """Return whether this group is copied segment by segment."""
    return bool(prefill.segments and decode.segments) and prefill.tp_size != decode.tp_size


def _without_weights(layout: Layout, stamped: tuple[str, ...]) -> Layout:
    traits = tuple((name, value) for name, value in layout.traits if name not in stamped)
    more = tuple(_without_weights(each, stamped) for each in layout.more)
    return replace(layout, weights="", traits=traits, more=more)


def _differing_trait(prefill: Layout, decode: Layout) -> str | None:
    skipped = prefill.per_rank_traits if prefill.tp_size != decode.tp_size else ()
    if prefill.block_pages and decode.block_pages:
        skipped = (*skipped, BLOCK_SIZE)
    traits = {
        name: value for name, value in decode.traits if name not in (*skipped, DISTINCT_HEADS)
    }
    for name, value in prefill.traits:
        if traits.get(name, value) != value:
            return (
                f"{name} differs: prefill has {value}, decode has {traits[name]}; "
                "use the same on both sides"
            )
    return None


def _group_mismatch(prefill: Layout, decode: Layout) -> str | None:
    problem = (
        _differing_trait(prefill, decode)
        or _differing_field(prefill, decode)
        or _differing_split(prefill, decode)
    )
    if problem is not None or is_resharded(prefill, decode):
        return problem
    return misreading(prefill.geometry, decode.geometry)


def _differing_value(
    prefill: Layout, decode: Layout, fields: Iterable[tuple[str, str, str]]
) -> str | None:
    for name, what, fix in fields:
        ours = getattr(prefill, name)
        theirs = getattr(decode, name)
        if ours != theirs and "" not in (ours, theirs):
            return f"{what} differs: prefill has {ours}, decode has {theirs}; {fix}"
    return None


def _differing_field(prefill: Layout, decode: Layout) -> str | None:
    may_differ = ["heads", "head_dim"] if is_resharded(prefill, decode) else []
    if prefill.token_strips and prefill.token_strips == decode.token_strips:
        may_differ.append("page_tokens")
    fields = [field for field in _MUST_AGREE if field[0] not in may_differ]
    problem = _differing_value(prefill, decode, fields)
    if problem is not None:
        return problem
    ratio, remainder = divmod(decode.page_tokens, prefill.page_tokens)
    if remainder or ratio > PAGE_RATIO_MAX:
        return (
            f"page size (tokens) differs: prefill has {prefill.page_tokens}, decode has "
            f"{decode.page_tokens}; give decode the same size (vLLM: --block-size), or a multiple "
            f"of up to {PAGE_RATIO_MAX} times"
        )
    return None


def _differing_split(prefill: Layout, decode: Layout) -> str | None:
    """Compare how the two sides divide the cache among their TP and PP ranks."""
    ours = [size * prefill.tp_size for size in prefill.segments]
    theirs = [size * decode.tp_size for size in decode.segments]
    if ours and theirs and ours != theirs:
        text = (
            f"state segments differ: over all TP ranks prefill has {ours} bytes, "
            f"decode has {theirs}"
        )
        return f"{text}; serve the same model with the same TP size on both sides"
    few, many = sorted((prefill.tp_size, decode.tp_size))
    if many % few:
        return (
            f"TP size differs: prefill has {prefill.tp_size}, decode has {decode.tp_size}; "
            "one must divide the other"
        )
    lacking_layers = set(prefill.layers) - {*decode.layers, *prefill.optional_layers}
    lacking = ", ".join(map(str, sorted(lacking_layers)))
    if lacking:
        return (
            f"layers differ: decode lacks {lacking} of this prefill rank; give decode one stage, "
            "or prefill's split"
        )
    return None
