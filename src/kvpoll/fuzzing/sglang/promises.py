"""Works out which hits prefill's HiCache owes. SGLang's flush empties it, so other prompts evict
the stored one.
"""

from __future__ import annotations

import math
from typing import Final

from kvpoll.fuzzing.case import PAGE_TOKENS, PROMPT_MAX, Case
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.sglang import options

TOKENS, TAIL = 64, 4
"""The prompt has whole pages for so many tokens, and then a few more: the engine computes at least
one.
"""

POOL_PAGES: Final = range(10, 41)
"""The host pool is twice the device's. Below these sizes it may lose the prompt too; above them
eviction is slow.
"""

DECIDING: Final = frozenset(
    {"--hicache-ratio", "--radix-eviction-policy", "--page-size", "--disable-radix-cache"}
)
"""The flags with which a user changes what stays in the pools."""


def promises_of(case: Case, token_limit: int) -> list[Promise]:
    """One, if prefill has HiCache and a single pool. token_limit: the longest request that both
    sides can hold.
    """
    pages, longest = (
        case.setup.prefill_pages,
        (min(PROMPT_MAX, token_limit - TAIL) - TAIL) // PAGE_TOKENS,
    )
    has_one_pool = case.topology.prefill.dp == 1 and {"window", "mamba"}.isdisjoint(
        case.setup.options
    )
    is_known = (
        has_one_pool and pages in POOL_PAGES and DECIDING.isdisjoint(case.given.flags("prefill"))
    )
    if not (options.has_hicache(case, "prefill") and is_known and longest * PAGE_TOKENS >= TOKENS):
        return []
    evicting = (longest * PAGE_TOKENS + TAIL,) * math.ceil(pages / longest)
    return [Promise("both", "prefill", TOKENS + TAIL, TOKENS, "HiCache", evicting)]
