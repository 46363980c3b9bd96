"""vLLM's connector, in a CPU server whose weights a test can change in each of vLLM's ways."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from engines.support.writer import write_on_signal
from safetensors.torch import load_file
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.weight_transfer import base, factory
from vllm.model_executor.model_loader.reload import (
    finalize_layerwise_reload,
    initialize_layerwise_reload,
)

from kvpoll.engines.vllm.connector import KvpollConnector

__all__ = ["KvpollConnector"]

os.environ["VLLM_SERVER_DEV_MODE"] = "1"
if lifecycle := sys.modules.get("vllm.model_executor.model_loader.reload.lifecycle"):
    # vLLM 0.36's default refuses the packed weights of a CPU
    lifecycle.reloads_directly = lambda model: False


class Overtaken(KvpollConnector):
    """A trainer moves the link "latest" to "next" just after the worker has loaded its weights."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        link = Path(vllm_config.model_config.model)
        if link.name == "latest" and link.with_name("next").exists():
            link.with_name("next").replace(link)
        super().__init__(vllm_config, role, kv_cache_config)


def tensors(folder: str) -> list[Any]:
    """Return the names and tensors of the checkpoint in a folder."""
    return list(load_file(f"{folder}/model.safetensors").items())


@dataclass
class Half(base.WeightTransferUpdateInfo):
    """One update: a checkpoint's odd layers if ``half`` is 1, and all else if it is 0."""

    folder: str
    half: int


class FromFiles(base.WeightTransferEngine):
    """Stands in for NCCL. Each update loads one ``Half`` of a checkpoint."""

    init_info_cls = base.WeightTransferInitInfo
    update_info_cls = Half

    def start_weight_update(self) -> None:
        initialize_layerwise_reload(self.model)

    def finish_weight_update(self) -> None:
        finalize_layerwise_reload(self.model, self.model_config)

    def update_weights(self, update_info: dict[str, Any]) -> None:
        def is_odd(name: str) -> bool:
            return ".layers.1." in name or ".layers.3." in name

        checkpoint = tensors(update_info["folder"])
        half = [
            (name, tensor) for name, tensor in checkpoint if is_odd(name) == update_info["half"]
        ]
        self.model.load_weights(half)

    def ignore(self, *arguments: Any) -> None:
        """It has no connection."""

    init_transfer_engine = receive_weights = shutdown = ignore


factory.WeightTransferEngineFactory.create_engine = staticmethod(FromFiles)


class Extension:
    """For ``--worker-extension-cls``, as trainers use it."""

    def load_tensors(self: Any, folder: str) -> None:
        model = self.get_model()
        initialize_layerwise_reload(model)  # A CPU keeps its weights in a packed form.
        model.load_weights(tensors(folder))
        finalize_layerwise_reload(model, self.model_config)

    def change_one_value(self: Any) -> None:
        """Change one weight, on the last rank alone, in a place that no sample covers."""
        if self.rank == self.parallel_config.world_size - 1:
            self.get_model().model.embed_tokens.weight.data[100, 7] += 1

    def load_and_change(self: Any, folder: str) -> None:
        self.load_tensors(folder)
        self.change_one_value()

    def start_writer(self: Any, signal: str) -> None:
        write_on_signal(self.get_model(), Path(signal))

    def use_backend(self: Any, name: str) -> None:
        self.vllm_config.weight_transfer_config.backend = name

    def close_bootstrap_server(self) -> None:
        get_kv_transfer_group().bootstrap_server.close()
