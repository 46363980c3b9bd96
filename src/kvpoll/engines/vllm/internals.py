"""The start-up check of the vLLM connector: the hooks that it relies on, and the settings that it supports.

A hook that vLLM has renamed would never be called, and nothing would report that.
"""

from __future__ import annotations

import inspect
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA

from kvpoll.engines.vllm import kinds, releases
from kvpoll.spec.source import BadInput

IN_PROCESS: Final = ("tcp", "shm")
"""The transports that reach the KV cache only through its addresses. The others register its physical memory."""


def check_hooks(connector: type) -> None:
    """Raises BadInput, naming every public method of the connector that vLLM lacks or calls with other parameters."""
    problems = []
    for name in (name for name in vars(connector) if name[0] != "_"):
        theirs = getattr(KVConnectorBase_V1, name, None) or getattr(SupportsHMA, name, None)
        if theirs is None:
            problems += [f"the hook {name} is missing"] * (name not in releases.NEWER_HOOKS)
            continue
        found, expected = (list(inspect.signature(each).parameters) for each in (theirs, getattr(connector, name)))
        if found != expected:
            problems.append(f"the hook {name} takes ({', '.join(found)}), not ({', '.join(expected)})")
    if problems:
        raise releases.INTERNALS.refusal(releases.version(), problems)


def check_settings(vllm_config: Any, kv_cache_config: Any, transport: str) -> None:
    """Raises BadInput, naming everything that is not supported, and what to use instead."""
    parallel, speculation = vllm_config.parallel_config, vllm_config.speculative_config
    found = []
    if (size := parallel.prefill_context_parallel_size) != 1:
        found.append(f"--prefill-context-parallel-size {size} (use tensor or pipeline parallelism)")
    if parallel.pipeline_parallel_size > 1:
        if vllm_config.kv_transfer_config.kv_role == "kv_consumer":
            found.append("--pipeline-parallel-size on decode (use tensor or data parallelism)")
        if releases.has_draft_layers(speculation):
            found.append("--pipeline-parallel-size together with a draft model (give the draft model to decode only)")
    reports_sleep = hasattr(KVConnectorBase_V1, "unregister_kv_caches")
    if vllm_config.model_config.enable_sleep_mode and transport not in IN_PROCESS and not reports_sleep:
        found.append(
            f"--enable-sleep-mode with the transport {transport} before vLLM 0.33 (use tcp, or "
            "--enable-cumem-allocator if the server never sleeps)"
        )
    groups = releases.groups(kv_cache_config, vllm_config)
    found += kinds.unsupported(groups)
    if not hasattr(KVConnectorBase_V1, "get_loaded_kv_cache_group_ids"):  # vLLM then loads such a cache only in part
        uncached = {type(spec).__name__ for group in groups for spec in group.distinct if not spec.prefix_cacheable}
        found += [f"a {name} without a prefix cache before vLLM 0.32" for name in sorted(uncached)]
    if found:
        raise BadInput(f"KvpollConnector does not support: {', '.join(found)}")
