"""Works out which hits the caches of a deployment owe, from their roles, declarations and block
sizes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from kvpoll.fuzzing.case import Route, Side
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.checks.sources import definition
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.vllm.connectors import Connectors
from kvpoll.fuzzing.vllm.contract import MATCHING
from kvpoll.fuzzing.vllm.declaration import NAME, Cache, Site

TOKENS, TAIL = 64, 4
"""The prompt has whole blocks for up to so many tokens, and then a few more: the engine computes at
least one.
"""

BYPASSING: Final = frozenset(
    {"prompt_logprobs", "skip_reading_prefix_cache", "kv_transfer_params", "vllm_xargs"}
)
"""The request fields with which a user may turn off a store or a load."""


def promises_of(
    cluster: Cluster, connectors: Connectors, side: Side, site: Site, scheduler: Any
) -> Iterator[Promise]:
    """Those of one engine's caches. With a draft model, vLLM computes the last block of a hit
    again.
    """
    topology, block = cluster.case.topology, scheduler.block_size
    whole = min(TOKENS, cluster.token_limit - 2 * TAIL) // block * block
    reusable = whole - block if scheduler.vllm_config.speculative_config else whole
    if reusable <= 0 or BYPASSING.intersection(cluster.case.given.body()):
        return
    for cache in connectors.declared[side]:
        if not isinstance(cache, Cache) or not (least := cache.least_hit(site, reusable, block)):
            continue
        routes: list[Route] = []
        if topology.alone or cache.given.get("kv_role", "kv_both") == "kv_both":
            routes.append("local" if side == "decode" else "both")
        if side == "decode" and cache.is_shared and _shares(cluster, connectors):
            routes.append("decode_lost")
        code = definition(getattr(connectors.classes[cache.given[NAME]], MATCHING))
        yield from (Promise(route, side, whole + TAIL, least, code) for route in routes)


def _shares(cluster: Cluster, connectors: Connectors) -> bool:
    """Whether decode must find what prefill has stored. Any difference between them may be a part
    of the keys.
    """
    topology, given = cluster.case.topology, cluster.case.given
    is_alike = topology.prefill == topology.decode and given.prefill_flags == given.decode_flags
    return (
        cluster.is_cache
        and not topology.alone
        and is_alike
        and connectors.given["prefill"] == connectors.given["decode"]
    )
