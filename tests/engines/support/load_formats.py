"""Writes the tiny model in the files of each load format. Each function returns the further flags
that load them.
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
    (save_file if file.endswith(".safetensors") else torch.save)(tensors, folder / file)
    if architecture:
        config = folder / "config.json"
        config.write_text(
            json.dumps(json.loads(config.read_text()) | {"architectures": [architecture]})
        )
    return []


def padded(tensors):
    """The engines round the vocabulary up."""
    rows = {name: each for name, each in tensors.items() if re.search("embed|head", name)}
    return tensors | {
        name: torch.nn.functional.pad(each, (0, 0, 0, -len(each) % 64))
        for name, each in rows.items()
    }


def state(tensors, rank=0, size=1, has_scales=False):
    """The parameters of one TP rank, as an engine saves them on a GPU. On a CPU, vLLM would leave
    out the matrices.
    """
    found = {}
    for name, each in padded(tensors).items():
        axis = int(bool(re.search("o_proj|down_proj", name)))
        found[name] = each.chunk(size, axis)[rank].contiguous() if each.ndim == 2 else each
    for layer in {match[0] for name in tensors if (match := re.match(r"model\.layers\.\d+", name))}:
        for fused, parts in FUSED.items():
            names = [f"{layer}.{fused.partition('.')[0]}.{part}_proj.weight" for part in parts]
            found[f"{layer}.{fused}_proj.weight"] = torch.cat([found.pop(name) for name in names])
        for scale in ("q", "k", "v", "prob") * has_scales:
            found[f"{layer}.self_attn.attn._{scale}_scale"] = torch.tensor(1.0)
    return found


def sharded(tensors, folder, size=1, has_scales=False):
    for rank in range(size):
        save_file(
            state(tensors, rank, size, has_scales), folder / f"model-rank-{rank}-part-0.safetensors"
        )
    return ["--tensor-parallel-size" if has_scales else "--tp-size", str(size)]


def mistral(tensors, folder, is_vllm):
    """Mistral has its own names, and another order of the rows of q and k, which only
    vLLM undoes.
    """
    found = {}
    for name, each in tensors.items():
        if is_vllm and re.search("[qk]_proj", name):
            each = each.view(-1, 2, 32, each.shape[1]).transpose(1, 2).reshape(each.shape)
        for ours, theirs in MISTRAL.items():
            name = name.replace(ours, theirs)
        found[name] = each
    return plain(
        found,
        folder,
        "consolidated.safetensors",
        "MistralForCausalLM" + "MistralFormat" * (not is_vllm),
    )
