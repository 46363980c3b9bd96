"""Describes the served model, so that prefill and decode can compare it before any transfer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends

from kvpoll.engines import identity
from kvpoll.engines.vllm import caches, releases

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig


def identify(given: Mapping[str, Any], vllm_config: VllmConfig) -> identity.Traits:
    """Describe the target model, the draft model and their attention backends.

    Only a server with a draft model names its traits, so one side alone may have such a model.

    * given: the connector's options.
    """
    target = _identify_model(given, vllm_config.model_config)
    layers = list(vllm_config.compilation_config.static_forward_context)
    target_layers = [name for name in layers if not caches.is_draft(name, vllm_config)]
    target_backends = _backend_names(vllm_config, target_layers)
    all_backends = _backend_names(vllm_config, layers)

    traits = {}
    if all_backends == target_backends:
        traits["attention backend"] = all_backends
    else:
        traits["attention backend with the draft model"] = all_backends
    traits["attention backend of the target model"] = target_backends

    speculation = vllm_config.speculative_config
    if releases.has_draft_layers(speculation):
        traits["method of the draft model (--speculative-config)"] = str(speculation.method)
    return (*target, *traits.items())


def _identify_model(given: Mapping[str, Any], model_config: ModelConfig) -> identity.Traits:
    return identity.identify(
        given,
        config=model_config.hf_text_config.to_dict(),
        context=model_config.max_model_len,
        outer=model_config.hf_config.to_dict(),
    )


def _backend_names(vllm_config: VllmConfig, layers: list[str]) -> str:
    backends = get_current_attn_backends(vllm_config, layers)
    return ", ".join(sorted({backend.get_name() for backend in backends}))
