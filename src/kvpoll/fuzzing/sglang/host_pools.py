"""Reads a scheduler's pools in host memory: HiCache, retraction backups and decode's offloading."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, Protocol

from kvpoll.fuzzing.sglang import host

EVERYTHING: Final = 1 << 20
"""More tokens than any pool of a case has."""


class HostPool(Protocol):
    """What is used of SGLang's ``HostKVCache``."""

    def available_size(self) -> int:
        """Return the number of free slots."""


class HostPools:
    """The host pools of a scheduler that has just started.

    is_cache: HiCache is on, so the radix tree may keep host slots that no request has.
    """

    def __init__(self, scheduler: Any) -> None:
        self._tree = scheduler.tree_cache
        self._offloader = getattr(scheduler, "decode_offload_manager", None)
        controller = getattr(self._tree, "cache_controller", None)
        self.is_cache = controller is not None and not self._tree.disable
        self._of_tree = dict(_pools("host", getattr(controller, "mem_pool_host", None)))
        offloaded = getattr(self._offloader, "decode_host_mem_pool", None)
        self._pools = self._of_tree | dict(_pools("offload", offloaded))
        self._sizes = {name: pool.available_size() for name, pool in self._pools.items()}

    def used(self, with_cache: bool = False) -> dict[str, int]:
        """Return the allocated slots of each pool. with_cache: also those of HiCache."""
        skipped = self._of_tree if self.is_cache and not with_cache else {}
        return {
            name: int(self._sizes[name] - pool.available_size())
            for name, pool in self._pools.items()
            if name not in skipped
        }

    def unfinished(self) -> dict[str, int]:
        """Return the number of copies, backups and prefetches in each of SGLang's tables."""
        return {
            f"{label}.{name}": len(table)
            for label, owner in (("tree_cache", self._tree), ("offload_manager", self._offloader))
            for name, table in getattr(owner, "__dict__", {}).items()
            if name.startswith("ongoing_") and isinstance(table, dict)
        }

    def evict(self) -> None:
        """Evict all that HiCache can, in the scheduler's thread. What stays is locked or lost.

        The native radix tree does not tell which host slots it has, and a flush would reset the
        pools. A host copy can go only after its pages have left the device.
        """
        amounts = host.find("mem_cache.base_prefix_cache:EvictParams")
        self._tree.evict(amounts(num_tokens=EVERYTHING))
        self._tree.evict_host(EVERYTHING)


def _pools(label: str, pool: Any) -> Iterator[tuple[str, HostPool]]:
    """Yield a pool, or the members of a ``HostPoolGroup``, with their names in a survey."""
    if hasattr(pool, "entries"):
        for entry in pool.entries:
            yield f"{label}_{getattr(entry.name, 'value', entry.name)}_slots", entry.host_pool
    elif pool is not None:
        yield f"{label}_kv_slots", pool
