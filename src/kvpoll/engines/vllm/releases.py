"""Everything in which the supported releases of vLLM differ, and the check of any other release.

This module imports nothing from vLLM that a release could lack, so the check can run before the
rest of the adapter is imported. Differences are detected by feature, not by version number.

``INTERNALS.members`` is what every server needs, with the settings that tell which features it
uses. Other names belong to a ``Feature`` or to ``used_names``, so a build that has moved one still
serves the models that do without it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple

from kvpoll.engines.internals import Feature, Internals
from kvpoll.engines.vllm.signatures import SIGNATURES
from kvpoll.engines.vllm.used_names import HARMLESS, USES

if TYPE_CHECKING:
    import torch
    from vllm.config import ModelConfig, SpeculativeConfig, VllmConfig
    from vllm.lora.request import LoRARequest
    from vllm.multimodal.inputs import MultiModalFeatureSpec
    from vllm.v1.core.sched.scheduler import Scheduler as VllmScheduler
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.kv_cache_interface import (
        KVCacheConfig,
        KVCacheGroup,
        KVCacheGroupSpec,
        KVCacheSpec,
    )
    from vllm.v1.request import Request


_GROUP: Final = "vllm.v1.kv_cache_interface:KVCacheGroup"
_REQUEST: Final = "vllm.v1.request:Request"
_CONNECTOR: Final = "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1"


def _members(owner: str, names: str) -> list[str]:
    return [f"vllm.{owner}.{name}" for name in names.split()]


MEDIA: Final = Feature(
    name="images and other media",
    remedy="serve a text model",
    members=[
        f"{_REQUEST}.mm_features",
        *_members("multimodal.inputs:MultiModalFeatureSpec", "mm_position mm_hash identifier data"),
        *_members("v1.request:Request", "cache_salt block_hashes update_block_hashes"),
    ],
    purposes=("serving media that only prefill has",),
)
EMBEDDINGS: Final = Feature(
    name="prompt embeddings",
    remedy="drop --enable-prompt-embeds",
    members=[f"{_REQUEST}.prompt_embeds"],
)
LORA: Final = Feature(
    name="LoRA adapters",
    remedy="drop --enable-lora",
    members=[
        f"{_REQUEST}.lora_request",
        *_members("lora.request:LoRARequest", "lora_name lora_path lora_int_id"),
    ],
    purposes=("comparing LoRA adapters",),
)
SHORTENING: Final = Feature(
    name="sliding windows, recurrent state and multi-module MTP",
    remedy="serve a model with full attention only",
    members=[
        *_members("v1.request:Request", "_all_token_ids max_tokens output_token_ids"),
        f"{_REQUEST}.skip_reading_external_kv|{_REQUEST}.skip_reading_prefix_cache",
    ],
    if_present={
        # From 0.34 on. A release with managers that lacks the method has moved it, and would keep a
        # stale hash.
        f"{_REQUEST}.truncate_block_hashes|{_GROUP}.manager_config": [
            f"{_REQUEST}.truncate_block_hashes",
            *_members("v1.kv_cache_interface:KVCacheConfig", "hash_block_size"),
            *_members("config:VllmConfig", "num_hash_lookahead_tokens"),
        ]
    },
    purposes=("shortening a prompt",),
)
STATES: Final = Feature(
    name="recurrent state",
    remedy="serve a model without Mamba or linear attention",
    members=[
        "vllm.model_executor.layers.mamba.mamba_utils:is_conv_state_dim_first",
        *_members("config:VllmConfig", "num_speculative_tokens"),
        *_members(
            "v1.kv_cache_interface:MambaSpec",
            "shapes dtypes mamba_type tp_replicated state_content_size_bytes",
        ),
        "vllm.v1.kv_cache_interface:MambaSpec.num_speculative_blocks"
        "|vllm.v1.core.single_type_kv_cache_manager:MambaManager.Params.num_speculative_blocks",
    ],
    purposes=("describing a recurrent state",),
)
SPECULATION: Final = Feature(
    name="speculative decoding",
    remedy="drop --speculative-config",
    members=[
        *_members("config:VllmConfig", "num_prefill_lookahead_tokens"),
        *_members("config:ModelConfig", "get_total_num_hidden_layers"),
        *_members("config:SpeculativeConfig", "method draft_model_config"),
    ],
    purposes=("finding the layers of a draft model",),
)
DRAFTER_WAITS: Final = Feature(
    name="starting a load without waiting for the drafter",
    remedy="",
    purposes=("leaving the wait for a drafter to vLLM",),
)
TENSOR_PARALLEL: Final = Feature(
    name="tensor parallelism",
    remedy="use --tensor-parallel-size 1",
    members=_members("config:ModelConfig", "get_total_num_kv_heads"),
)
CONTEXT_PARALLEL: Final = Feature(
    name="decode context parallelism",
    remedy="drop --decode-context-parallel-size",
    members=[
        *_members("config:ParallelConfig", "cp_kv_cache_interleave_size"),
        *_members("v1.kv_cache_interface:AttentionSpec", "dcp_sharded"),
    ],
)
REGISTERING: Final = Feature(
    name="transports that register the KV cache",
    remedy='use "transport": "tcp"',
    if_present={
        f"vllm.{_CONNECTOR}.kv_cache_access": _members(
            "config.kv_transfer:KVCacheAccess", "IN_PROCESS REGISTERS EXPORTS_FABRIC LEGACY_IPC"
        )
    },
)
PAUSES: Final = Feature(
    name="telling a paused scheduler from an idle one",
    remedy="",
    members=[
        *_members("v1.core.sched.interface:SchedulerInterface", "pause_state set_pause_state"),
        *_members("v1.core.sched.interface:PauseState", "UNPAUSED"),
    ],
)
WAKING: Final = Feature(
    name="waking an idle engine, for its last metrics or during a long pause",
    remedy="",
    members=_members("v1.engine:EngineCoreRequestType", "WAKEUP"),
)
BALANCING: Final = Feature(
    name="keeping the samples of a call on one DP rank",
    remedy="",
    members=[
        "vllm.v1.engine.core_client:DPLBAsyncMPClient.get_core_engine_for_request",
        *_members(
            "v1.engine:EngineCoreRequest",
            "data_parallel_rank arrival_time sampling_params prompt_token_ids",
        ),
    ],
)
DUPLICATES: Final = Feature(
    name="computing a duplicate request under the failure policy 'fail'",
    remedy="",
    members=_members(
        "v1.core.sched.scheduler:Scheduler", "_handle_failed_recving recompute_kv_load_failures"
    ),
)
INPUT_THREAD: Final = Feature(
    name="hashing long prompts outside the scheduler's thread",
    remedy="",
    members=_members("v1.engine.core:EngineCore", "preprocess_add_request"),
)
FIRST_TOKEN: Final = Feature(
    name="handing over prefill's first token",
    remedy="",
    members=[
        "vllm.v1.core.sched.utils:check_stop",
        *_members(
            "v1.core.sched.scheduler:Scheduler",
            "running max_model_len failed_recving_kv_req_ids _preempt_request "
            "_inflight_prefill_reserved_blocks needs_kv_cache_zeroing",
        ),
        *_members(
            "v1.core.kv_cache_manager:KVCacheManager",
            "allocate_slots cache_blocks estimate_cached_tokens",
        ),
        *_members(
            "v1.request:Request",
            "max_tokens resumable drop_stale_output append_output_token_ids take_prefill_stats "
            "events record_event take_events trace_headers get_finished_reason stop_reason "
            "spec_decode_metrics",
        ),
        *_members(
            "sampling_params:SamplingParams",
            "min_tokens all_stop_token_ids seed temperature top_k top_p min_p logit_bias logprobs "
            "logprob_token_ids prompt_logprobs prompt_logprob_token_ids structured_outputs "
            "thinking_token_budget trace_decode_token_ids",
        ),
        *_members(
            "v1.engine:EngineCoreOutput",
            "events prefill_stats trace_headers stop_reason spec_decode_metrics",
        ),
        *_members("v1.engine:EngineCoreOutputs", "timestamp"),
        *_members("v1.engine:EngineCoreEventType", "SCHEDULED"),
        *_members("v1.request:RequestStatus", "RUNNING"),
        *_members("v1.metrics.stats:PrefillStats", "finalize"),
        *_members("v1.outputs:ModelRunnerOutput", "req_ids sampled_token_ids"),
        *_members("v1.outputs:AsyncModelRunnerOutput", "get_output"),
        *_members("config:VllmConfig", "watermark_config aux_output_config"),
        *_members("config:AuxOutputConfig", "enabled"),
        *_members("config:ParallelConfig", "worker_cls"),
        *_members(
            "config:ModelConfig",
            "get_vocab_size head_dtype is_diffusion runner_type logits_processors "
            "return_sampling_mask",
        ),
    ],
    purposes=("handing over prefill's first token",),
)
HEALTH: Final = Feature(
    name="reporting its health through /health",
    remedy="",
    members=[
        "vllm.entrypoints.serve.instrumentator.health:engine_client",
        "vllm.v1.engine.exceptions:EngineDeadError",
        *_members("v1.engine.core_client:AsyncMPClient", "core_engines _call_utility_async"),
    ],
)
METRICS: Final = Feature(
    name="its metrics on vLLM's /metrics",
    remedy="",
    members=[
        "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorStats",
        "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorPromMetrics",
        f"vllm.{_CONNECTOR}.get_kv_connector_stats",
        f"vllm.{_CONNECTOR}.build_kv_connector_stats",
        f"vllm.{_CONNECTOR}.build_prom_metrics",
    ],
)

INTERNALS: Final = Internals(
    engine="vLLM",
    package="vllm",
    tested=("0.31", "0.32", "0.33", "0.34", "0.35", "0.36"),
    members=[
        *_members(
            "v1.request:Request",
            "request_id kv_transfer_params status prompt_token_ids num_prompt_tokens",
        ),
        *_members("v1.request:Request", "arrival_time client_index num_computed_tokens num_tokens"),
        *_members(
            "v1.request:RequestStatus", "FINISHED_LENGTH_CAPPED FINISHED_STOPPED FINISHED_ERROR"
        ),
        *_members(
            "v1.core.sched.interface:SchedulerInterface", "finish_requests update_from_output"
        ),
        *_members("v1.core.block_pool:BlockPool", "blocks null_block touch free_blocks"),
        *_members("v1.core.kv_cache_utils:KVCacheBlock", "block_id block_hash is_null"),
        *_members("v1.core.kv_cache_manager:KVCacheBlocks", "blocks"),
        *_members(
            "v1.core.sched.output:SchedulerOutput",
            "num_scheduled_tokens total_num_scheduled_tokens",
        ),
        *_members(
            "v1.outputs:KVConnectorOutput",
            "kv_connector_worker_meta finished_recving failed_recving",
        ),
        *_members(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorTransferResults",
            "failed_recving",
        ),
        *_members("config:VllmConfig", "lora_config speculative_config"),
        *_members("config:ModelConfig", "is_multimodal_model enable_prompt_embeds"),
        *_members(
            "config:ParallelConfig",
            "data_parallel_index decode_context_parallel_size prefill_context_parallel_size",
        ),
        *_members("v1.kv_cache_interface:KVCacheConfig", "kv_cache_groups num_blocks"),
        f"{_GROUP}.manager_config|{_GROUP}Spec.kv_cache_spec",
    ],
    if_present={
        f"{_GROUP}Spec": _members("v1.kv_cache_interface:KVCacheGroupSpec", "layer_names"),
        f"{_GROUP}.manager_config": [
            *_members("v1.kv_cache_interface:KVCacheGroup", "kv_cache_specs block_size"),
            *_members("v1.kv_cache_interface:ManagerConfig", "manager_cls"),
        ],
    },
    features=(
        MEDIA,
        EMBEDDINGS,
        LORA,
        SHORTENING,
        STATES,
        SPECULATION,
        DRAFTER_WAITS,
        TENSOR_PARALLEL,
        CONTEXT_PARALLEL,
        REGISTERING,
        PAUSES,
        WAKING,
        BALANCING,
        DUPLICATES,
        INPUT_THREAD,
        FIRST_TOKEN,
        HEALTH,
        METRICS,
    ),
    uses=USES,
    harmless=HARMLESS,
    signatures=SIGNATURES,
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
    """Describes one of vLLM's KV cache groups, in the same form for every release.

    * specs: the spec of each layer on this pipeline stage.
    * distinct: the different specs of all stages.
    * manager: from 0.35 on, the name of the class that decides which positions the cache keeps.
    * block_size: the tokens of a block, on all context-parallel ranks together.
    * scratch_blocks: Mamba's slots for speculation, behind the running state.
    """

    specs: Mapping[str, KVCacheSpec]
    distinct: tuple[KVCacheSpec, ...]
    manager: str
    block_size: int
    scratch_blocks: int
    is_on_host: bool
    is_prefix_cached: bool

    def kind_of(self, spec: KVCacheSpec) -> str:
        """Return the name of one layer's kind of cache."""
        return type(spec).__name__ + (f" under {self.manager}" if self.manager else "")


