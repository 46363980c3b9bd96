"""The same weights in other files."""

import json
import shutil
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file


def repackaged(source: Path, target: Path, form: str, unused: str = "") -> Path:
    """Copy a model or an adapter, with its weights in another form.

    form: "bin", or "shards" beside a file that their index does not list.
    unused: the name of a further tensor. With one, the head of a model with tied embeddings is
        saved too.
    """
    [file] = source.glob("*.safetensors")
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(file.name))
    tensors = load_file(file)
    if unused:
        tensors[unused] = torch.rand(256)
        tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].clone()
    if form == "bin":
        name = "pytorch_model.bin" if file.stem == "model" else f"{file.stem}.bin"
        torch.save(tensors, target / name)
    else:
        _save_shards(tensors, target)
    return target


def _save_shards(tensors: dict[str, torch.Tensor], folder: Path) -> None:
    """Write two shards, their index, and a file that the index does not list."""
    shard_of = {
        name: f"model-0000{number % 2 + 1}-of-00002.safetensors"
        for number, name in enumerate(tensors)
    }
    for shard in set(shard_of.values()):
        content = {name: tensor for name, tensor in tensors.items() if shard_of[name] == shard}
        save_file(content, folder / shard, {"format": "pt"})
    index = {"metadata": {}, "weight_map": shard_of}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    save_file({"original.weight": torch.rand(256)}, folder / "original.safetensors")
