"""Samples a checkpoint's files."""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from kvpoll.engines.weights import rows

RANGES: Final = 256
"""Into how many ranges a file without named tensors is cut."""

HEAD_BYTES: Final = 4096
"""How much of a range ``head_digest`` reads."""

PIECE_BYTES: Final = 1024

ROWS_DIGEST_BYTES: Final = 6

READERS: Final = 16
"""How many files are read at a time. On a network file system, the reads mostly wait."""

OTHER_WEIGHTS: Final = ("pytorch_model*.bin", "adapter_model.bin", "*.pt", "*.pth", "*.gguf")
"""The files that hold the weights of a folder without safetensors."""

LANDMARK_FILES: Final = (
    "model.safetensors",
    "model.safetensors.index.json",
    "adapter_config.json",
    "config.json",
)
"""A repository's cached folder has one of these. Engines download only a part of its files."""

HEADER_BYTES_MAX: Final = 100_000_000
"""The limit that the safetensors format puts on its header."""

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
    shape: tuple[int, ...] = ()

    @property
    def nbytes(self) -> int:
        return self.end - self.begin


class Sample(NamedTuple):
    """Describes a tensor as it is stored.

    * digest: covers its pieces; b"" if its contents are unknown.
    * rows: its ``rows.digest``, or b"" if it needs none.
    """

    nbytes: int
    digest: bytes
    rows: bytes = b""


UNKNOWN_SAMPLE: Final = Sample(nbytes=0, digest=b"")


def folder(path: str, revision: str | None = None, cache: str | None = None) -> Path:
    """Return a folder, or the cached one of a Hugging Face repository.

    Raises ImportError, OSError, ValueError.
    """
    if Path(path).is_dir():
        return Path(path)
    from huggingface_hub import try_to_load_from_cache

    for name in LANDMARK_FILES:
        cached_file = try_to_load_from_cache(path, name, cache_dir=cache, revision=revision)
        if isinstance(cached_file, str):
            return Path(cached_file).parent
    raise FileNotFoundError(path)


def ranges(path: str, revision: str | None = None, cache: str | None = None) -> list[Range]:
    """Return the tensors of a model by name, however they are split into files.

    Other formats are cut by position. The list is empty if the files cannot be found or read.
    """
    try:
        if Path(path).is_file():
            return _by_position(Path(path))
        model = folder(path, revision, cache)
        tensors = sorted(span for file in model.glob("*.safetensors") for span in _by_name(file))
        if tensors:
            return tensors
        other_files = [file for pattern in OTHER_WEIGHTS for file in sorted(model.glob(pattern))]
        return [span for file in other_files for span in _by_position(file)]
    except (ImportError, OSError, ValueError):
        return []


def head_digest(spans: list[Range]) -> str:
    """Return the digest of release 0.2.0, which reads the beginning of each range.

    It is "" if there are no ranges, or if they cannot be read.
    """
    if not spans:
        return ""
    heads = hashlib.sha256()
    try:
        for span in spans:
            with span.file.open("rb") as file:
                file.seek(span.begin)
                heads.update(span.name.encode() + file.read(min(span.nbytes, HEAD_BYTES)))
    except OSError:
        return ""
    return heads.hexdigest()[:12]


def of_files(spans: list[Range], loaded: Mapping[str, Sample]) -> dict[str, Sample]:
    """Return the sample of every tensor in these ranges, by name. Empty if they cannot be read.

    loaded: the samples that the engine has taken in. Those of the same size as in the files
    prevail, because the files may have changed since.
    """
    name_counts = Counter(span.name for span in spans)
    sizes = {span.name: span.nbytes for span in spans if name_counts[span.name] == 1}
    samples = {name: known for name, known in loaded.items() if known.nbytes == sizes.get(name)}
    unread = [span for span in spans if span.name not in samples]
    unread.sort(key=attrgetter("file", "begin"))
    by_file = [list(group) for _, group in groupby(unread, attrgetter("file"))]
    try:
        with ThreadPoolExecutor(READERS, "kvpoll weights") as pool:
            for name, new in chain.from_iterable(pool.map(_sample_file, by_file)):
                if name in samples:  # Several ranges have this name, as with ``WHOLE``.
                    known = samples[name]
                    both = sample(new.nbytes, (known.digest, new.digest))
                    samples[name] = both._replace(rows=rows.digest((known.rows, new.rows)))
                else:
                    samples[name] = new
    except OSError:
        return {}
    return samples


