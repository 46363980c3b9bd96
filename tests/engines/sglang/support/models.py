"""Tiny random models for SGLang that need more than a configuration.

They cover drafts, window pools, sparse attention and LoRA.
"""

from __future__ import annotations

import json
from pathlib import Path

import torch
from engines.support.deployments import MLA, MODELS, Models
from safetensors.torch import load_file, save_file

from kvpoll.harness.servers.model import SIZES, make

HIDDEN = SIZES["hidden_size"]
LAYERS = SIZES["num_hidden_layers"]


def rewrite(folder: Path, weights=dict, **settings) -> None:
    """Change a saved model. weights: from its tensors to the new ones."""
    config = folder / "config.json"
    file = folder / "model.safetensors"
    config.write_text(json.dumps({**json.loads(config.read_text()), **settings}))
    save_file(weights(load_file(file)), file, {"format": "pt"})


def mixer() -> torch.Tensor:
    """Return a draft's projection of a token's embedding and the target's hidden state."""
    return torch.randn(HIDDEN, 2 * HIDDEN) * HIDDEN**-0.5


def eagle(folder: Path, seed: int = 3) -> None:
    """One layer with more KV heads than its target, so that the two caches have different pages."""

    def as_head(weights):
        layer = {
            name.removeprefix("model."): tensor
            for name, tensor in weights.items()
            if name.startswith("model.layers")
        }
        del layer["layers.0.input_layernorm.weight"]
        return {**layer, "fc.weight": mixer(), "fc.bias": torch.zeros(HIDDEN)}

    make(folder, seed, num_hidden_layers=1, num_key_value_heads=4)
    rewrite(folder, as_head, architectures=["LlamaForCausalLMEagle"])


def gemma(folder: Path) -> None:
    """Write a Gemma 2, which has a window in every other layer.

    Its embeddings are tied, so with a plain final norm it would repeat the last token.
    """
    make(
        folder, kind="gemma2", sliding_window=48, query_pre_attn_scalar=64, tie_word_embeddings=True
    )
    scrambled = {"model.norm.weight": -2.0 * (torch.rand(HIDDEN) < 0.5)}
    rewrite(folder, lambda weights: weights | scrambled, hidden_act="gelu_pytorch_tanh")


def gpt_oss(folder: Path) -> None:
    make(
        folder,
        kind="gpt_oss",
        sliding_window=48,
        num_local_experts=2,
        num_experts_per_tok=2,
        intermediate_size=128,
    )


def deepseek(folder: Path, **settings) -> None:
    """Write a DeepSeek-V3 with an MTP layer after the others."""
    shape = {**MLA, "q_lora_rank": 128, "moe_intermediate_size": 64}
    make(folder, kind="deepseek_v3", num_hidden_layers=LAYERS + 1, **shape)
    mtp = {
        "enorm": torch.ones(HIDDEN),
        "hnorm": torch.ones(HIDDEN),
        "shared_head.norm": torch.ones(HIDDEN),
    }
    added = {
        f"model.layers.{LAYERS}.{name}.weight": tensor
        for name, tensor in {**mtp, "eh_proj": mixer()}.items()
    }
    routing = {"topk_method": "noaux_tc", "scoring_func": "sigmoid"}
    rewrite(
        folder,
        lambda weights: weights | added,
        num_hidden_layers=LAYERS,
        num_nextn_predict_layers=1,
        **routing,
        **settings,
    )


def sparse(folder: Path) -> None:
    """DeepSeek-V3.2. Every other layer uses the index of the one before it, as in GLM-5."""
    index = {"index_topk": 2048, "index_head_dim": 128, "index_n_heads": 4, "index_topk_freq": 2}
    deepseek(folder, architectures=["DeepseekV32ForCausalLM"], model_type="deepseek_v32", **index)


def lora(folder: Path, seed: int = 1) -> None:
    """An adapter for the keys and values of the plain model."""
    folder.mkdir()
    torch.manual_seed(seed)
    sizes = {"q_proj": HIDDEN, "k_proj": HIDDEN // 2, "v_proj": HIDDEN // 2}
    weights = {}
    for layer in range(LAYERS):
        for name, size in sizes.items():
            module = f"base_model.model.model.layers.{layer}.self_attn.{name}"
            weights[f"{module}.lora_A.weight"] = torch.randn((8, HIDDEN)) / 6
            weights[f"{module}.lora_B.weight"] = torch.randn((size, 8)) / 6
    save_file(weights, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": [*sizes]}
    (folder / "adapter_config.json").write_text(json.dumps(config))


MAKERS = {
    "eagle": eagle, "other-eagle": lambda folder: eagle(folder, 4), "gemma": gemma, "gpt-oss": gpt_oss,
    "deepseek": deepseek,
    "dsa": sparse, "lora": lora, "other-lora": lambda folder: lora(folder, 2),
}  # fmt: skip


class SGLangModels(Models):
    """The shared models, and those of ``MAKERS``."""

    def path(self, name: str) -> Path:
        if name not in MODELS and not (self.folder / name).exists():
            MAKERS[name](self.folder / name)
        return super().path(name)
