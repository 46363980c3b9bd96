"""Everything in which the supported releases of vLLM differ, and the check of any other release.

This module imports nothing from vLLM that a release could lack, so the check can run before the rest of the adapter
is imported. Differences are detected by feature, not by version number.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final, NamedTuple

from kvpoll.engines.internals import Internals

_GROUP: Final = "vllm.v1.kv_cache_interface:KVCacheGroup"
_REQUEST: Final = "vllm.v1.request:Request"


def _members(owner: str, names: str) -> dict[str, tuple[str, ...]]:
    return {f"vllm.{owner}.{name}": () for name in names.split()}


INTERNALS: Final = Internals(
    "vLLM",
    "vllm",
    ("0.31", "0.32", "0.33", "0.34", "0.35"),
    {
        **_members(
            "v1.request:Request",
            "request_id kv_transfer_params status prompt_token_ids _all_token_ids num_prompt_tokens max_tokens "
            "prompt_embeds mm_features lora_request",
        ),
        f"{_REQUEST}.skip_reading_external_kv|{_REQUEST}.skip_reading_prefix_cache": (),
        **_members("v1.request:RequestStatus", "FINISHED_LENGTH_CAPPED FINISHED_STOPPED"),
        **_members("multimodal.inputs:MultiModalFeatureSpec", "mm_position mm_hash identifier"),
        **_members("lora.request:LoRARequest", "lora_name lora_path lora_int_id"),
        **_members("v1.core.block_pool:BlockPool", "blocks null_block touch free_blocks"),
        **_members("v1.core.kv_cache_utils:KVCacheBlock", "block_id block_hash is_null"),
        **_members("v1.core.kv_cache_manager:KVCacheBlocks", "blocks"),
        **_members("v1.core.sched.interface:SchedulerInterface", "pause_state"),
        **_members("v1.core.sched.interface:PauseState", "UNPAUSED"),
        **_members("v1.core.sched.output:SchedulerOutput", "total_num_scheduled_tokens"),
        **_members("v1.outputs:KVConnectorOutput", "kv_connector_worker_meta finished_recving failed_recving"),
        **_members("distributed.kv_transfer.kv_connector.v1.base:KVConnectorTransferResults", "failed_recving"),
        **_members("config:VllmConfig", "num_prefill_lookahead_tokens num_speculative_tokens"),
        **_members(
            "config:ParallelConfig",
            "data_parallel_index decode_context_parallel_size prefill_context_parallel_size "
            "cp_kv_cache_interleave_size",
        ),
        **_members("config:ModelConfig", "enable_sleep_mode get_total_num_hidden_layers get_total_num_kv_heads"),
        **_members("config:SpeculativeConfig", "method draft_model_config"),
        **_members("v1.kv_cache_interface:KVCacheConfig", "kv_cache_groups num_blocks"),
        **_members("v1.kv_cache_interface:AttentionSpec", "block_size num_head_slots num_kv_heads dcp_sharded"),
        **_members(
            "v1.kv_cache_interface:MambaSpec", "shapes dtypes mamba_type tp_replicated state_content_size_bytes"
        ),
        f"{_GROUP}.manager_config|{_GROUP}Spec.kv_cache_spec": (),
    },
    if_present={
        f"{_GROUP}Spec": {
            **_members("v1.kv_cache_interface:KVCacheGroupSpec", "layer_names host_resident"),
            **_members("v1.kv_cache_interface:MambaSpec", "num_speculative_blocks"),
        },
        f"{_GROUP}.manager_config": {
            **_members("v1.kv_cache_interface:KVCacheGroup", "kv_cache_specs distinct_specs block_size host_resident"),
            **_members("v1.kv_cache_interface:ManagerConfig", "manager_cls params"),
            **_members("v1.core.single_type_kv_cache_manager:MambaManager.Params", "num_speculative_blocks"),
        },
        f"{_REQUEST}.truncate_block_hashes": {
            f"{_REQUEST}.truncate_block_hashes": ("self", "hash_block_size", "num_hash_lookahead_tokens"),
            **_members("v1.kv_cache_interface:KVCacheConfig", "hash_block_size"),
            **_members("config:VllmConfig", "num_hash_lookahead_tokens"),
        },
        "vllm.v1.metrics:cache_hit_source": _members("v1.metrics.cache_hit_source:CacheHitSource", "P2P"),
        "vllm.distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1.kv_cache_access": _members(
            "config.kv_transfer:KVCacheAccess", "IN_PROCESS REGISTERS EXPORTS_FABRIC LEGACY_IPC"
        ),
    },
)

NEWER_HOOKS: Final = frozenset(
    {"get_loaded_kv_cache_group_ids", "kv_cache_access", "unregister_kv_caches", "restore_kv_caches"}
)
"""Hooks of the connector that older releases do not have."""

DRAFT_METHODS: Final = ("eagle", "eagle3", "mtp", "dflash", "dspark", "draft_model")
"""The methods of speculation that add layers with a KV cache."""


class Group(NamedTuple):
    """One group of vLLM's caches. specs: by layer, on this pipeline stage. distinct: those of all stages. manager: its
    class name from 0.35 on, where it decides which positions a cache keeps. block_size: the tokens of a block, on all
    context-parallel ranks together. scratch_blocks: Mamba's slots for speculation, behind the running state.
    """

    specs: Mapping[str, Any]
    distinct: tuple[Any, ...]
    manager: str
    block_size: int
    scratch_blocks: int
    is_on_host: bool

    @property
    def kinds(self) -> set[str]:
        """The names of its kinds of cache."""
        return {self.kind_of(spec) for spec in self.distinct}

    def kind_of(self, spec: Any) -> str:
        """The name of one layer's kind of cache."""
        return type(spec).__name__ + (f" under {self.manager}" if self.manager else "")


