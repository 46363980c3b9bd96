"""Finds what ended requests have left in a scheduler and in any connector."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from kvpoll.fuzzing.checks.tables import is_request_id, requests_in

if TYPE_CHECKING:
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.sched.scheduler import Scheduler

WORKER_MODULE: Final = "kvpoll.fuzzing.vllm.worker"
"""A connector may refer to the fuzzer's worker, which is in the package of the saving partner."""


@functools.cache
def parts(connector: KVConnectorBase_V1) -> list[object]:
    """Return the ``present_parts`` of a connector that has served requests, and so has them all."""
    return present_parts(connector)


def present_parts(connector: KVConnectorBase_V1) -> list[object]:
    """Return a connector, and the objects from the same packages that it refers to."""
    found = [connector]
    packages: set[str] = set()
    for owner in found:  # The list grows meanwhile.
        if _is_connector(owner):
            packages |= _packages_of(type(owner))
        prefixes = tuple(packages)
        for value in _attribute_values(owner):
            module = type(value).__module__
            if module == WORKER_MODULE:
                continue
            is_part = module.startswith(prefixes) or _is_connector(value)
            if is_part and hasattr(value, "__dict__") and id(value) not in map(id, found):
                found.append(value)
    return found


def _is_connector(value: object) -> bool:
    return hasattr(type(value), "build_connector_meta")


def _packages_of(connector_class: type) -> set[str]:
    packages = {base.__module__.rsplit(".", 1)[0] for base in connector_class.__mro__}
    return packages - {"builtins", "abc"}


def _attribute_values(owner: object) -> Iterator[object]:
    """Yield an object's attributes, and instead of a list its items."""
    for value in vars(owner).values():
        if type(value) is list:
            yield from value
        else:
            yield value


def tables(owners: Iterable[object]) -> Counter[str]:
    """Return how many request ids each attribute of these objects has.

    A dictionary of floats is left out: it is taken to hold the times at which its entries expire.
    """
    counts = Counter[str]()
    for owner in owners:
        for name, count in requests_in(owner, is_request_id).items():
            table = vars(owner)[name]
            expires = isinstance(table, dict) and isinstance(next(iter(table.values())), float)
            if not expires:
                counts[f"{type(owner).__name__}.{name}"] += count
    return counts


def of_scheduler(scheduler: Scheduler) -> dict[str, int]:
    """Return the blocks in use, or else the requests that the scheduler still has."""
    if blocks := _used_blocks(scheduler.kv_cache_manager.block_pool):
        return {"KV blocks": blocks}
    return {"requests": len(scheduler.requests)} if scheduler.requests else {}


def of_host_pools(owners: Iterable[object]) -> Counter[str]:
    """Return how much of vLLM's offloading pools is neither free nor evictable.

    owners: the ``parts`` of a scheduler's connector.
    """
    pinned = Counter[str]()
    for owner in owners:
        # SimpleCPUOffloadConnector.
        simple_manager = getattr(owner, "scheduler_manager", None)
        if pool := getattr(simple_manager, "cpu_block_pool", None):
            pinned["host blocks"] += _used_blocks(pool)
        # OffloadingConnector, with or without tiers. Older releases call a chunk a block.
        manager: Any = getattr(owner, "manager", None)
        tier = getattr(manager, "primary_tier", manager)
        for unit in ("chunks", "blocks"):
            evictable = getattr(tier, f"_num_evictable_cache_{unit}", None)
            if evictable is not None:
                allocated = getattr(tier, f"_num_allocated_{unit}") - len(tier._free_list)
                pinned["host chunks"] += allocated - evictable
    return pinned


def _used_blocks(pool: BlockPool) -> int:
    """Return how many blocks have an owner. The null block is never free."""
    return int(len(pool.blocks) - 1 - pool.get_num_free_blocks())
