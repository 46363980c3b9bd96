"""Lets several of prefill's pages fill one larger page of decode (``Layout.token_strips``).

The ranks pair the n-th page that prefill sends with the n-th that decode has published. So when
decode's list arrives, prefill repeats each page in it once for every page of its own that fits.
The plan then puts each repetition at the next tokens of that page:

    decode publishes    7           3
    prefill pairs       7  7  7  7  3  3  3  3
    with its pages      a  b  c  d  e  f  g  h

Decode and the messages are as with equal sizes, and both sides hold their real pages.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import numpy as np

from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.matching import mismatch, paired
from kvpoll.runtime.pools.page_list import page_list
from kvpoll.runtime.pools.share import Pieces, Share
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.groups import Pages


class SizeDifferences(NamedTuple):
    """The groups in which a decode rank's pages or blocks have another size than prefill's.

    * ratios: by the range of decode's page numbers, how many of prefill's pages fill one.
    * block_pages: by prefill's name of the group, how many of its pages fill a block of decode.
    """

    ratios: dict[range, int]
    block_pages: dict[str, int]

    def repeated(self, published: Pages, pages_max: int) -> Pages:
        """Return decode's pages with their repetitions, but no more than ``pages_max`` in all."""
        pages = np.asarray(published, np.int32)
        counts = np.ones(len(pages), np.int64)
        for group, ratio in self.ratios.items():
            counts[(pages >= group.start) & (pages < group.stop)] = ratio
        # The limit is applied first, because a peer chooses both the list and the ratio.
        ends = np.minimum(np.cumsum(counts), pages_max)
        return page_list(np.repeat(pages, np.diff(ends, prepend=0)))


def differences(prefill: Layout, encoded_decode: bytes) -> SizeDifferences:
    """Compare the sizes of two layouts. If they do not fit, the check of the request says why."""
    found = SizeDifferences(ratios={}, block_pages={})
    try:
        decode = Layout.from_bytes(encoded_decode)
        if mismatch(prefill, decode):
            return found
    except BadInput:
        return found
    for (_, source), (first_page, target) in paired(prefill, decode):
        ratio = ratio_of(source, target)
        if ratio > 1:
            found.ratios[range(first_page, first_page + target.pages)] = ratio
        block_pages = ratio * target.block_pages
        have_blocks = source.block_pages and target.block_pages
        if have_blocks and block_pages != source.block_pages:
            found.block_pages[source.name] = block_pages
    return found


def ratio_of(source: Layout, target: Layout) -> int:
    """Return how many of prefill's pages fill one of decode's, for two groups that fit."""
    return target.page_tokens // source.page_tokens


def without_repetitions(target_pages: Integers, ratio: int) -> Integers:
    """Return each of decode's pages once. Raises BadInput if one would be filled only in part."""
    distinct = target_pages[::ratio].copy()
    if not np.array_equal(np.repeat(distinct, ratio), target_pages):
        raise BadInput(
            f"pages: {ratio} of prefill's fill one of decode's; "
            f"send a multiple of {ratio} at a time"
        )
    return distinct


def pieces(source: Layout, target: Layout, part: Share, position: int) -> list[Pieces]:
    """Return what a rank copies of the page that is at this position within decode's."""
    shift = position * source.page_tokens
    find = _head_major_pieces if source.order == "HND" else _token_major_pieces
    by_size = defaultdict(list)
    for source_offset, target_offset, nbytes in find(source, target, part, shift):
        by_size[nbytes].append((source_offset, target_offset))
    found = []
    for nbytes, pairs in by_size.items():
        source_offsets, target_offsets = np.array(pairs, np.int64).T.copy()
        found.append(Pieces(source=source_offsets, target=target_offsets, nbytes=nbytes))
    return found


def _head_major_pieces(
    source: Layout, target: Layout, part: Share, shift: int
) -> Iterator[tuple[int, int, int]]:
    """Yield one piece for each strip of each head. Tokens lie ``shift`` later in decode's page."""
    # These count the bytes of one token in all earlier strips.
    source_before = part.source_head * source.head_bytes
    target_before = part.target_head * target.head_bytes
    for _, (count, width) in product(range(part.heads), source.token_strips):
        for _ in range(count):
            source_offset = source_before * source.page_tokens + part.token * width
            target_offset = target_before * target.page_tokens + (shift + part.token) * width
            yield source_offset, target_offset, part.tokens * width
            source_before += width
            target_before += width


def _token_major_pieces(
    source: Layout, target: Layout, part: Share, shift: int
) -> Iterator[tuple[int, int, int]]:
    """Yield one piece for each token, or a single one if both ranks have the same heads."""
    width = source.head_bytes
    has_all_heads = part.heads == source.local_heads == target.local_heads
    tokens_per_piece = part.tokens if has_all_heads else 1
    for token in range(part.token, part.token + part.tokens, tokens_per_piece):
        source_offset = (token * source.local_heads + part.source_head) * width
        target_offset = ((shift + token) * target.local_heads + part.target_head) * width
        yield source_offset, target_offset, tokens_per_piece * part.heads * width