def version() -> str:
    """Return the installed release."""
    return str(import_module("vllm").__version__)


def check() -> None:
    """Raise BadInput if this release lacks what the adapter needs. Warn if it is untested."""
    INTERNALS.check(version(), logging.getLogger("vllm.kvpoll"))


def has(feature: Feature) -> bool:
    """Return whether this release has what the feature needs."""
    return INTERNALS.has(feature)


def groups(config: KVCacheConfig, vllm_config: VllmConfig) -> list[Group]:
    """Describe the groups of a ``KVCacheConfig``."""
    dcp_size = vllm_config.parallel_config.decode_context_parallel_size
    # The global groups exist from 0.36 on.
    of_all_stages = getattr(config, "global_kv_cache_groups", None) or config.kv_cache_groups
    found = []
    for local, whole in zip(config.kv_cache_groups, of_all_stages, strict=True):
        group = _managed(local, whole) if hasattr(local, "manager_config") else _plain(local)
        if dcp_size > 1 and group.distinct[0].dcp_sharded:
            group = group._replace(block_size=group.block_size * dcp_size)
        found.append(group)
    return found


def _plain(group: KVCacheGroupSpec) -> Group:
    """Describe a group of vLLM 0.34 or earlier."""
    spec = group.kv_cache_spec
    by_layer = getattr(spec, "kv_cache_specs", None) or dict.fromkeys(group.layer_names, spec)
    specs = {name: by_layer[name] for name in group.layer_names if name in by_layer}
    distinct = _one_of_each_class(by_layer) or (spec,)
    scratch = getattr(distinct[0], "num_speculative_blocks", 0)
    is_cached = all(getattr(spec, "prefix_cacheable", True) for spec in distinct)
    return Group(
        specs=specs,
        distinct=distinct,
        manager="",
        block_size=distinct[0].block_size,
        scratch_blocks=scratch,
        is_on_host=_is_on_host(group),
        is_prefix_cached=is_cached,
    )


