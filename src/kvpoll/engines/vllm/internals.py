"""Checks at startup that vLLM has the connector's hooks, and that its settings are supported.

A hook that vLLM has renamed would never be called, and nothing would report that.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, TypeVar

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA

from kvpoll.engines.internals import Feature
from kvpoll.engines.vllm import kinds, releases
from kvpoll.runtime.transports import properties_of
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.config.kv_transfer import KVCacheAccess
    from vllm.v1.kv_cache_interface import KVCacheConfig


Connector = TypeVar("Connector")


def registers_memory(transport: str) -> bool:
    """Return whether a transport holds on to the cache's physical memory. Raises BadInput."""
    return properties_of(transport).registers_memory


def without_unusable_hooks(connector: type[Connector]) -> type[Connector]:
    """Remove the hooks of a feature that is off from the class, so that vLLM's defaults run."""
    if not releases.has(releases.METRICS):
        for name in releases.METRICS_HOOKS:
            delattr(connector, name)
    return connector


def check_hooks(connector: type) -> None:
    """Raise BadInput, naming each hook that vLLM lacks or calls with other parameters."""
    problems = []
    may_lack = releases.NEWER_HOOKS | releases.DISPENSABLE_HOOKS
    hooks = [name for name in vars(connector) if not name.startswith("_")]
    for name in hooks:
        theirs = getattr(KVConnectorBase_V1, name, None) or getattr(SupportsHMA, name, None)
        if theirs is None:
            if name not in may_lack:
                problems.append(f"the hook {name} is missing")
            continue
        if isinstance(theirs, property):
            continue
        found = list(inspect.signature(theirs).parameters)
        expected = list(inspect.signature(getattr(connector, name)).parameters)
        if found != expected:
            problems.append(
                f"the hook {name} takes ({', '.join(found)}), not ({', '.join(expected)})"
            )
    if problems:
        raise releases.INTERNALS.refusal(releases.version(), problems)


def check_settings(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig, transport: str) -> None:
    """Raise BadInput, naming every unsupported setting and what to use instead."""
    parallel = vllm_config.parallel_config
    speculation = vllm_config.speculative_config
    releases.INTERNALS.require(releases.version(), _features_of_settings(vllm_config, transport))
    found = []
    size = parallel.prefill_context_parallel_size
    if size != 1:
        found.append(f"--prefill-context-parallel-size {size} (use tensor or pipeline parallelism)")
    if parallel.pipeline_parallel_size > 1:
        if vllm_config.kv_transfer_config.kv_role == "kv_consumer":
            found.append("--pipeline-parallel-size on decode (use tensor or data parallelism)")
        if releases.has_draft_layers(speculation):
            found.append(
                "--pipeline-parallel-size together with a draft model (give the draft model to "
                "decode only)"
            )
    reports_sleep = hasattr(KVConnectorBase_V1, "unregister_kv_caches")
    if (
        not reports_sleep
        and registers_memory(transport)
        and vllm_config.model_config.enable_sleep_mode
    ):
        found.append(
            f"--enable-sleep-mode with the transport {transport} before vLLM 0.33 (use tcp, or "
            "--enable-cumem-allocator if the server never sleeps)"
        )
    groups = releases.groups(kv_cache_config, vllm_config)
    found += kinds.unsupported(groups)
    # Without this hook, vLLM only partly loads a group that has no prefix cache.
    if not hasattr(KVConnectorBase_V1, "get_loaded_kv_cache_group_ids"):
        uncached = {
            type(spec).__name__
            for group in groups
            if not group.is_prefix_cached
            for spec in group.distinct
        }
        found += [f"a {name} without a prefix cache before vLLM 0.32" for name in sorted(uncached)]
    if found:
        raise BadInput(f"KvpollConnector does not support: {', '.join(found)}")
    used = []
    if kinds.held_back(vllm_config, groups) > 0:
        used.append(releases.SHORTENING)
    if any(map(kinds.is_recurrent, groups)):
        used.append(releases.STATES)
    releases.INTERNALS.require(releases.version(), used)


def _features_of_settings(vllm_config: VllmConfig, transport: str) -> list[Feature]:
    model = vllm_config.model_config
    parallel = vllm_config.parallel_config
    is_used = {
        releases.MEDIA: model.is_multimodal_model,
        releases.EMBEDDINGS: model.enable_prompt_embeds,
        releases.LORA: vllm_config.lora_config is not None,
        releases.SPECULATION: vllm_config.speculative_config is not None,
        releases.TENSOR_PARALLEL: parallel.tensor_parallel_size > 1,
        releases.CONTEXT_PARALLEL: parallel.decode_context_parallel_size > 1,
        releases.REGISTERING: registers_memory(transport),
    }
    return [feature for feature, is_on in is_used.items() if is_on]


def cache_access(transport: str) -> KVCacheAccess:
    """Return how vLLM must allocate the cache so that this transport can reach it.

    Raises BadInput if the transport needs a flag that this release lacks.
    """
    properties = properties_of(transport)
    if not properties.registers_memory and not releases.has(releases.REGISTERING):
        return KVConnectorBase_V1.kv_cache_access(None)
    releases.INTERNALS.require(releases.version(), [releases.REGISTERING])
    from vllm.config.kv_transfer import KVCacheAccess

    if not properties.registers_memory:
        return KVCacheAccess.IN_PROCESS
    if properties.memory_sharing is None:
        # Legacy CUDA IPC cannot share the extensible cache, which vLLM then turns off.
        return KVCacheAccess.LEGACY_IPC
    sharing = properties.memory_sharing()
    if sharing == "fabric":
        return KVCacheAccess.REGISTERS | KVCacheAccess.EXPORTS_FABRIC
    if sharing == "legacy_ipc":
        return KVCacheAccess.REGISTERS | KVCacheAccess.LEGACY_IPC
    return KVCacheAccess.REGISTERS
