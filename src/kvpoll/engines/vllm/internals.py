"""The start-up check of the vLLM connector: the hooks that it relies on, and the settings that it
supports.

A hook that vLLM has renamed would never be called, and nothing would report that.
"""

from __future__ import annotations

import inspect
import os
from typing import Any, Final, TypeVar

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA

from kvpoll.engines.internals import Feature
from kvpoll.engines.vllm import kinds, releases
from kvpoll.spec.source import BadInput

Connector = TypeVar("Connector")

IN_PROCESS: Final = ("tcp", "shm")
"""The transports that reach the KV cache only through its addresses. The others register its
physical memory.
"""


def fitted(connector: type[Connector]) -> type[Connector]:
    """Remove the hooks of a feature that is off from the connector's class, so that vLLM's defaults
    run.
    """
    for name in () if releases.has(releases.METRICS) else releases.METRICS_HOOKS:
        delattr(connector, name)
    return connector


def check_hooks(connector: type) -> None:
    """Raises BadInput, naming every public method of the connector that vLLM lacks or calls with
    other parameters.
    """
    problems, may_lack = [], releases.NEWER_HOOKS | releases.DISPENSABLE_HOOKS
    for name in (name for name in vars(connector) if name[0] != "_"):
        theirs = getattr(KVConnectorBase_V1, name, None) or getattr(SupportsHMA, name, None)
        if theirs is None:
            problems += [f"the hook {name} is missing"] * (name not in may_lack)
            continue
        if isinstance(theirs, property):
            continue
        found, expected = (
            list(inspect.signature(each).parameters) for each in (theirs, getattr(connector, name))
        )
        if found != expected:
            problems.append(
                f"the hook {name} takes ({', '.join(found)}), not ({', '.join(expected)})"
            )
    if problems:
        raise releases.INTERNALS.refusal(releases.version(), problems)


def check_settings(vllm_config: Any, kv_cache_config: Any, transport: str) -> None:
    """Raises BadInput, naming everything that is not supported, and what to use instead."""
    parallel, speculation = vllm_config.parallel_config, vllm_config.speculative_config
    releases.INTERNALS.require(releases.version(), _features_of_settings(vllm_config, transport))
    found = []
    if (size := parallel.prefill_context_parallel_size) != 1:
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
        and transport not in IN_PROCESS
        and vllm_config.model_config.enable_sleep_mode
    ):
        found.append(
            f"--enable-sleep-mode with the transport {transport} before vLLM 0.33 (use tcp, or "
            "--enable-cumem-allocator if the server never sleeps)"
        )
    groups = releases.groups(kv_cache_config, vllm_config)
    found += kinds.unsupported(groups)
    # vLLM then loads such a cache only in part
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
    used = [releases.SHORTENING] * (kinds.held_back(vllm_config, groups) > 0)
    used += [releases.STATES] * any(map(kinds.is_recurrent, groups))
    releases.INTERNALS.require(releases.version(), used)


def _features_of_settings(vllm_config: Any, transport: str) -> list[Feature]:
    model, parallel = vllm_config.model_config, vllm_config.parallel_config
    is_used = {
        releases.MEDIA: model.is_multimodal_model,
        releases.EMBEDDINGS: model.enable_prompt_embeds,
        releases.LORA: vllm_config.lora_config is not None,
        releases.SPECULATION: vllm_config.speculative_config is not None,
        releases.TENSOR_PARALLEL: parallel.tensor_parallel_size > 1,
        releases.CONTEXT_PARALLEL: parallel.decode_context_parallel_size > 1,
        releases.REGISTERING: transport not in IN_PROCESS,
    }
    return [feature for feature, is_on in is_used.items() if is_on]


def cache_access(transport: str) -> Any:
    """How vLLM must allocate the cache so that this transport can reach it. Raises BadInput if it
    cannot be told.
    """
    if transport in IN_PROCESS and not releases.has(releases.REGISTERING):
        return KVConnectorBase_V1.kv_cache_access(None)
    releases.INTERNALS.require(releases.version(), [releases.REGISTERING])
    from vllm.config.kv_transfer import KVCacheAccess

    if transport in IN_PROCESS:
        return KVCacheAccess.IN_PROCESS
    if transport == "nixl":
        return KVCacheAccess.REGISTERS | KVCacheAccess.EXPORTS_FABRIC
    if transport != "mooncake":
        return KVCacheAccess.LEGACY_IPC

    # Mooncake chooses its path by whether these variables exist, whatever their values.
    within_node = "MC_INTRANODE_NVLINK" in os.environ
    between_nodes = "MC_FORCE_MNNVL" in os.environ
    if "MC_FORCE_TCP" in os.environ or not (within_node or between_nodes):
        return KVCacheAccess.REGISTERS
    if within_node or "MC_USE_NVLINK_IPC" in os.environ:
        # Legacy CUDA IPC cannot share the extensible cache, which vLLM then turns off.
        return KVCacheAccess.REGISTERS | KVCacheAccess.LEGACY_IPC
    return KVCacheAccess.REGISTERS | KVCacheAccess.EXPORTS_FABRIC