def _managed(group: KVCacheGroup, whole: KVCacheGroup) -> Group:
    """Describe a group of vLLM 0.35 or later. ``whole`` is the same group over all PP stages."""
    manager = group.manager_config.manager_cls.__name__
    policy = getattr(group.manager_config, "params", None)
    distinct = getattr(group, "distinct_specs", None) or _one_of_each_class(whole.kv_cache_specs)
    scratch = getattr(policy, "num_speculative_blocks", 0)
    is_cached = getattr(group, "prefix_cacheable", True)
    return Group(
        specs=group.kv_cache_specs,
        distinct=distinct,
        manager=manager,
        block_size=group.block_size,
        scratch_blocks=scratch,
        is_on_host=_is_on_host(group),
        is_prefix_cached=is_cached,
    )


def _one_of_each_class(specs: Mapping[str, KVCacheSpec]) -> tuple[KVCacheSpec, ...]:
    return tuple({type(spec): spec for spec in specs.values()}.values())


def _is_on_host(group: KVCacheGroup | KVCacheGroupSpec) -> bool:
    return bool(getattr(group, "host_resident", False))


def layer_count(model_config: ModelConfig) -> int:
    """Return the layers of the target model, on all pipeline stages."""
    if hasattr(model_config, "get_total_num_hidden_layers"):
        return int(model_config.get_total_num_hidden_layers())
    return int(getattr(model_config.hf_text_config, "num_hidden_layers", 0))


