"""Works out which hits the caches of a deployment owe, from their roles and block sizes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from kvpoll.fuzzing.case import Route, Side
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.checks.sources import definition
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.vllm.connectors import Connectors
from kvpoll.fuzzing.vllm.contract import MATCHING
from kvpoll.fuzzing.vllm.declaration import NAME, Cache, Site

if TYPE_CHECKING:
    from vllm.v1.core.sched.scheduler import Scheduler

CACHED_TOKENS: Final = 64
"""The stored prompt has whole blocks for up to this many tokens."""

TAIL_TOKENS: Final = 4
"""The prompt then has a few more, because the engine computes at least one."""

BYPASSING: Final = frozenset(
    {"prompt_logprobs", "skip_reading_prefix_cache", "kv_transfer_params", "vllm_xargs"}
)
"""The request fields with which a user may turn off a store or a load."""


def promises_of(
    cluster: Cluster, connectors: Connectors, side: Side, site: Site, scheduler: Scheduler
) -> Iterator[Promise]:
    """Yield the promises of one engine's caches."""
    block_tokens = scheduler.block_size
    tokens_max = min(CACHED_TOKENS, cluster.token_limit - 2 * TAIL_TOKENS)
    stored_tokens = tokens_max // block_tokens * block_tokens
    reusable_tokens = stored_tokens
    if scheduler.vllm_config.speculative_config:
        # With a draft model, vLLM computes the last block of a hit again.
        reusable_tokens -= block_tokens
    if reusable_tokens <= 0 or BYPASSING.intersection(cluster.case.given.body()):
        return
    for cache in connectors.declared[side]:
        if not isinstance(cache, Cache):
            continue
        least_hit = cache.least_hit(site, reusable_tokens, block_tokens)
        if not least_hit:
            continue
        code = definition(getattr(connectors.classes[cache.given[NAME]], MATCHING))
        for route in _routes(cluster, connectors, side, cache):
            yield Promise(route, side, stored_tokens + TAIL_TOKENS, least_hit, code)


def _routes(cluster: Cluster, connectors: Connectors, side: Side, cache: Cache) -> Iterator[Route]:
    """Yield the routes by which a request must store its prompt in this cache."""
    stores_and_loads = cache.given.get("kv_role", "kv_both") == "kv_both"
    if cluster.case.topology.alone or stores_and_loads:
        yield "local" if side == "decode" else "both"
    if side == "decode" and cache.is_shared and _must_share(cluster, connectors):
        yield "decode_lost"


def _must_share(cluster: Cluster, connectors: Connectors) -> bool:
    """Return whether decode must find what prefill has stored.

    Any difference between the two engines may be a part of the cache's keys.
    """
    topology = cluster.case.topology
    given = cluster.case.given
    return (
        cluster.is_cache
        and not topology.alone
        and topology.prefill == topology.decode
        and given.prefill_flags == given.decode_flags
        and connectors.given["prefill"] == connectors.given["decode"]
    )
