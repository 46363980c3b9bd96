"""The checkpoints of the day, and the check of an answer against them in float64."""

from functools import cache

import torch
from engines.sglang.support.models import lora
from safetensors.torch import load_file, save_file

from kvpoll.harness.servers.model import ROUNDING, exact, make, shortfall_in

ADAPTER = "tuned"


class Models:
    """first: what the day starts with; like many published checkpoints, it has a tensor that no
        engine loads.
    trained: the trainer's next one. adapter: a LoRA adapter.
    """

    def __init__(self, folder, **settings):
        self.first, self.trained, self.adapter = (
            folder / name for name in ("first", "trained", "adapter")
        )
        make(self.first, **settings)
        make(self.trained, seed=12, **settings)
        lora(self.adapter)
        file = self.first / "model.safetensors"
        unused = {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(32)}
        save_file(
            {name: each.clone() for name, each in load_file(file).items()} | unused,
            file,
            {"format": "pt"},
        )
        self._model, self.is_right = cache(self._load), cache(self._is_right)

    def _load(self, checkpoint, has_adapter):
        model = exact(checkpoint)
        halves = load_file(self.adapter / "adapter_model.safetensors") if has_adapter else {}
        for name in (each for each in halves if "lora_A" in each):
            weight = model.get_parameter(
                name.removeprefix("base_model.model.").replace(".lora_A", "")
            )
            weight.data += halves[name.replace("lora_A", "lora_B")].double() @ halves[name].double()
        return model

    def _is_right(self, checkpoint, has_adapter, prompt, answer):
        return shortfall_in(self._model(checkpoint, has_adapter), [*prompt], [*answer]) < ROUNDING
