"""Finds how many KV heads each layer has over all TP ranks.

A cache with one head does not show which ranks hold copies of that head.
"""

from __future__ import annotations

import re
from functools import cached_property
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch
    from vllm.config import VllmConfig
    from vllm.v1.worker.gpu_worker import Worker


class Heads:
    """Counts the KV heads of a worker's models. Without a worker, it reads the configuration."""

    def __init__(self, vllm_config: VllmConfig, worker: Worker | None) -> None:
        self._config = vllm_config
        self._worker = worker

    def of_layer(self, name: str, is_draft: bool) -> int:
        """Return a layer's total heads, from its module or else from the model's configuration."""
        if name in self._of_modules:
            return self._of_modules[name]
        if is_draft:
            return int(self._config.speculative_config.draft_model_config.get_total_num_kv_heads())
        model = self._config.model_config
        number = re.search(r"\.(\d+)\.", name)
        architecture = getattr(model, "model_arch_config", None)
        layers = getattr(architecture, "per_layer_overrides", None) or ()
        own = layers[int(number[1])] if number and int(number[1]) < len(layers) else {}
        return int(own.get("total_num_kv_heads") or model.get_total_num_kv_heads())

    @cached_property
    def _of_modules(self) -> dict[str, int]:
        """By convention, the module that owns an ``Attention`` has ``total_num_kv_heads``."""
        totals = {}
        for getter in ("get_model", "get_draft_model"):
            model: torch.nn.Module | None = getattr(self._worker, getter, lambda: None)()
            if model is None or not hasattr(model, "modules"):
                continue
            for module in model.modules():
                total = getattr(module, "total_num_kv_heads", None)
                if not isinstance(total, int) or total <= 0:
                    continue
                for layer in module.children():
                    if hasattr(layer, "layer_name"):
                        totals[str(layer.layer_name)] = total
        return totals