def digest(samples: Mapping[str, Sample], more: str = "") -> str:
    """Return the digest of release 0.3.0 for these samples, and for the settings ``more``.

    It is "" if there are no samples, or if one is unknown.
    """
    counted = [(name, (each.nbytes, each.digest)) for name, each in _counted(samples)]
    if not counted:
        return ""
    return hashlib.sha256(msgspec.msgpack.encode([counted, more])).hexdigest()[:16]


def digest_with_rows(samples: Mapping[str, Sample]) -> bytes:
    """Return a digest that also covers the samples' ``rows``; b"" where ``digest`` is ""."""
    counted = _counted(samples)
    if not counted:
        return b""
    return hashlib.sha256(msgspec.msgpack.encode(counted)).digest()[:ROWS_DIGEST_BYTES]


def _counted(samples: Mapping[str, Sample]) -> list[tuple[str, Sample]]:
    """Return the samples of a digest in order, or none if one is unknown."""
    counted = sorted(without_derived(samples).items())
    return counted if all(sampled.digest for _, sampled in counted) else []


def without_derived(samples: Mapping[str, Sample]) -> dict[str, Sample]:
    """Leave out the tensors that no engine loads."""
    return {name: samples[name] for name in samples if not name.endswith(DERIVED_TENSOR)}


def _sample_file(spans: list[Range]) -> list[tuple[str, Sample]]:
    """Sample ranges that all lie in one file."""
    samples = []
    with spans[0].file.open("rb", buffering=0) as file:
        for span in spans:
            contents = [
                os.pread(file.fileno(), size, span.begin + offset)
                for offset, size in rows.pieces(span.nbytes, PIECE_BYTES)
            ]
            sampled = sample(span.nbytes, contents)._replace(rows=_rows(file.fileno(), span))
            samples.append((span.name, sampled))
    return samples


def _rows(descriptor: int, span: Range) -> bytes:
    """Return the ``rows.digest`` of a range, or b"" if it needs none."""
    if span.name == WHOLE:
        # Its tensors cannot be located, so the first range of such a file sums all of it.
        cover = None if span.begin else rows.Cover(1, [(0, span.nbytes)])
    else:
        cover = rows.cover(span.name, span.shape)
    if cover is None:
        return b""
    if cover.is_whole:
        return rows.digest(
            rows.block_sums(os.pread(descriptor, min(rows.CHUNK_VALUES, span.end - at), at))
            for at in range(span.begin, span.end, rows.CHUNK_VALUES)
        )
    size = math.prod(span.shape)
    width = max(span.nbytes // size, 1)
    contents = [
        os.pread(descriptor, count * width, begin + first * span.nbytes // size)
        for begin in range(span.begin, span.end, max(span.nbytes // cover.slices, 1))
        for first, count in cover.pieces
    ]
    return rows.digest([rows.block_sums(b"".join(contents))])


def sample(nbytes: int, contents: Iterable[bytes]) -> Sample:
    """Return the sample of a tensor whose pieces have these contents."""
    return Sample(nbytes=nbytes, digest=hashlib.sha256(b"".join(contents)).digest()[:16])


def _by_name(file: Path) -> list[Range]:
    """Return the tensors of a safetensors file. Raises ValueError for another kind of file."""
    with file.open("rb") as opened:
        header_bytes = int.from_bytes(opened.read(8), "little")
        # In another kind of file, that number may be huge.
        header = json.loads(opened.read(min(header_bytes, file.stat().st_size, HEADER_BYTES_MAX)))
    data_start = 8 + header_bytes
    tensors = []
    try:
        for name, entry in header.items():
            if name != "__metadata__":
                begin, end = entry["data_offsets"]
                shape = tuple(map(int, entry.get("shape", ())))
                tensors.append(Range(name, file, data_start + begin, data_start + end, shape))
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"{file} is no safetensors file") from None
    return tensors


def _by_position(file: Path) -> list[Range]:
    """Return ranges that begin evenly spread over a file. Each reaches to the file's end."""
    size = file.stat().st_size
    step = size // RANGES + 1
    return [Range(name=WHOLE, file=file, begin=begin, end=size) for begin in range(0, size, step)]