def version() -> str:
    """The installed release."""
    return str(import_module("vllm").__version__)


def check() -> None:
    """Raises BadInput if this release lacks something that the adapter needs. Warns if it is untested."""
    INTERNALS.check(version(), logging.getLogger("vllm.kvpoll"))


def groups(config: Any, vllm_config: Any) -> list[Group]:
    """The groups of a ``KVCacheConfig``."""
    shards = vllm_config.parallel_config.decode_context_parallel_size
    found = [(_managed if hasattr(each, "manager_config") else _plain)(each) for each in config.kv_cache_groups]
    return [
        each._replace(block_size=each.block_size * shards) if shards > 1 and each.distinct[0].dcp_sharded else each
        for each in found
    ]


def _plain(group: Any) -> Group:
    spec = group.kv_cache_spec
    by_layer = getattr(spec, "kv_cache_specs", None) or dict.fromkeys(group.layer_names, spec)
    specs = {name: by_layer[name] for name in group.layer_names if name in by_layer}
    distinct = tuple({type(each): each for each in by_layer.values()}.values()) or (spec,)
    scratch = getattr(distinct[0], "num_speculative_blocks", 0)
    return Group(specs, distinct, "", distinct[0].block_size, scratch, group.host_resident)


def _managed(group: Any) -> Group:
    manager, policy = group.manager_config.manager_cls.__name__, group.manager_config.params
    scratch = getattr(policy, "num_speculative_blocks", 0)
    return Group(group.kv_cache_specs, group.distinct_specs, manager, group.block_size, scratch, group.host_resident)


def has_draft_layers(speculation: Any) -> bool:
    """Does this ``--speculative-config`` add layers with a KV cache?"""
    if speculation is None:
        return False
    derived_from = getattr(getattr(speculation, "speculator_config", None), "base_method", None)  # from 0.35 on
    return speculation.method in DRAFT_METHODS or derived_from in DRAFT_METHODS


def skips_loads(request: Any) -> bool:
    """Will decode's scheduler ignore a load for this request, as it does for ``prompt_logprobs``?"""
    if hasattr(request, "skip_reading_external_kv"):  # from 0.34 on
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def truncate(request: Any, tokens: int, vllm_config: Any, kv_cache_config: Any) -> None:
    """Cut a request's prompt to this many tokens."""
    del request.prompt_token_ids[tokens:], request._all_token_ids[tokens:]
    request.num_prompt_tokens = tokens
    if hasattr(request, "truncate_block_hashes"):  # from 0.34 on
        request.truncate_block_hashes(kv_cache_config.hash_block_size, vllm_config.num_hash_lookahead_tokens)


def cache_hit_source() -> Any:
    """How vLLM's metrics label the tokens that the connector loads; None before 0.32."""
    module = "vllm.v1.metrics.cache_hit_source"
    return import_module(module).CacheHitSource.P2P if find_spec(module) else None
