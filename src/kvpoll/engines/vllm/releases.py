"""Everything in which the supported releases of vLLM differ, and the check of any other release.

This module imports nothing from vLLM that a release could lack, so the check can run before the
rest of the adapter is imported. Differences are detected by feature, not by version number.

``INTERNALS.members`` is what every server needs, with the settings that tell which features it
uses. Other names belong to a ``Feature`` or to ``used_names``, so a build that has moved one still
serves the models that do without it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

from kvpoll.engines.internals import Feature, Internals
from kvpoll.engines.vllm.used_names import USES

_GROUP: Final = "vllm.v1.kv_cache_interface:KVCacheGroup"
_REQUEST: Final = "vllm.v1.request:Request"
_CONNECTOR: Final = "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1"


def _members(owner: str, names: str) -> dict[str, tuple[str, ...]]:
    return {f"vllm.{owner}.{name}": () for name in names.split()}


MEDIA: Final = Feature(
    "images and other media",
    "serve a text model",
    {
        f"{_REQUEST}.mm_features": (),
        **_members(
            "multimodal.inputs:MultiModalFeatureSpec", "mm_position mm_hash identifier data"
        ),
        **_members("v1.request:Request", "cache_salt block_hashes update_block_hashes"),
    },
)
EMBEDDINGS: Final = Feature(
    "prompt embeddings", "drop --enable-prompt-embeds", {f"{_REQUEST}.prompt_embeds": ()}
)
LORA: Final = Feature(
    "LoRA adapters",
    "drop --enable-lora",
    {
        f"{_REQUEST}.lora_request": (),
        **_members("lora.request:LoRARequest", "lora_name lora_path lora_int_id"),
    },
)
SHORTENING: Final = Feature(
    "sliding windows, recurrent state and multi-module MTP",
    "serve a model with full attention only",
    {
        **_members("v1.request:Request", "_all_token_ids max_tokens output_token_ids"),
        f"{_REQUEST}.skip_reading_external_kv|{_REQUEST}.skip_reading_prefix_cache": (),
    },
    {
        # From 0.34 on. A release with managers that lacks the method has moved it, and would keep a
        # stale hash.
        f"{_REQUEST}.truncate_block_hashes|{_GROUP}.manager_config": {
            f"{_REQUEST}.truncate_block_hashes": (
                "self",
                "hash_block_size",
                "num_hash_lookahead_tokens",
            ),
            **_members("v1.kv_cache_interface:KVCacheConfig", "hash_block_size"),
            **_members("config:VllmConfig", "num_hash_lookahead_tokens"),
        }
    },
)
STATES: Final = Feature(
    "recurrent state",
    "serve a model without Mamba or linear attention",
    {
        "vllm.model_executor.layers.mamba.mamba_utils:is_conv_state_dim_first": (),
        **_members("config:VllmConfig", "num_speculative_tokens"),
        **_members(
            "v1.kv_cache_interface:MambaSpec",
            "shapes dtypes mamba_type tp_replicated state_content_size_bytes",
        ),
        "vllm.v1.kv_cache_interface:MambaSpec.num_speculative_blocks"
        "|vllm.v1.core.single_type_kv_cache_manager:MambaManager.Params.num_speculative_blocks": (),
    },
)
SPECULATION: Final = Feature(
    "speculative decoding",
    "drop --speculative-config",
    {
        **_members("config:VllmConfig", "num_prefill_lookahead_tokens"),
        **_members("config:ModelConfig", "get_total_num_hidden_layers"),
        **_members("config:SpeculativeConfig", "method draft_model_config"),
    },
)
TENSOR_PARALLEL: Final = Feature(
    "tensor parallelism",
    "use --tensor-parallel-size 1",
    _members("config:ModelConfig", "get_total_num_kv_heads"),
)
CONTEXT_PARALLEL: Final = Feature(
    "decode context parallelism",
    "drop --decode-context-parallel-size",
    {
        **_members("config:ParallelConfig", "cp_kv_cache_interleave_size"),
        **_members("v1.kv_cache_interface:AttentionSpec", "dcp_sharded"),
    },
)
REGISTERING: Final = Feature(
    "transports that register the KV cache",
    'use "transport": "tcp"',
    {},
    {
        f"vllm.{_CONNECTOR}.kv_cache_access": _members(
            "config.kv_transfer:KVCacheAccess", "IN_PROCESS REGISTERS EXPORTS_FABRIC LEGACY_IPC"
        )
    },
)
PAUSES: Final = Feature(
    "telling a paused scheduler from an idle one",
    "",
    {
        **_members("v1.core.sched.interface:SchedulerInterface", "pause_state set_pause_state"),
        **_members("v1.core.sched.interface:PauseState", "UNPAUSED"),
    },
)
WAKING: Final = Feature(
    "waking an idle engine, for its last metrics or during a long pause",
    "",
    _members("v1.engine:EngineCoreRequestType", "WAKEUP"),
)
BALANCING: Final = Feature(
    "keeping the samples of a call on one DP rank",
    "",
    {
        "vllm.v1.engine.core_client:DPLBAsyncMPClient.get_core_engine_for_request": (
            "self",
            "request",
        ),
        **_members(
            "v1.engine:EngineCoreRequest",
            "data_parallel_rank arrival_time sampling_params prompt_token_ids",
        ),
    },
)
DUPLICATES: Final = Feature(
    "computing a duplicate request under the failure policy 'fail'",
    "",
    _members(
        "v1.core.sched.scheduler:Scheduler", "_handle_failed_recving recompute_kv_load_failures"
    ),
)
INPUT_THREAD: Final = Feature(
    "hashing long prompts outside the scheduler's thread",
    "",
    _members("v1.engine.core:EngineCore", "preprocess_add_request"),
)
HEALTH: Final = Feature(
    "reporting its health through /health",
    "",
    {
        "vllm.entrypoints.serve.instrumentator.health:engine_client": ("request",),
        "vllm.v1.engine.exceptions:EngineDeadError": (),
        **_members("v1.engine.core_client:AsyncMPClient", "core_engines _call_utility_async"),
    },
)
METRICS: Final = Feature(
    "its metrics on vLLM's /metrics",
    "",
    {
        "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorStats": (),
        "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorPromMetrics": (),
        f"vllm.{_CONNECTOR}.get_kv_connector_stats": ("self",),
        f"vllm.{_CONNECTOR}.build_kv_connector_stats": ("data",),
        f"vllm.{_CONNECTOR}.build_prom_metrics": (
            "vllm_config",
            "metric_types",
            "labelnames",
            "per_engine_labelvalues",
        ),
    },
)

INTERNALS: Final = Internals(
    "vLLM",
    "vllm",
    ("0.31", "0.32", "0.33", "0.34", "0.35", "0.36"),
    {
        **_members(
            "v1.request:Request",
            ("request_id kv_transfer_params status prompt_token_ids num_prompt_tokens"),
        ),
        **_members(
            "v1.request:Request", ("arrival_time client_index num_computed_tokens num_tokens")
        ),
        **_members(
            "v1.request:RequestStatus", ("FINISHED_LENGTH_CAPPED FINISHED_STOPPED FINISHED_ERROR")
        ),
        **_members(
            "v1.core.sched.interface:SchedulerInterface", "finish_requests update_from_output"
        ),
        **_members("v1.core.block_pool:BlockPool", "blocks null_block touch free_blocks"),
        **_members("v1.core.kv_cache_utils:KVCacheBlock", "block_id block_hash is_null"),
        **_members("v1.core.kv_cache_manager:KVCacheBlocks", "blocks"),
        **_members(
            "v1.core.sched.output:SchedulerOutput",
            "num_scheduled_tokens total_num_scheduled_tokens",
        ),
        **_members(
            "v1.outputs:KVConnectorOutput",
            ("kv_connector_worker_meta finished_recving failed_recving"),
        ),
        **_members(
            ("distributed.kv_transfer.kv_connector.v1.base:KVConnectorTransferResults"),
            "failed_recving",
        ),
        **_members("config:VllmConfig", "lora_config speculative_config"),
        **_members("config:ModelConfig", "is_multimodal_model enable_prompt_embeds"),
        **_members(
            "config:ParallelConfig",
            ("data_parallel_index decode_context_parallel_size prefill_context_parallel_size"),
        ),
        **_members("v1.kv_cache_interface:KVCacheConfig", "kv_cache_groups num_blocks"),
        f"{_GROUP}.manager_config|{_GROUP}Spec.kv_cache_spec": (),
    },
    if_present={
        f"{_GROUP}Spec": _members("v1.kv_cache_interface:KVCacheGroupSpec", "layer_names"),
        f"{_GROUP}.manager_config": {
            **_members("v1.kv_cache_interface:KVCacheGroup", "kv_cache_specs block_size"),
            **_members("v1.kv_cache_interface:ManagerConfig", "manager_cls"),
        },
    },
    features=(
        MEDIA,
        EMBEDDINGS,
        LORA,
        SHORTENING,
        STATES,
        SPECULATION,
        TENSOR_PARALLEL,
        CONTEXT_PARALLEL,
        REGISTERING,
        PAUSES,
        WAKING,
        BALANCING,
        DUPLICATES,
        INPUT_THREAD,
        HEALTH,
        METRICS,
    ),
    uses=USES,
)

NEWER_HOOKS: Final = frozenset(
    {
        "get_loaded_kv_cache_group_ids",
        "kv_cache_access",
        "unregister_kv_caches",
        "restore_kv_caches",
        "supports_transfer_polling",
    }
)
"""Hooks of the connector that older releases do not have."""

DISPENSABLE_HOOKS: Final = frozenset(
    {"wait_for_layer_load", "save_kv_layer", "request_finished", "get_required_kvcache_layout"}
)
"""Hooks that vLLM may drop: they do nothing, stand in for another one, or state a preference."""

METRICS_HOOKS: Final = ("get_kv_connector_stats", "build_kv_connector_stats", "build_prom_metrics")

DRAFT_METHODS: Final = ("eagle", "eagle3", "mtp", "dflash", "dspark", "draft_model")
"""The methods of speculation that add layers with a KV cache."""


class Group(NamedTuple):
    """One group of vLLM's caches. specs: by layer, on this pipeline stage. distinct: those of all
    stages. manager: its class name from 0.35 on, where it decides which positions a cache keeps.
    block_size: the tokens of a block, on all context-parallel ranks together. scratch_blocks:
    Mamba's slots for speculation, behind the running state.
    """

    specs: Mapping[str, Any]
    distinct: tuple[Any, ...]
    manager: str
    block_size: int
    scratch_blocks: int
    is_on_host: bool
    is_prefix_cached: bool

    def kind_of(self, spec: Any) -> str:
        """The name of one layer's kind of cache."""
        return type(spec).__name__ + (f" under {self.manager}" if self.manager else "")


