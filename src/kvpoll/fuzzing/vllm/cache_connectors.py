"""The declarations of vLLM's cache connectors.

Their caches are about as small as the engines' pools, so that they evict.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Final

from kvpoll.fuzzing.case import PAGE_TOKENS
from kvpoll.fuzzing.libraries import mooncake_store
from kvpoll.fuzzing.vllm.declaration import EXTRA, NAME, Cache, Config, Site
from kvpoll.fuzzing.vllm.transfer_connectors import BLOCKS

PAGES: Final = {"small_cache": 12, "tiny_cache": 6}
LARGE_PAGES: Final = 32
SIZES: Final[dict[str, Config]] = {name: {} for name in PAGES}


def capacity(site: Site) -> int:
    """Return the bytes of an engine's cache."""
    chosen = [pages for option, pages in PAGES.items() if option in site.options]
    pages = chosen[0] if chosen else LARGE_PAGES
    return pages * site.page_bytes


class _HostCache(Cache):
    """A cache in host memory, which the device fills and reads on its copy streams."""

    pipelines = True
    decode_pipelines = True
    data_parallel = True
    context_parallel = True
    lags = True

    def prepare(self) -> None:
        import_module("kvpoll.fuzzing.vllm.offloading").install()


class Offloading(_HostCache):
    """OffloadingConnector, with its CPU tier and its file tier."""

    config = {NAME: "OffloadingConnector"}
    options = {
        "shape": BLOCKS,
        "cache size": SIZES,
        "tiers": {
            "file_tier": {"spec_name": "TieringOffloadingSpec", "secondary_tiers": [{"type": "fs"}]}
        },
        "cache chunks": {"two_block_chunks": {"blocks_per_chunk": 2}},
        "cached text": {"offload_answers": {"offload_prompt_only": False}},
        "cache policy": {
            "arc": {"eviction_policy": "arc"},
            "store_threshold": {"store_threshold": 2},
            "sync_loads": {"sync_load_budget_bytes": 1 << 15},
        },
    }
    fields = {
        name: {"kv_transfer_params": {name: 40}}
        for name in ("max_load_tokens", "max_offload_tokens")
    }
    can_fail = True

    def __init__(self, given: Config) -> None:
        super().__init__(given)
        tiers = _tier_types(self.extra.get("secondary_tiers", []))
        self.is_shared = "fs" in tiers
        for name in tiers & {"obj", "p2p", "kvcr"}:
            self.lacks = f"a stand-in for the service behind its tier {name!r}"
        if "root_dir" in self.extra and "spec_module_path" not in self.extra:
            self.lacks = "GPUDirect Storage, through which this spec reads files"

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """Demand all whole chunks."""
        # The probe serves its prompt three times, so it can wait for at most two sightings.
        if int(self.extra.get("store_threshold", 0)) > 2:
            return 0
        default_blocks = 2 if "two_block_chunks" in site.options else 1
        chunk_blocks = int(self.extra.get("blocks_per_chunk") or default_blocks)
        chunk_tokens = int(self.extra.get("block_size") or chunk_blocks * block_tokens)
        return tokens // chunk_tokens * chunk_tokens

    def configure(self, config: Config, site: Site) -> None:
        extra = config[EXTRA]
        chunk_blocks = (
            extra.get("blocks_per_chunk") or int(extra.get("block_size", 0)) // PAGE_TOKENS
        )
        # With large chunks the cache grows, so that it still holds several.
        extra["cpu_bytes_to_use"] = capacity(site) * max(1, int(chunk_blocks) // 2)
        for number, tier in enumerate(extra.get("secondary_tiers", ())):
            if tier.get("type") == "fs":
                folder = f"{site.folder}/tier{number}"
                tier.update(root_dir=folder, n_read_threads=2, n_write_threads=2)


def _tier_types(tiers: object) -> set[str]:
    """Return the types in ``secondary_tiers``. If that is malformed, the connector reports it."""
    if not isinstance(tiers, list):
        return set()
    return {str(tier.get("type")) for tier in tiers if isinstance(tier, dict)}


class SimpleOffload(_HostCache):
    """SimpleCPUOffloadConnector, which turns itself off without the prefix cache."""

    config = {NAME: "SimpleCPUOffloadConnector"}
    required = ("prefix_cache",)
    options = {
        "shape": BLOCKS,
        "cache size": SIZES,
        "offload mode": {"lazy_offload": {"lazy_offload": True}},
    }

    def __init__(self, given: Config) -> None:
        super().__init__(given)
        if self.extra.get("kv_offload_backend") == "disk":
            self.lacks = "a GPU number for each rank, by which its disk backend names its files"

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """A lazy cache stores only what the pool is about to evict."""
        return 0 if "lazy_offload" in site.options or self.extra.get("lazy_offload") else tokens

    def configure(self, config: Config, site: Site) -> None:
        extra = config[EXTRA]
        for key in ("cpu_bytes_to_use_per_rank", "num_cpu_blocks", "cpu_hugepage_block_size"):
            extra.pop(key, None)
        size_bytes = capacity(site)
        if extra.get("lazy_offload"):
            # Smaller than the pool, it would store and evict the same free blocks without end.
            size_bytes = max(size_bytes, (site.pages + 6) * site.page_bytes)
        extra["cpu_bytes_to_use"] = size_bytes


class SharedStorage(Cache):
    """ExampleConnector. Its file names have no rank, so it runs without TP."""

    config = {NAME: "ExampleConnector"}
    is_shared = True

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """Any hit will do, for a prompt of several blocks."""
        return 1 if tokens >= 64 else 0

    def configure(self, config: Config, site: Site) -> None:
        config[EXTRA]["shared_storage_path"] = f"{site.folder}/storage"


class MooncakeStore(Cache):
    """MooncakeStoreConnector. Engines of unequal sizes share a store only by ``store_tp_size``."""

    config = {NAME: "MooncakeStoreConnector"}
    libraries = {"mooncake.store": mooncake_store}
    options = {
        "shape": BLOCKS,
        "cache size": SIZES,
        "lookup": {"async_lookup": {"lookup_async": True}},
        "cached text": {"offload_answers": {"save_decode_cache": True}},
    }
    pipelines = True
    decode_pipelines = True
    data_parallel = True
    context_parallel = True
    lags = True
    is_shared = True
    can_fail = True

    def __init__(self, given: Config) -> None:
        super().__init__(given)
        for key in filter(self.extra.get, ("custom_mem_pool", "reuse_pd_transfer_engine")):
            self.lacks = f"a stand-in for the part of Mooncake behind {key}"

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        return tokens

    def configure(self, config: Config, site: Site) -> None:
        config[EXTRA]["lookup_rpc_port"] = site.port

    def environment(self, site: Site) -> Mapping[str, str]:
        rank_bytes = capacity(site) // (site.tp * site.pp)
        settings = {"protocol": "tcp", "global_segment_size": rank_bytes}
        path = Path(site.folder, f"mooncake{site.port}.json")
        path.write_text(json.dumps(settings), encoding="utf-8")
        return {"MOONCAKE_CONFIG_PATH": str(path)}
