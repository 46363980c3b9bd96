"""The declarations of vLLM's cache connectors. Their caches are about as small as the pools, so
that they evict.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Final

from kvpoll.fuzzing.libraries import mooncake_store
from kvpoll.fuzzing.vllm.declaration import EXTRA, NAME, Cache, Config, Site
from kvpoll.fuzzing.vllm.transfer_connectors import BLOCKS

PAGES: Final = {"small_cache": 12, "tiny_cache": 6}
LARGE_PAGES: Final = 32
SIZES: Final[dict[str, Config]] = {name: {} for name in PAGES}


def capacity(site: Site) -> int:
    """The bytes of an engine's cache."""
    return site.page_bytes * next(
        (PAGES[each] for each in site.options & PAGES.keys()), LARGE_PAGES
    )


class _HostCache(Cache):
    """A cache in host memory, which the device fills and reads on its copy streams."""

    pipelines = lags = True
    decode_pipelines = data_parallel = context_parallel = True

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
        listed = self.extra.get("secondary_tiers", [])
        tiers = (
            {str(each.get("type")) for each in listed if isinstance(each, dict)}
            if isinstance(listed, list)
            else ()
        )
        self.is_shared = "fs" in tiers
        for name in {"obj", "p2p", "kvcr"}.intersection(tiers):
            self.lacks = f"a stand-in for the service behind its tier {name!r}"
        if "root_dir" in self.extra and "spec_module_path" not in self.extra:
            self.lacks = "GPUDirect Storage, through which this spec reads files"

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """The probe serves its prompt three times."""
        blocks = int(self.extra.get("blocks_per_chunk") or 1 + ("two_block_chunks" in site.options))
        chunk = int(self.extra.get("block_size") or blocks * block_tokens)
        return tokens // chunk * chunk if int(self.extra.get("store_threshold", 0)) <= 2 else 0

    def configure(self, config: Config, site: Site) -> None:
        extra = config[EXTRA]
        blocks = extra.get("blocks_per_chunk") or int(extra.get("block_size", 0)) // 16
        extra["cpu_bytes_to_use"] = capacity(site) * max(1, int(blocks) // 2)
        for number, tier in enumerate(extra.get("secondary_tiers", ())):
            if tier.get("type") == "fs":
                tier.update(
                    root_dir=f"{site.folder}/tier{number}", n_read_threads=2, n_write_threads=2
                )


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
        for key in ("cpu_bytes_to_use_per_rank", "num_cpu_blocks", "cpu_hugepage_block_size"):
            config[EXTRA].pop(key, None)
        # A lazy cache that is smaller than the pool stores and evicts the same free blocks without
        # end.
        least = (site.pages + 6) * site.page_bytes * bool(config[EXTRA].get("lazy_offload"))
        config[EXTRA]["cpu_bytes_to_use"] = max(capacity(site), least)


class SharedStorage(Cache):
    """ExampleConnector. Its file names have no rank, so it runs without TP."""

    config = {NAME: "ExampleConnector"}
    is_shared = True

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """Any hit will do, for a prompt of several blocks."""
        return int(tokens >= 64)

    def configure(self, config: Config, site: Site) -> None:
        config[EXTRA]["shared_storage_path"] = f"{site.folder}/storage"


class MooncakeStore(Cache):
    """MooncakeStoreConnector. Engines with other sizes can share a store only if ``store_tp_size``
    is given.
    """

    config = {NAME: "MooncakeStoreConnector"}
    libraries = {"mooncake.store": mooncake_store}
    options = {
        "shape": BLOCKS,
        "cache size": SIZES,
        "lookup": {"async_lookup": {"lookup_async": True}},
        "cached text": {"offload_answers": {"save_decode_cache": True}},
    }
    pipelines = lags = is_shared = can_fail = True
    decode_pipelines = data_parallel = context_parallel = True

    def __init__(self, given: Config) -> None:
        super().__init__(given)
        for key in filter(self.extra.get, ("custom_mem_pool", "reuse_pd_transfer_engine")):
            self.lacks = f"a stand-in for the part of Mooncake behind {key}"

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        return tokens

    def configure(self, config: Config, site: Site) -> None:
        config[EXTRA]["lookup_rpc_port"] = site.port

    def environment(self, site: Site) -> Mapping[str, str]:
        path, share = (
            Path(site.folder, f"mooncake{site.port}.json"),
            capacity(site) // (site.tp * site.pp),
        )
        path.write_text(
            json.dumps({"protocol": "tcp", "global_segment_size": share}), encoding="utf-8"
        )
        return {"MOONCAKE_CONFIG_PATH": str(path)}
