"""Writes the tiny model in the files of each load format.

Each writer returns the further flags that a server needs to load its files.
"""

import json
import re

import torch
from safetensors.torch import save_file

FUSED = {"self_attn.qkv": ("q", "k", "v"), "mlp.gate_up": ("gate", "up")}
MISTRAL = {
    "model.": "",
    "input_layernorm": "attention_norm",
    "post_attention_layernorm": "ffn_norm",
    "embed_tokens": "tok_embeddings",
    "lm_head": "output",
    **{f"self_attn.{each}_proj": f"attention.w{each}" for each in "qkvo"},
    **{
        f"mlp.{each}_proj": f"feed_forward.w{at}"
        for at, each in enumerate(("gate", "down", "up"), 1)
    },
}


def plain(tensors, folder, file="model.safetensors", architecture=None):
    """Write all tensors to one file, and optionally name another architecture in the config."""
    if file.endswith(".safetensors"):
        save_file(tensors, folder / file)
    else:
        torch.save(tensors, folder / file)
    if architecture:
        config_file = folder / "config.json"
        config = json.loads(config_file.read_text())
        config["architectures"] = [architecture]
        config_file.write_text(json.dumps(config))
    return []


def padded(tensors):
    """Return the tensors with the vocabulary rounded up to 64 rows, as the engines do."""
    result = dict(tensors)
    for name, tensor in tensors.items():
        if re.search("embed|head", name):
            missing_rows = -len(tensor) % 64
            result[name] = torch.nn.functional.pad(tensor, (0, 0, 0, missing_rows))
    return result


def state(tensors, rank=0, size=1, has_scales=False):
    """Return the parameters of one TP rank, as an engine saves them on a GPU.

    On a CPU, vLLM would leave out the matrices.
    """
    parameters = {}
    for name, tensor in padded(tensors).items():
        if tensor.ndim == 2:
            split_axis = 1 if re.search("o_proj|down_proj", name) else 0
            tensor = tensor.chunk(size, split_axis)[rank].contiguous()
        parameters[name] = tensor
    matches = [re.match(r"model\.layers\.\d+", name) for name in tensors]
    for layer in {match[0] for match in matches if match}:
        for fused, parts in FUSED.items():
            module, _, _ = fused.partition(".")
            weights = [parameters.pop(f"{layer}.{module}.{part}_proj.weight") for part in parts]
            parameters[f"{layer}.{fused}_proj.weight"] = torch.cat(weights)
        if has_scales:
            for scale in ("q", "k", "v", "prob"):
                parameters[f"{layer}.self_attn.attn._{scale}_scale"] = torch.tensor(1.0)
    return parameters


def sharded(tensors, folder, size=1, has_scales=False):
    """Write one file for each TP rank. ``has_scales`` selects vLLM's form, and its flag."""
    for rank in range(size):
        save_file(
            state(tensors, rank, size, has_scales), folder / f"model-rank-{rank}-part-0.safetensors"
        )
    return ["--tensor-parallel-size" if has_scales else "--tp-size", str(size)]


def mistral(tensors, folder, is_vllm):
    """Write Mistral's format, with its own names.

    It also has another order of the rows of q and k, which only vLLM undoes.
    """
    renamed = {}
    for name, tensor in tensors.items():
        if is_vllm and re.search("[qk]_proj", name):
            tensor = tensor.view(-1, 2, 32, tensor.shape[1]).transpose(1, 2).reshape(tensor.shape)
        for usual, mistrals in MISTRAL.items():
            name = name.replace(usual, mistrals)
        renamed[name] = tensor
    architecture = "MistralForCausalLM" if is_vllm else "MistralForCausalLMMistralFormat"
    return plain(renamed, folder, "consolidated.safetensors", architecture)
