"""Weights as releases 0.2.0 and 0.3.0 describe them: by samples of a checkpoint's files. Only their
peers need this.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

RANGES, HEAD_BYTES = 256, 4096
"""Into how many ranges a file without named tensors is cut, and how much of a range ``head_digest``
reads.
"""

PIECES, PIECE_BYTES = 4, 1024
"""A tensor's sample is this many pieces, spread evenly from its first byte to its last."""

READERS: Final = 16
"""How many files are read at a time. On a network file system, the reads mostly wait."""

OTHER_WEIGHTS: Final = ("pytorch_model*.bin", "adapter_model.bin", "*.pt", "*.pth", "*.gguf")

DERIVED_TENSOR: Final = "inv_freq"
"""The end of the names of tensors that some checkpoints have and no engine loads."""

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
    """A folder, or the cached one of a Hugging Face repository. Raises ImportError, OSError,
    ValueError.
    """
    if Path(path).is_dir():
        return Path(path)
    from huggingface_hub import try_to_load_from_cache

    # Engines download only a part of a repository's files.
    for file in (
        "model.safetensors",
        "model.safetensors.index.json",
        "adapter_config.json",
        "config.json",
    ):
        found = try_to_load_from_cache(path, file, cache_dir=cache, revision=revision)
        if isinstance(found, str):
            return Path(found).parent
    raise FileNotFoundError(path)


def ranges(path: str, revision: str | None = None, cache: str | None = None) -> list[Range]:
    """The tensors of a model by name, however they are split into files. Other formats are cut by
    position.
    """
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
    """Twelve digits from the beginnings of these ranges, as release 0.2.0 computes them; "" if
    there are none.
    """
    heads = hashlib.sha256()
    try:
        for name, file, begin, end in found:
            with file.open("rb") as opened:
                opened.seek(begin)
                heads.update(name.encode() + opened.read(min(end - begin, HEAD_BYTES)))
    except OSError:
        return ""
    return heads.hexdigest()[:12] if found else ""


def of_files(found: list[Range], loaded: Mapping[str, Sample]) -> dict[str, Sample]:
    """The sample of every tensor in these ranges, by name. Empty if they cannot be read.

    loaded: the samples that the engine has taken in. They prevail, because the files may have
    changed since.
    """
    counts = Counter(each.name for each in found)
    sizes = {name: end - begin for name, _, begin, end in found if counts[name] == 1}
    samples = {name: each for name, each in loaded.items() if each.nbytes == sizes.get(name)}
    in_order = sorted(
        (each for each in found if each.name not in samples),
        key=lambda each: (each.file, each.begin),
    )
    by_file = [list(group) for _, group in groupby(in_order, lambda each: each.file)]
    try:
        with ThreadPoolExecutor(READERS, "kvpoll weights") as pool:
            for name, each in (
                each for of_one_file in pool.map(_read, by_file) for each in of_one_file
            ):
                known = samples.get(name)
                samples[name] = (
                    each if known is None else sample(each.nbytes, (known.digest, each.digest))
                )
    except OSError:
        return {}
    return samples


def digest(samples: Mapping[str, Sample], more: str = "") -> str:
    """Sixteen digits for these samples, as release 0.3.0 computes them; "" if there are none, or
    one is unknown.
    """
    counted = sorted(each for each in samples.items() if not each[0].endswith(DERIVED_TENSOR))
    if not counted or not all(each.digest for _, each in counted):
        return ""
    return hashlib.sha256(msgspec.msgpack.encode([counted, more])).hexdigest()[:16]


def _read(of_one_file: list[Range]) -> list[tuple[str, Sample]]:
    with of_one_file[0].file.open("rb", buffering=0) as opened:
        file = opened.fileno()
        return [
            (
                name,
                sample(
                    end - begin,
                    [os.pread(file, size, begin + at) for at, size in pieces(end - begin)],
                ),
            )
            for name, _, begin, end in of_one_file
        ]


def pieces(length: int, size: int = PIECE_BYTES) -> list[tuple[int, int]]:
    """The offset and the size of each piece of a tensor."""
    if length <= PIECES * size:
        return [(0, length)]
    return [((length - size) * number // (PIECES - 1), size) for number in range(PIECES)]


def sample(nbytes: int, contents: Iterable[bytes]) -> Sample:
    """The sample of a tensor whose pieces have these contents."""
    return Sample(nbytes, hashlib.sha256(b"".join(contents)).digest()[:16])


def _by_name(file: Path) -> list[Range]:
    """The tensors of a safetensors file. Raises ValueError for another kind of file."""
    with file.open("rb") as opened:
        size = int.from_bytes(opened.read(8), "little")
        # the format's own limit
        header = json.loads(opened.read(min(size, file.stat().st_size, 100_000_000)))
    try:
        places = [
            (name, *about["data_offsets"])
            for name, about in header.items()
            if name != "__metadata__"
        ]
        return [Range(name, file, 8 + size + begin, 8 + size + end) for name, begin, end in places]
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"{file} is no safetensors file") from None


def _by_position(file: Path) -> list[Range]:
    size = file.stat().st_size
    step = size // RANGES + 1
    return [Range(WHOLE, file, begin, size) for begin in range(0, size, step)]
