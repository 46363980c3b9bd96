"""Keeps the padding of a loaded window out of decode's prefix cache.

A prefill with another block size may have dropped the first tokens of decode's first block, and
sends padding in their place (``block_sizes``). The loaded request does not attend to those tokens,
but one that continues from a shorter prefix could:

    decode's blocks           |. . a b|c d e  |       the dots are padding
    the request's window            b c d e
    that of a hit behind b     . . a b

Prefill reports its block sizes with the KV. Until they are known, decode assumes the worst.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvpoll.engines.vllm import block_sizes, kinds
from kvpoll.engines.vllm.releases import Group
from kvpoll.engines.vllm.scheduler import Scheduler

if TYPE_CHECKING:
    from vllm.config import VllmConfig

SMALLEST_BLOCK: Final = 1
"""A prefill with this block size would drop the most tokens."""


class Padding:
    """Decides which blocks of a load's windows vLLM may cache."""

    def __init__(self, config: VllmConfig, groups: Sequence[Group], scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._own_sizes = block_sizes.of_windows(groups)
        self._block_size_by_group = {
            index: group.block_size
            for index, group in enumerate(groups)
            if kinds.keeps(group) == "window"
        }
        self._unfinished_tokens = kinds.unfinished_tokens(config)
        self._is_also_prefill = config.kv_transfer_config.kv_role == "kv_both"

    def before_load(self, rid: str, tokens: int) -> dict[int, int]:
        """Exclude each block that any prefill could pad. Returns the argument of ``after_load``."""
        hit_blocks = {}
        for group in self._block_size_by_group:
            hit_blocks[group] = self._scheduler.cached_blocks(rid, group)
            first = self._first_exact_block(group, tokens, SMALLEST_BLOCK)
            self._scheduler.cache_from(rid, group, max(hit_blocks[group], first))
        return hit_blocks

    def after_load(self, rid: str, tokens: int, hit_blocks: dict[int, int], reported: str) -> None:
        """Exclude only what this prefill has padded. Call it before vLLM caches the load.

        * hit_blocks: by group, how many of the request's blocks vLLM had counted as cached.
        * reported: prefill's ``block_sizes.of_windows``, ``block_sizes.EQUAL``, or "" if unknown.
        """
        for group, hits in hit_blocks.items():
            # The report does not say which of its sizes belongs to which window.
            firsts = [
                self._first_exact_block(group, tokens, size) for size in self._other_sizes(reported)
            ]
            self._scheduler.cache_from(rid, group, max([hits, *firsts]))

    def _other_sizes(self, reported: str) -> list[int]:
        """Return the block sizes with which prefill may have padded."""
        if reported in (block_sizes.EQUAL, self._own_sizes):
            return []
        sizes = reported.split(",")
        if all(re.fullmatch("[1-9][0-9]{0,8}", size) for size in sizes):
            return [int(size) for size in sizes]
        return [SMALLEST_BLOCK]

    def _first_exact_block(self, group: int, tokens: int, prefill_block: int) -> int:
        """Return the position of the first block in which no cache hit can attend to padding."""
        own_block = self._block_size_by_group[group]
        # Decode's draft lengthens its windows, which a prefill without that draft does not do.
        unneeded = self._scheduler.tokens_before_window(group, tokens + self._unfinished_tokens)
        first_token = unneeded - unneeded % prefill_block
        position, padded_tokens = divmod(first_token, own_block)
        if not padded_tokens:
            return position
        # The shortest hit that includes a block ends with it, and looks back the furthest.
        shortest_hit = (position + 1) * own_block
        is_attended = self._scheduler.tokens_before_window(group, shortest_hit) < first_token
        # A prefill would pass the padding on, to a decode whose hits may be shorter.
        return position + 1 if is_attended or self._is_also_prefill else position
