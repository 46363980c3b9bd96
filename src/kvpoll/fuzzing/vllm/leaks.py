"""Finds what ended requests have left in a scheduler and in any connector."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

from kvpoll.fuzzing.checks.tables import is_request_id, requests_in

WORKER_MODULE: Final = "kvpoll.fuzzing.vllm.worker"
"""A connector may refer to the fuzzer's worker, which is in the package of the saving partner."""


@functools.cache
def parts(connector: Any) -> list[Any]:
    """Return the ``present_parts`` of a connector that has served requests, and so has them all."""
    return present_parts(connector)


def present_parts(connector: Any) -> list[Any]:
    """Return a connector, and the objects from the same packages that it refers to."""
    found, packages = [connector], set[str]()
    for owner in found:
        if hasattr(type(owner), "build_connector_meta"):
            packages |= {each.__module__.rsplit(".", 1)[0] for each in type(owner).__mro__} - {
                "builtins",
                "abc",
            }
        prefixes = tuple(packages)
        for value in vars(owner).values():
            for each in value if type(value) is list else (value,):
                if type(each).__module__ == WORKER_MODULE:
                    continue
                is_own = type(each).__module__.startswith(prefixes) or hasattr(
                    type(each), "build_connector_meta"
                )
                if is_own and hasattr(each, "__dict__") and id(each) not in map(id, found):
                    found.append(each)
    return found


def tables(owners: Iterable[Any]) -> Counter[str]:
    """How many ids of requests each attribute of these objects has, as keys or as items that do not
    expire.
    """
    found = Counter[str]()
    for owner in owners:
        for name, count in requests_in(owner, is_request_id).items():
            table = vars(owner)[name]
            if not (isinstance(table, dict) and isinstance(next(iter(table.values())), float)):
                found[f"{type(owner).__name__}.{name}"] += count
    return found


def of_scheduler(scheduler: Any) -> dict[str, int]:
    """The blocks in use, or else the requests that it still knows."""
    if blocks := _used_blocks(scheduler.kv_cache_manager.block_pool):
        return {"KV blocks": blocks}
    return {"requests": len(scheduler.requests)} if scheduler.requests else {}


def of_host_pools(owners: Iterable[object]) -> Counter[str]:
    """Return how much of vLLM's offloading pools is neither free nor evictable.

    owners: the ``parts`` of a scheduler's connector.
    """
    pinned = Counter[str]()
    for owner in owners:
        simple = getattr(owner, "scheduler_manager", None)
        if pool := getattr(simple, "cpu_block_pool", None):
            pinned["host blocks"] += _used_blocks(pool)
        manager: Any = getattr(owner, "manager", None)
        tier = getattr(manager, "primary_tier", manager)
        # Older releases call a chunk a block.
        for unit in ("chunks", "blocks"):
            evictable = getattr(tier, f"_num_evictable_cache_{unit}", None)
            if evictable is not None:
                allocated = getattr(tier, f"_num_allocated_{unit}") - len(tier._free_list)
                pinned["host chunks"] += allocated - evictable
    return pinned


def _used_blocks(pool: Any) -> int:
    """Return the blocks of a ``BlockPool`` that have an owner. The null block is never free."""
    return int(len(pool.blocks) - 1 - pool.get_num_free_blocks())