def version() -> str:
    """The installed release."""
    return str(import_module("vllm").__version__)


def check() -> None:
    """Raises BadInput if this release lacks something that the adapter needs. Warns if it is
    untested.
    """
    INTERNALS.check(version(), logging.getLogger("vllm.kvpoll"))


def has(feature: Feature) -> bool:
    """Does this release have what the feature needs?"""
    return INTERNALS.has(feature)


def groups(config: Any, vllm_config: Any) -> list[Group]:
    """The groups of a ``KVCacheConfig``."""
    shards = vllm_config.parallel_config.decode_context_parallel_size
    # from 0.36 on
    of_all_stages = getattr(config, "global_kv_cache_groups", None) or config.kv_cache_groups
    found = [
        _managed(own, whole) if hasattr(own, "manager_config") else _plain(own)
        for own, whole in zip(config.kv_cache_groups, of_all_stages, strict=True)
    ]
    return [
        each._replace(block_size=each.block_size * shards)
        if shards > 1 and each.distinct[0].dcp_sharded
        else each
        for each in found
    ]


def _plain(group: Any) -> Group:
    spec = group.kv_cache_spec
    by_layer = getattr(spec, "kv_cache_specs", None) or dict.fromkeys(group.layer_names, spec)
    specs = {name: by_layer[name] for name in group.layer_names if name in by_layer}
    distinct = _one_of_each_class(by_layer) or (spec,)
    scratch = getattr(distinct[0], "num_speculative_blocks", 0)
    is_cached = all(getattr(each, "prefix_cacheable", True) for each in distinct)
    return Group(
        specs, distinct, "", distinct[0].block_size, scratch, _is_on_host(group), is_cached
    )


