"""Samples of weights, from a checkpoint's files or from tensors in memory. Equal tensors give equal samples in both."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path
from typing import Any, Final, NamedTuple

RANGES, HEAD_BYTES = 256, 4096
"""Into how many ranges a file without named tensors is cut, and how much of a range ``head_digest`` reads."""

PIECES, PIECE_BYTES = 4, 1024
"""A tensor's sample is this many pieces, spread evenly from its first byte to its last."""

READERS: Final = 16
"""How many files are read at a time. On a network file system, the reads mostly wait."""

OTHER_WEIGHTS: Final = ("pytorch_model*.bin", "adapter_model.bin", "*.pt", "*.pth", "*.gguf")

WHOLE: Final = ""
"""The name of the one sample that stands for weights whose tensors are not known by name."""


class Range(NamedTuple):
    """A range of a weights file. name: of the tensor, or ``WHOLE``."""

    name: str
    file: Path
    begin: int
    end: int


class Sample(NamedTuple):
    """A tensor's size, and a digest of its pieces; b"" if its contents are unknown."""

    nbytes: int
    digest: bytes


def folder(path: str, revision: str | None = None, cache: str | None = None) -> Path:
    """A folder, or the cached one of a Hugging Face repository. Raises ImportError, OSError, ValueError."""
    if Path(path).is_dir():
        return Path(path)
    from huggingface_hub import try_to_load_from_cache

    # Engines download only a part of a repository's files.
    for file in ("model.safetensors", "model.safetensors.index.json", "adapter_config.json", "config.json"):
        found = try_to_load_from_cache(path, file, cache_dir=cache, revision=revision)
        if isinstance(found, str):
            return Path(found).parent
    raise FileNotFoundError(path)


def ranges(path: str, revision: str | None = None, cache: str | None = None) -> list[Range]:
    """The tensors of a model by name, however they are split into files. Other formats are cut by position."""
    try:
        if Path(path).is_file():
            return _by_position(Path(path))
        found = folder(path, revision, cache)
        tensors = sorted(each for file in found.glob("*.safetensors") for each in _by_name(file))
        others = (file for pattern in OTHER_WEIGHTS for file in sorted(found.glob(pattern)))
        return tensors or [each for file in others for each in _by_position(file)]
    except (ImportError, OSError, ValueError):
        return []


def head_digest(found: list[Range]) -> str:
    """Twelve digits from the beginnings of these ranges, as release 0.2.0 computes them; "" if there are none."""
    digest = hashlib.sha256()
    for name, file, begin, end in found:
        with file.open("rb") as opened:
            opened.seek(begin)
            digest.update(name.encode() + opened.read(min(end - begin, HEAD_BYTES)))
    return digest.hexdigest()[:12] if found else ""


def of_files(path: str, revision: str | None = None, cache: str | None = None) -> dict[str, Sample]:
    """The sample of every tensor of a checkpoint, by name. Empty if there are no files, or they cannot be read."""
    in_order = sorted(ranges(path, revision, cache), key=lambda each: (each.file, each.begin))
    by_file = [list(group) for _, group in groupby(in_order, lambda each: each.file)]
    found: dict[str, Sample] = {}
    try:
        with ThreadPoolExecutor(READERS, "kvpoll weights") as pool:
            for name, sample in (each for samples in pool.map(_read, by_file) for each in samples):
                known = found.get(name)
                found[name] = sample if known is None else _sample(sample.nbytes, (known.digest, sample.digest))
    except OSError:
        return {}
    return found


def of_tensor(tensor: Any) -> Sample:
    """The sample of a torch tensor on any device. Its digest is b"" for anything that cannot be read like one."""
    import torch

    try:
        flat = tensor.detach().reshape(-1).contiguous().view(torch.uint8)
        pieces = torch.cat([flat[at : at + size] for at, size in _pieces(len(flat))])
        return _sample(len(flat), [pieces.cpu().numpy().tobytes()])
    except (AttributeError, RuntimeError, TypeError):
        return Sample(0, b"")


def _read(of_one_file: list[Range]) -> list[tuple[str, Sample]]:
    with of_one_file[0].file.open("rb", buffering=0) as opened:
        file = opened.fileno()
        return [
            (name, _sample(end - begin, [os.pread(file, size, begin + at) for at, size in _pieces(end - begin)]))
            for name, _, begin, end in of_one_file
        ]


def _pieces(nbytes: int) -> list[tuple[int, int]]:
    """The offset and the size of each piece."""
    if nbytes <= PIECES * PIECE_BYTES:
        return [(0, nbytes)]
    return [((nbytes - PIECE_BYTES) * number // (PIECES - 1), PIECE_BYTES) for number in range(PIECES)]


def _sample(nbytes: int, pieces: Iterable[bytes]) -> Sample:
    return Sample(nbytes, hashlib.sha256(b"".join(pieces)).digest()[:16])


def _by_name(file: Path) -> list[Range]:
    """The tensors of a safetensors file. Raises ValueError for another kind of file."""
    with file.open("rb") as opened:
        size = int.from_bytes(opened.read(8), "little")
        header = json.loads(opened.read(min(size, file.stat().st_size, 100_000_000)))  # the format's own limit
    try:
        places = [(name, *about["data_offsets"]) for name, about in header.items() if name != "__metadata__"]
        return [Range(name, file, 8 + size + begin, 8 + size + end) for name, begin, end in places]
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"{file} is no safetensors file") from None


def _by_position(file: Path) -> list[Range]:
    size = file.stat().st_size
    step = size // RANGES + 1
    return [Range(WHOLE, file, begin, size) for begin in range(0, size, step)]
