"""The start-up check of the vLLM connector: the hooks that it relies on, and the settings that it supports.

A hook that vLLM has renamed would never be called, and nothing would report that.
"""

from __future__ import annotations

import inspect
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA

from kvpoll.engines import vllm_caches, vllm_releases
from kvpoll.spec.source import BadInput

CONTEXT_PARALLEL: Final = ("decode_context_parallel_size", "prefill_context_parallel_size")


def check_hooks(connector: type) -> None:
    """Raises BadInput, naming every public method of the connector that vLLM lacks or calls with other parameters."""
    problems = []
    for name in (name for name in vars(connector) if name[0] != "_"):
        theirs = getattr(KVConnectorBase_V1, name, None) or getattr(SupportsHMA, name, None)
        if theirs is None:
            problems += [f"the hook {name} is missing"] * (name not in vllm_releases.NEWER_HOOKS)
            continue
        found, expected = (list(inspect.signature(each).parameters) for each in (theirs, getattr(connector, name)))
        if found != expected:
            problems.append(f"the hook {name} takes ({', '.join(found)}), not ({', '.join(expected)})")
    if problems:
        raise vllm_releases.INTERNALS.refusal(vllm_releases.version(), problems)


def check_settings(vllm_config: Any, kv_cache_config: Any) -> None:
    """Raises BadInput, naming everything that is not supported."""
    parallel, speculation = vllm_config.parallel_config, vllm_config.speculative_config
    found = [
        f"--{name.replace('_', '-')} {size}" for name in CONTEXT_PARALLEL if (size := getattr(parallel, name)) != 1
    ]
    if parallel.pipeline_parallel_size > 1:
        if vllm_config.kv_transfer_config.kv_role == "kv_consumer":
            found.append("--pipeline-parallel-size on decode")
        if vllm_releases.has_draft_layers(speculation):
            found.append("--pipeline-parallel-size together with a draft model")
    if vllm_config.model_config.enable_sleep_mode:
        found.append("--enable-sleep-mode")
    found += vllm_caches.unsupported(kv_cache_config)
    if found:
        raise BadInput(f"KvpollConnector does not support: {', '.join(found)}")
