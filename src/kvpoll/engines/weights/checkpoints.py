"""Samples a checkpoint's files, which is how releases 0.2.0 and 0.3.0 describe weights."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, groupby
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

RANGES: Final = 256
"""Into how many ranges a file without named tensors is cut."""

HEAD_BYTES: Final = 4096
"""How much of a range ``head_digest`` reads."""

PIECE_BYTES: Final = 1024

PIECES: Final = 4
"""A tensor's sample is this many pieces, spread evenly from its first byte to its last."""

READERS: Final = 16
"""How many files are read at a time. On a network file system, the reads mostly wait."""

OTHER_WEIGHTS: Final = ("pytorch_model*.bin", "adapter_model.bin", "*.pt", "*.pth", "*.gguf")

DERIVED_TENSOR: Final = "inv_freq"
"""The end of the names of tensors that some checkpoints have and no engine loads."""

WHOLE: Final = ""
"""The name of the one sample that stands for weights whose tensors are not known by name."""


class Range(NamedTuple):
    """Locates bytes in a weights file. ``name`` is that of its tensor, or ``WHOLE``."""

    name: str
    file: Path
    begin: int
    end: int


class Sample(NamedTuple):
    """Holds a tensor's size, and a digest of its pieces; b"" if its contents are unknown."""

    nbytes: int
    digest: bytes


def folder(path: str, revision: str | None = None, cache: str | None = None) -> Path:
    """Return a folder, or the cached one of a Hugging Face repository.

    Raises ImportError, OSError, ValueError.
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
    """Return the tensors of a model by name, however they are split into files.

    Other formats are cut by position.
    """
    try:
        if Path(path).is_file():
            return _by_position(Path(path))
        found = folder(path, revision, cache)
        tensors = sorted(span for file in found.glob("*.safetensors") for span in _by_name(file))
        others = (file for pattern in OTHER_WEIGHTS for file in sorted(found.glob(pattern)))
        return tensors or [span for file in others for span in _by_position(file)]
    except (ImportError, OSError, ValueError):
        return []


def head_digest(found: list[Range]) -> str:
    """Return twelve digits from the beginnings of these ranges, as release 0.2.0 computes them;
    "" if there are none.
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
    """Return the sample of every tensor in these ranges, by name. Empty if they cannot be read.

    loaded: the samples that the engine has taken in. They prevail, because the files may have
    changed since.
    """
    counts = Counter(span.name for span in found)
    sizes = {name: end - begin for name, _, begin, end in found if counts[name] == 1}
    samples = {name: seen for name, seen in loaded.items() if seen.nbytes == sizes.get(name)}
    in_order = sorted(
        (span for span in found if span.name not in samples),
        key=lambda span: (span.file, span.begin),
    )
    by_file = [list(group) for _, group in groupby(in_order, lambda span: span.file)]
    try:
        with ThreadPoolExecutor(READERS, "kvpoll weights") as pool:
            for name, new in chain.from_iterable(pool.map(_read, by_file)):
                if name in samples:  # Several ranges have this name, as with ``WHOLE``.
                    samples[name] = sample(new.nbytes, (samples[name].digest, new.digest))
                else:
                    samples[name] = new
    except OSError:
        return {}
    return samples


def digest(samples: Mapping[str, Sample], more: str = "") -> str:
    """Return sixteen digits for these samples, as release 0.3.0 computes them; "" if there are
    none, or one is unknown.
    """
    counted = sorted((name, samples[name]) for name in samples if not name.endswith(DERIVED_TENSOR))
    if not counted or not all(sampled.digest for _, sampled in counted):
        return ""
    return hashlib.sha256(msgspec.msgpack.encode([counted, more])).hexdigest()[:16]


def _read(of_one_file: list[Range]) -> list[tuple[str, Sample]]:
    samples = []
    with of_one_file[0].file.open("rb", buffering=0) as opened:
        fd = opened.fileno()
        for name, _, begin, end in of_one_file:
            nbytes = end - begin
            contents = [os.pread(fd, size, begin + offset) for offset, size in pieces(nbytes)]
            samples.append((name, sample(nbytes, contents)))
    return samples


def pieces(length: int, size: int = PIECE_BYTES) -> list[tuple[int, int]]:
    """Return the offset and the size of each piece of a tensor."""
    if length <= PIECES * size:
        return [(0, length)]
    return [((length - size) * number // (PIECES - 1), size) for number in range(PIECES)]


def sample(nbytes: int, contents: Iterable[bytes]) -> Sample:
    """Return the sample of a tensor whose pieces have these contents."""
    return Sample(nbytes=nbytes, digest=hashlib.sha256(b"".join(contents)).digest()[:16])


def _by_name(file: Path) -> list[Range]:
    """Return the tensors of a safetensors file. Raises ValueError for another kind of file."""
    with file.open("rb") as opened:
        size = int.from_bytes(opened.read(8), "little")
        # The format limits its header to 100 MB.
        header = json.loads(opened.read(min(size, file.stat().st_size, 100_000_000)))
    try:
        places = [
            (name, *about["data_offsets"])
            for name, about in header.items()
            if name != "__metadata__"
        ]
        return [
            Range(name=name, file=file, begin=8 + size + begin, end=8 + size + end)
            for name, begin, end in places
        ]
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"{file} is no safetensors file") from None


def _by_position(file: Path) -> list[Range]:
    size = file.stat().st_size
    step = size // RANGES + 1
    return [Range(name=WHOLE, file=file, begin=begin, end=size) for begin in range(0, size, step)]