def _managed(group: Any, whole: Any) -> Group:
    manager, policy = (
        group.manager_config.manager_cls.__name__,
        getattr(group.manager_config, "params", None),
    )
    distinct = getattr(group, "distinct_specs", None) or _one_of_each_class(whole.kv_cache_specs)
    scratch, is_cached = (
        getattr(policy, "num_speculative_blocks", 0),
        getattr(group, "prefix_cacheable", True),
    )
    return Group(
        group.kv_cache_specs,
        distinct,
        manager,
        group.block_size,
        scratch,
        _is_on_host(group),
        is_cached,
    )


def _one_of_each_class(specs: Mapping[str, Any]) -> tuple[Any, ...]:
    return tuple({type(each): each for each in specs.values()}.values())


def _is_on_host(group: Any) -> bool:
    return bool(getattr(group, "host_resident", False))


def layer_count(model_config: Any) -> int:
    """The layers of the target model, on all pipeline stages."""
    if hasattr(model_config, "get_total_num_hidden_layers"):
        return int(model_config.get_total_num_hidden_layers())
    return int(getattr(model_config.hf_text_config, "num_hidden_layers", 0))


def is_state_dim_first() -> bool:
    """Is the state of a convolution stored as [channels, steps]? Needs ``STATES``."""
    return bool(
        import_module("vllm.model_executor.layers.mamba.mamba_utils").is_conv_state_dim_first()
    )


