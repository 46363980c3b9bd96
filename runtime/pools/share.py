"""Which part of a decode rank's pages one prefill rank writes.

A prefill rank's *share* of a decode rank's page is what both of them keep: the layers that both
stages have, the heads that both TP ranks have, and all tokens. The shares of the prefill ranks that
a decode rank contacts (statemachine/mapping.py) tile its pages: every byte has exactly one writer,
so a wrong byte names its writer.

Two cases are special. MLA: TP ranks hold the same latent vectors; the first contacted one writes,
the others have no share. Replicated heads (TP beyond the number of KV heads): contacted ranks with
the same head divide the tokens of the page between them, where SGLang 0.5.23 lets each of them
write all of it.
"""

from __future__ import annotations

import functools
from itertools import accumulate
from typing import NamedTuple

from kvpoll.runtime.pools.layout import Layout
from kvpoll.statemachine.mapping import Sizes, map_ranks


class Share(NamedTuple):
    """What one prefill rank fills of each page of one decode rank.

    layers: global ids. source_head, target_head: where the slice begins among the heads that each
    rank keeps; heads: its width. token, tokens: first token of the page and how many.
    """

    layers: tuple[int, ...]
    source_head: int
    target_head: int
    heads: int
    token: int
    tokens: int


@functools.lru_cache(maxsize=1024)
def share(source: Layout, target: Layout) -> Share | None:
    """The share of prefill rank ``source`` in decode rank ``target``, or None when it writes
    nothing there.
    """
    mla = source.kind == "mla"
    mapping = map_ranks(Sizes(tp=source.tp_size), Sizes(tp=target.tp_size), target.tp_rank, mla=mla)
    writers = mapping.tp_ranks[:1] if mapping.has_dummies else mapping.tp_ranks
    first = max(source.first_head, target.first_head)
    heads = (
        min(source.first_head + source.local_heads, target.first_head + target.local_heads) - first
    )
    if source.tp_rank not in writers:
        return None
    alike = [rank for rank in writers if source.first_head_of(rank) == source.first_head]
    place = alike.index(source.tp_rank)
    begin, end = (source.page_tokens * each // len(alike) for each in (place, place + 1))
    if begin == end:
        return None
    return Share(
        source.layers,
        first - source.first_head,
        first - target.first_head,
        heads,
        begin,
        end - begin,
    )


def segment_shares(source: Layout, target: Layout) -> list[tuple[int, int, int]]:
    """The share of a group with ``segments``: of each one its offset in prefill's page, in
    decode's, and its bytes.
    """
    ranks = max(source.tp_size, target.tp_size)
    ours, theirs = (
        range(ranks * each.tp_rank // each.tp_size, ranks * (each.tp_rank + 1) // each.tp_size)
        for each in (source, target)
    )
    common = max(ours.start, theirs.start)  # counted in the ranks of the larger side
    if common not in ours or common not in theirs:
        return []
    sizes = map(min, source.segments, target.segments)
    starts = (accumulate(each.segments, initial=0) for each in (source, target))
    return [
        (here + (common - ours.start) * size, there + (common - theirs.start) * size, size)
        for size, here, there in zip(sizes, *starts, strict=False)
    ]