def is_state_dim_first() -> bool:
    """Return whether a convolution's state is stored as [channels, steps]. Needs ``STATES``."""
    return bool(
        import_module("vllm.model_executor.layers.mamba.mamba_utils").is_conv_state_dim_first()
    )


def media(request: Request) -> Sequence[MultiModalFeatureSpec]:
    """Return a request's images and other media. Without ``MEDIA`` the model takes none."""
    return request.mm_features if has(MEDIA) else ()


def embeddings(request: Request) -> torch.Tensor | None:
    """Return a request's prompt embeddings, or None.

    Without ``EMBEDDINGS`` the server takes none.
    """
    return request.prompt_embeds if has(EMBEDDINGS) else None


def has_positions(request: Request, vllm_config: VllmConfig) -> bool:
    """Return whether decode takes a request's M-RoPE positions from prefill's parameters."""
    shared = import_module("vllm.distributed.kv_transfer.kv_connector.utils")
    read = getattr(shared, "get_transferred_mrope_position_delta", None)
    # Two other model runners ignore the delta.
    if read is None or has_standalone_runner() or has_v1_runner(vllm_config):
        return False
    return not media(request) and read(vllm_config, request.sampling_params) is not None


def has_v1_runner(vllm_config: VllmConfig) -> bool:
    """Return whether the workers use the older model runner, which 0.34 has removed."""
    return not getattr(vllm_config, "use_v2_model_runner", True)


