"""Tiny random models of the architectures that people disaggregate with vLLM, and their drafts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from engines.support.deployments import MODELS as SHARED
from safetensors.torch import load_file, save_file

from kvpoll.harness.servers.model import SIZES, make

MODELS: dict[str, dict[str, Any]] = SHARED | {
    "gpt-oss": {
        "kind": "gpt_oss",
        "sliding_window": 64,
        "layer_types": ["sliding_attention", "full_attention"] * 3,
        "num_hidden_layers": 6,
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
        "intermediate_size": 128,
    },
    "qwen3.5": {
        "kind": "qwen3_5_text",
        "layer_types": ["linear_attention"] * 3 + ["full_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
        "mtp_num_hidden_layers": 1,
        "head_dim": 256,
    },
    "windows-first": {
        "sliding_window": 64,
        "layer_types": ["sliding_attention"] * 3 + ["full_attention"] * 3,
        "num_hidden_layers": 6,
    },
    "moe": {
        "kind": "qwen3_moe",
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 256,
    },
    "mla-mtp": SHARED["mla"] | {"first_k_dense_replace": 5, "num_nextn_predict_layers": 1},
}

HIDDEN = SIZES["hidden_size"]


def _last_layer(weights: dict[str, torch.Tensor], prefix: str) -> dict[str, torch.Tensor]:
    """A copy of a model's last layer under another name."""
    last = f"model.layers.{SIZES['num_hidden_layers'] - 1}."
    return {
        prefix + name.removeprefix(last): tensor.clone()
        for name, tensor in weights.items()
        if name.startswith(last)
    }


def _projection() -> torch.Tensor:
    """Return the matrix from a token's embedding and the target's state to the draft's input."""
    return torch.randn(HIDDEN, 2 * HIDDEN, generator=torch.Generator().manual_seed(3)) / 12


def _mtp_weights(name: str, weights: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """The MTP layer of a checkpoint, which transformers does not create."""
    if name == "qwen3.5":
        norms = {
            f"mtp.{norm}.weight": torch.zeros(HIDDEN)
            for norm in ("norm", "pre_fc_norm_hidden", "pre_fc_norm_embedding")
        }
        return _last_layer(weights, "mtp.layers.0.") | norms | {"mtp.fc.weight": _projection()}
    if name == "mla-mtp":
        prefix = f"model.layers.{SIZES['num_hidden_layers']}."
        norms = {
            f"{prefix}{norm}.weight": torch.ones(HIDDEN)
            for norm in ("enorm", "hnorm", "shared_head.norm")
        }
        shared = {"embed_tokens": "model.embed_tokens", "shared_head.head": "lm_head"}
        copies = {
            f"{prefix}{own}.weight": weights[f"{theirs}.weight"].clone()
            for own, theirs in shared.items()
        }
        return (
            _last_layer(weights, prefix)
            | norms
            | copies
            | {f"{prefix}eh_proj.weight": _projection()}
        )
    return {}


def build(folder: Path, name: str) -> Path:
    """Write a model of ``MODELS`` into this folder, with its MTP layer if it has one."""
    make(folder, **MODELS[name])
    weights = load_file(folder / "model.safetensors")
    save_file(weights | _mtp_weights(name, weights), folder / "model.safetensors", {"format": "pt"})
    return folder


def eagle(folder: Path) -> list[str]:
    """Write an EAGLE draft of one layer for any of the models. Returns the flags that use it."""
    if not folder.exists():
        make(folder, seed=7)
        layer = _last_layer(load_file(folder / "model.safetensors"), "layers.0.")
        del layer["layers.0.input_layernorm.weight"]
        save_file(
            layer | {"fc.weight": _projection()}, folder / "model.safetensors", {"format": "pt"}
        )
        config = json.loads((folder / "config.json").read_text())
        (folder / "config.json").write_text(json.dumps(config | {"num_hidden_layers": 1}))
    return speculation("eagle", model=str(folder))


def speculation(method: str, **more: str) -> list[str]:
    """The flags for two draft tokens per step."""
    return [
        "--speculative-config",
        json.dumps({"method": method, "num_speculative_tokens": 2, **more}),
    ]


def write_adapter(folder: Path, seed: int) -> str:
    """Write a LoRA adapter of rank 8 for the keys of the first layer, and return its path."""
    folder.mkdir()
    draw = torch.Generator().manual_seed(seed)
    name = "base_model.model.model.layers.0.self_attn.k_proj"
    shapes = {f"{name}.lora_A.weight": (8, 256), f"{name}.lora_B.weight": (128, 8)}
    save_file(
        {key: torch.randn(shape, generator=draw) / 4 for key, shape in shapes.items()},
        folder / "adapter_model.safetensors",
    )
    (folder / "adapter_config.json").write_text(
        json.dumps({"r": 8, "lora_alpha": 8, "target_modules": ["k_proj"]})
    )
    return str(folder)
