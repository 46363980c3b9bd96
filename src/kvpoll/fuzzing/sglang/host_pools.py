"""Reads a scheduler's pools in host memory: HiCache, retraction backups and decode's offloading."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol, cast

from kvpoll.fuzzing.sglang import host

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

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

    def __init__(self, scheduler: Scheduler) -> None:
        self._tree = scheduler.tree_cache
        self._offloader = getattr(scheduler, "decode_offload_manager", None)
        controller = getattr(self._tree, "cache_controller", None)
        self.is_cache = controller is not None and not self._tree.disable
        self._tree_pools = _named_pools("host", getattr(controller, "mem_pool_host", None))
        offload_pool = getattr(self._offloader, "decode_host_mem_pool", None)
        self._pools = self._tree_pools | _named_pools("offload", offload_pool)
        self._free_at_start = {name: pool.available_size() for name, pool in self._pools.items()}

    def used(self, with_cache: bool = False) -> dict[str, int]:
        """Return the allocated slots of each pool.

        with_cache: also those of HiCache, which are a leak only if they remain after ``evict``.
        """
        skipped = self._tree_pools if self.is_cache and not with_cache else {}
        return {
            name: int(self._free_at_start[name] - pool.available_size())
            for name, pool in self._pools.items()
            if name not in skipped
        }

    def unfinished(self) -> dict[str, int]:
        """Return the number of copies, backups and prefetches in each of SGLang's tables."""
        counts = {}
        for label, owner in (("tree_cache", self._tree), ("offload_manager", self._offloader)):
            for name, table in getattr(owner, "__dict__", {}).items():
                if name.startswith("ongoing_") and isinstance(table, dict):
                    counts[f"{label}.{name}"] = len(table)
        return counts

    def evict(self) -> None:
        """Evict all that HiCache can, in the scheduler's thread. What stays is locked or lost.

        The native radix tree does not tell which host slots it has, and a flush would reset the
        pools. A host copy can go only after its pages have left the device.
        """
        evict_params = host.find("mem_cache.base_prefix_cache:EvictParams")
        self._tree.evict(evict_params(num_tokens=EVERYTHING))
        self._tree.evict_host(EVERYTHING)


def _named_pools(label: str, pool: object) -> dict[str, HostPool]:
    """Return a pool, or the members of a ``HostPoolGroup``, by their names in a survey."""
    if pool is None:
        return {}
    if not hasattr(pool, "entries"):
        return {f"{label}_kv_slots": cast(HostPool, pool)}
    members = {}
    for entry in pool.entries:
        name = getattr(entry.name, "value", entry.name)  # An enum in some releases.
        members[f"{label}_{name}_slots"] = entry.host_pool
    return members