def media(request: Any) -> Any:
    """A request's images and other media. Without ``MEDIA`` the model takes none."""
    return request.mm_features if has(MEDIA) else ()


def embeddings(request: Any) -> Any:
    """A request's prompt embeddings, or None. Without ``EMBEDDINGS`` the server takes none."""
    return request.prompt_embeds if has(EMBEDDINGS) else None


def has_positions(request: Any, vllm_config: Any) -> bool:
    """Will decode's worker take a request's M-RoPE positions from the delta that vLLM adds to
    prefill's parameters?
    """
    shared = import_module("vllm.distributed.kv_transfer.kv_connector.utils")
    read = getattr(shared, "get_transferred_mrope_position_delta", None)
    platform = import_module("vllm.platforms").current_platform
    # Two other model runners ignore the delta.
    is_standalone = getattr(type(platform), "uses_standalone_cpu_model_runner", bool)()
    if read is None or is_standalone or not getattr(vllm_config, "use_v2_model_runner", True):
        return False
    return not media(request) and read(vllm_config, request.sampling_params) is not None


def lora(request: Any) -> Any:
    """A request's LoRA adapter, or None. Without ``LORA`` the server has none."""
    return request.lora_request if has(LORA) else None


def is_paused(scheduler: Any) -> bool:
    """Is this scheduler, if any, paused? No hook reports that."""
    return scheduler is not None and has(PAUSES) and scheduler.pause_state.name != "UNPAUSED"


def wake(core: Any) -> None:
    """Have an idle ``EngineCore`` ask the connector for work again. One in its client's process
    cannot be woken.
    """
    inputs = getattr(core, "input_queue", None)
    if inputs is not None and has(WAKING):
        inputs.put_nowait((import_module("vllm.v1.engine").EngineCoreRequestType.WAKEUP, None))


def has_draft_layers(speculation: Any) -> bool:
    """Does this ``--speculative-config`` add layers with a KV cache?"""
    if speculation is None:
        return False
    # from 0.34 on
    derived_from = getattr(getattr(speculation, "speculator_config", None), "base_method", None)
    return speculation.method in DRAFT_METHODS or derived_from in DRAFT_METHODS


def output_waits_for_drafter() -> bool:
    """Return whether vLLM holds a step's output back until its drafter has run, as it does from
    0.36 on.
    """
    connectors = import_module("vllm.distributed.kv_transfer.kv_connector.v1.base")
    return hasattr(connectors.KVConnectorBase_V1, "has_unordered_loads")


def skips_loads(request: Any) -> bool:
    """Will decode's scheduler ignore a load for this request, as it does
    for ``prompt_logprobs``?
    """
    if hasattr(request, "skip_reading_external_kv"):  # from 0.34 on
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def truncate(request: Any, tokens: int, vllm_config: Any, kv_cache_config: Any) -> None:
    """Cut a request's prompt to this many tokens."""
    del request.prompt_token_ids[tokens:], request._all_token_ids[tokens:]
    request.num_prompt_tokens = tokens
    if hasattr(request, "truncate_block_hashes"):  # from 0.34 on
        request.truncate_block_hashes(
            kv_cache_config.hash_block_size, vllm_config.num_hash_lookahead_tokens
        )


def cache_hit_source() -> Any:
    """How vLLM's metrics label the tokens that the connector loads; None in a release without that
    label.
    """
    try:
        return import_module("vllm.v1.metrics.cache_hit_source").CacheHitSource.P2P
    except (ImportError, AttributeError):
        return None