def has_standalone_runner() -> bool:
    """Return whether the workers use the model runner for CPUs without Triton, from 0.34 on."""
    platform = import_module("vllm.platforms").current_platform
    return bool(getattr(type(platform), "uses_standalone_cpu_model_runner", bool)())


def lora(request: Request) -> LoRARequest | None:
    """Return a request's LoRA adapter, or None. Without ``LORA`` the server has none."""
    return request.lora_request if has(LORA) else None


def is_paused(scheduler: VllmScheduler) -> bool:
    """Return whether a scheduler is paused, which no hook reports. Needs ``PAUSES``."""
    return bool(scheduler.pause_state.name != "UNPAUSED")


def wake(core: EngineCore | None) -> None:
    """Have an idle ``EngineCore`` ask the connector for work again.

    One in its client's process cannot be woken.
    """
    inputs = getattr(core, "input_queue", None)
    if inputs is not None and has(WAKING):
        inputs.put_nowait((import_module("vllm.v1.engine").EngineCoreRequestType.WAKEUP, None))


def has_draft_layers(speculation: SpeculativeConfig | None) -> bool:
    """Return whether this ``--speculative-config`` adds layers with a KV cache."""
    if speculation is None:
        return False
    # New in 0.34.
    derived_from = getattr(getattr(speculation, "speculator_config", None), "base_method", None)
    return speculation.method in DRAFT_METHODS or derived_from in DRAFT_METHODS


def output_waits_for_drafter() -> bool:
    """Return whether vLLM holds a step's output back until its drafter has run, as it does from
    0.36 on.
    """
    connectors = import_module("vllm.distributed.kv_transfer.kv_connector.v1.base")
    return hasattr(connectors.KVConnectorBase_V1, "has_unordered_loads") and has(DRAFTER_WAITS)


def skips_loads(request: Request) -> bool:
    """Return whether decode's scheduler ignores this request's load, as with prompt logprobs."""
    if hasattr(request, "skip_reading_external_kv"):  # New in 0.34.
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def truncate(
    request: Request, tokens: int, vllm_config: VllmConfig, kv_cache_config: KVCacheConfig
) -> None:
    """Cut a request's prompt to this many tokens."""
    del request.prompt_token_ids[tokens:]
    del request._all_token_ids[tokens:]
    request.num_prompt_tokens = tokens
    if hasattr(request, "truncate_block_hashes"):  # New in 0.34.
        request.truncate_block_hashes(
            kv_cache_config.hash_block_size, vllm_config.num_hash_lookahead_tokens
        )


def cache_hit_source() -> object:
    """Return the label of loaded tokens in vLLM's metrics, or None in a release without it."""
    try:
        return import_module("vllm.v1.metrics.cache_hit_source").CacheHitSource.P2P
    except (ImportError, AttributeError):
        return None
