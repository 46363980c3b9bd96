"""Works out which cache hits prefill's HiCache owes.

SGLang's flush empties the host pool too. So other prompts push the stored one out of the device.
"""

from __future__ import annotations

import math
from typing import Final

from kvpoll.fuzzing.case import PAGE_TOKENS, PROMPT_MAX, Case
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.sglang import options

CACHED_TOKENS: Final = 64
"""The whole pages of the stored prompt."""

TAIL_TOKENS: Final = 4
"""A prompt has a few more tokens than whole pages, because the engine computes at least one."""

POOL_PAGES: Final = range(10, 41)
"""The sizes of the device's pool for which a hit is owed.

The host pool is twice as large. A smaller one may lose the prompt too, and a larger one is slow to
evict from.
"""

EVICTION_FLAGS: Final = frozenset(
    {"--hicache-ratio", "--radix-eviction-policy", "--page-size", "--disable-radix-cache"}
)
"""The flags with which a user changes what stays in the pools."""


def promises_of(case: Case, token_limit: int) -> list[Promise]:
    """Return one promise if prefill has HiCache, and its evictions can be predicted.

    token_limit: the longest request that both sides can hold.
    """
    if not options.has_hicache(case, "prefill") or not _is_predictable(case):
        return []
    prompt_tokens_max = min(PROMPT_MAX, token_limit - TAIL_TOKENS)
    prompt_pages = (prompt_tokens_max - TAIL_TOKENS) // PAGE_TOKENS
    if prompt_pages * PAGE_TOKENS < CACHED_TOKENS:
        return []
    prompts_to_fill_pool = math.ceil(case.setup.prefill_pages / prompt_pages)
    evicting = (prompt_pages * PAGE_TOKENS + TAIL_TOKENS,) * prompts_to_fill_pool
    stored_tokens = CACHED_TOKENS + TAIL_TOKENS
    return [Promise("both", "prefill", stored_tokens, CACHED_TOKENS, "HiCache", evicting)]


def _is_predictable(case: Case) -> bool:
    """Return whether prefill has a single pool, of a suitable size and with default eviction."""
    return (
        case.topology.prefill.dp == 1
        and {"window", "mamba"}.isdisjoint(case.setup.options)
        and case.setup.prefill_pages in POOL_PAGES
        and EVICTION_FLAGS.isdisjoint(case.given.flags("prefill"))
    )
