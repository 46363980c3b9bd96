"""The same weights in other files."""

import json
import shutil
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file


def repackaged(source: Path, target: Path, form: str, unused: str = "") -> Path:
    """A copy of a model or an adapter. form: "bin", or "shards" beside a file that their index does
    not list.

    unused: the name of a further tensor. With one, the head of a model with tied embeddings is
    saved too.
    """
    [file] = source.glob("*.safetensors")
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(file.name))
    tensors = load_file(file)
    if unused:
        tensors |= {
            unused: torch.rand(256),
            "lm_head.weight": tensors["model.embed_tokens.weight"].clone(),
        }
    if form == "bin":
        torch.save(
            tensors, target / ("pytorch_model.bin" if file.stem == "model" else f"{file.stem}.bin")
        )
        return target
    files = {
        name: f"model-0000{at % 2 + 1}-of-00002.safetensors" for at, name in enumerate(tensors)
    }
    for each in set(files.values()):
        save_file(
            {name: tensors[name] for name in tensors if files[name] == each},
            target / each,
            {"format": "pt"},
        )
    (target / "model.safetensors.index.json").write_text(
        json.dumps({"metadata": {}, "weight_map": files})
    )
    save_file({"original.weight": torch.rand(256)}, target / "original.safetensors")
    return target
