"""Has a worker's models watched while vLLM loads them. The connector is created only afterwards.

vLLM calls ``register`` in each of its processes, whatever the connector. So this module imports little, and changes the
loader only in the workers of a server that uses kvpoll.
"""

from __future__ import annotations

import functools
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases

if TYPE_CHECKING:
    from kvpoll.engines.tensors import Loaded


@functools.cache
def register() -> None:
    """The entry point of the group ``vllm.general_plugins``."""
    with logged("preparing to watch the weights"):
        wrapper = import_module("vllm.v1.worker.worker_base").WorkerWrapperBase
        init_device = wrapper.init_device

        @functools.wraps(init_device)
        def init_and_watch(self: Any, *arguments: Any, **more: Any) -> Any:
            result = init_device(self, *arguments, **more)
            with logged("preparing to watch the weights"):
                transfer = self.vllm_config.kv_transfer_config
                if transfer and ("kvpoll" in repr(transfer).lower() or f"{__package__}.connector" in sys.modules):
                    _watch_new_models()
            return result

        wrapper.init_device = init_and_watch


@functools.cache
def _watch_new_models() -> None:
    loader: Any = import_module("vllm.model_executor.model_loader.base_loader")
    create = loader.initialize_model

    @functools.wraps(create)
    def create_and_watch(vllm_config: Any, *arguments: Any, **more: Any) -> Any:
        model = create(vllm_config, *arguments, **more)
        with logged("watching the weights"):
            watch(model, more.get("model_config") or vllm_config.model_config)
        return model

    loader.initialize_model = create_and_watch


def watch(model: Any, model_config: Any) -> Loaded:
    """The record of what a model has loaded since the first call."""
    from kvpoll.engines.tensors import Loaded

    return Loaded.of(model, model_config.dtype, releases.layer_count(model_config))
