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
from typing import NamedTuple

from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.transports.interface import Offsets
from kvpoll.statemachine.mapping import Sizes, map_ranks


class Share(NamedTuple):
    """What one prefill rank fills of each page of one decode rank.

    * layers: the global ids.
    * source_head, target_head: where the slice begins among the heads that each rank keeps.
    * heads: how many heads it has.
    * token, tokens: its first token within the page, and how many it has.
    """

    layers: tuple[int, ...]
    source_head: int
    target_head: int
    heads: int
    token: int
    tokens: int


class Pieces(NamedTuple):
    """Equally long ranges of a share, by their offsets within prefill's page and decode's."""

    source: Offsets
    target: Offsets
    nbytes: int


@functools.lru_cache(maxsize=1024)
def share(source: Layout, target: Layout) -> Share | None:
    """Return a prefill rank's share in a decode rank, or None if it writes nothing there."""
    mla = source.kind == "mla"
    mapping = map_ranks(Sizes(tp=source.tp_size), Sizes(tp=target.tp_size), target.tp_rank, mla=mla)
    writers = mapping.tp_ranks[:1] if mapping.has_dummies else mapping.tp_ranks
    if source.tp_rank not in writers:
        return None

    replicas = [rank for rank in writers if source.first_head_of(rank) == source.first_head]
    replica = replicas.index(source.tp_rank)
    first_token = source.page_tokens * replica // len(replicas)
    end_token = source.page_tokens * (replica + 1) // len(replicas)
    if first_token == end_token:
        return None

    first_head = max(source.first_head, target.first_head)
    end_head = min(source.first_head + source.local_heads, target.first_head + target.local_heads)
    return Share(
        layers=source.layers,
        source_head=first_head - source.first_head,
        target_head=first_head - target.first_head,
        heads=end_head - first_head,
        token=first_token,
        tokens=end_token - first_token,
    )


def segment_shares(source: Layout, target: Layout) -> list[tuple[int, int, int]]:
    """Return for each segment the share's offset in prefill's page, in decode's, and its bytes."""
    # Each segment has one shard for each rank of the side with the larger TP size.
    shards = max(source.tp_size, target.tp_size)
    ours = _shards_of(source, shards)
    theirs = _shards_of(target, shards)
    common = max(ours.start, theirs.start)
    if common not in ours or common not in theirs:
        return []
    shares = []
    source_start = 0
    target_start = 0
    for source_bytes, target_bytes in zip(source.segments, target.segments, strict=False):
        shard_bytes = min(source_bytes, target_bytes)
        source_offset = source_start + (common - ours.start) * shard_bytes
        target_offset = target_start + (common - theirs.start) * shard_bytes
        shares.append((source_offset, target_offset, shard_bytes))
        source_start += source_bytes
        target_start += target_bytes
    return shares


def _shards_of(layout: Layout, shards: int) -> range:
    first = shards * layout.tp_rank // layout.tp_size
    end = shards * (layout.tp_rank + 1) // layout.tp_size
    return range(first, end)
