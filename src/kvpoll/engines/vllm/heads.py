"""How many KV heads each layer has over all TP ranks. A cache with one head does not show which
ranks hold copies.
"""

from __future__ import annotations

import re
from functools import cached_property
from typing import Any


class Heads:
    """The heads of the models of vLLM's worker, which may be None."""

    def __init__(self, vllm_config: Any, worker: Any) -> None:
        self._config, self._worker = vllm_config, worker

    def of_layer(self, name: str, is_draft: bool) -> int:
        """As the module around the layer has them, or else as its model's configuration has."""
        if name in self._of_modules:
            return self._of_modules[name]
        if is_draft:
            return int(self._config.speculative_config.draft_model_config.get_total_num_kv_heads())
        model, number = self._config.model_config, re.search(r"\.(\d+)\.", name)
        layers = (
            getattr(getattr(model, "model_arch_config", None), "per_layer_overrides", None) or ()
        )
        own = layers[int(number[1])] if number and int(number[1]) < len(layers) else {}
        return int(own.get("total_num_kv_heads") or model.get_total_num_kv_heads())

    @cached_property
    def _of_modules(self) -> dict[str, int]:
        """By convention, the module that owns an ``Attention`` has ``total_num_kv_heads``."""
        models = [
            getattr(self._worker, getter, lambda: None)()
            for getter in ("get_model", "get_draft_model")
        ]
        return {
            layer.layer_name: total
            for model in models
            for module in getattr(model, "modules", tuple)()
            if isinstance(total := getattr(module, "total_num_kv_heads", None), int) and total > 0
            for layer in module.children()
            if hasattr(layer, "layer_name")
        }
