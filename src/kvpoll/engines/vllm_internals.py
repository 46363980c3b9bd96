"""The start-up check of the vLLM connector: the hooks that it relies on, and the settings that it supports.

A hook that vLLM has renamed would never be called, and nothing would report that.
"""

from __future__ import annotations

import inspect
from typing import Any, Final

from vllm import version
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA

from kvpoll.engines import vllm_caches
from kvpoll.spec.source import BadInput

SUPPORTED: Final = "0.32 to 0.35"

OPTIONAL: Final = frozenset({"kv_cache_access", "supports_sleep_mode"})
"""Hooks that only newer releases have."""

CONTEXT_PARALLEL: Final = ("decode_context_parallel_size", "prefill_context_parallel_size")


def check_hooks(connector: type) -> None:
    """Raises BadInput, naming every public method of the connector that vLLM lacks or calls with other parameters."""
    problems = []
    for name in (name for name in vars(connector) if name[0] != "_"):
        theirs = getattr(KVConnectorBase_V1, name, None) or getattr(SupportsHMA, name, None)
        if theirs is None:
            problems += [f"the hook {name} is missing"] * (name not in OPTIONAL)
            continue
        found, expected = (list(inspect.signature(each).parameters) for each in (theirs, getattr(connector, name)))
        if found != expected:
            problems.append(f"the hook {name} takes ({', '.join(found)}), not ({', '.join(expected)})")
    if problems:
        told = "; ".join(problems)
        raise BadInput(f"kvpoll cannot run in vLLM {version.__version__}: {told}; install vLLM {SUPPORTED}")


def check_settings(vllm_config: Any, kv_cache_config: Any) -> None:
    """Raises BadInput, naming everything that is not supported."""
    parallel, speculation = vllm_config.parallel_config, vllm_config.speculative_config
    found = [
        f"--{name.replace('_', '-')} {size}" for name in CONTEXT_PARALLEL if (size := getattr(parallel, name)) != 1
    ]
    if parallel.pipeline_parallel_size > 1:
        if vllm_config.kv_transfer_config.kv_role == "kv_consumer":
            found.append("--pipeline-parallel-size on decode")
        if has_draft_layers(speculation):
            found.append("--pipeline-parallel-size together with a draft model")
    if vllm_config.model_config.enable_sleep_mode:
        found.append("--enable-sleep-mode")
    found += vllm_caches.unsupported(kv_cache_config)
    if found:
        raise BadInput(f"KvpollConnector does not support: {', '.join(found)}")


def has_draft_layers(speculation: Any) -> bool:
    """Does this ``--speculative-config`` add layers with a KV cache?"""
    return speculation is not None and bool(speculation.use_eagle() or speculation.uses_draft_model())
