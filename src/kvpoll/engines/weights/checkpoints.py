"""Reads a checkpoint's files, for the sample and the checksum of each tensor."""

from __future__ import annotations

import glob
import hashlib
import json
import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from kvpoll.engines.weights import checksums, ranks

RANGES: Final = 256
"""Into how many ranges a file without named tensors is cut."""

HEAD_BYTES: Final = 4096
"""How much of a range ``head_digest`` reads."""

PIECES: Final = 4
"""A sample is this many pieces, spread evenly from the beginning to the end."""

PIECE_BYTES: Final = 1024

FULL_DIGEST_BYTES: Final = 6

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

    @property
    def nbytes(self) -> int:
        return self.end - self.begin


class Sample(NamedTuple):
    """Describes a tensor as it is stored.

    * digest: covers its pieces; b"" if its contents are unknown.
    * checksum: covers all of its bytes; b"" if it was not summed.
    """

    nbytes: int
    digest: bytes
    checksum: bytes = b""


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
            return [span for file in _shards(Path(path)) for span in _by_position(file)]
        model = folder(path, revision, cache)
        tensors = sorted(span for file in model.glob("*.safetensors") for span in _by_name(file))
        if tensors:
            return tensors
        other_files = [file for pattern in OTHER_WEIGHTS for file in sorted(model.glob(pattern))]
        return [span for file in other_files for span in _by_position(file)]
    except (ImportError, OSError, ValueError):
        return []


def _shards(file: Path) -> list[Path]:
    """Return all files of a split GGUF model, which is named by its first."""
    split = re.fullmatch(r"(.*)-\d{5}(-of-\d{5}\.gguf)", file.name)
    return sorted(file.parent.glob(f"{glob.escape(split[1])}-?????{split[2]}")) if split else [file]


def head_digest(spans: list[Range]) -> str:
    """Return a digest of the beginning of each range.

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


def of_files(
    spans: list[Range], loaded: Mapping[str, Sample], group: ranks.RankGroup | None = None
) -> dict[str, Sample]:
    """Return the sample of every tensor in these ranges, by name. Empty if they cannot be read.

    * loaded: the samples that the engine has taken in. Those of the same size as in the files
      prevail, because the files may have changed since.
    * group: the ranks that share the reading. With it, this is a collective.
    """
    name_counts = Counter(span.name for span in spans)
    sizes = {span.name: span.nbytes for span in spans if name_counts[span.name] == 1}
    samples = {
        name: known
        for name, known in loaded.items()
        if known.nbytes == sizes.get(name) and (known.checksum or not known.digest)
    }
    unread = [span for span in spans if span.name not in samples]
    unread.sort(key=attrgetter("file", "begin"))
    by_span = {} if group is None else _read_together(unread, group)
    # A rank on another node may lack some of these files.
    by_span |= _read([span for span in unread if span not in by_span])
    for span in unread:
        if span not in by_span:
            return {}
        new = by_span[span]
        if span.name in samples:  # Several ranges have this name, as with ``WHOLE``.
            known = samples[span.name]
            checksum = hashlib.sha256(known.checksum + new.checksum).digest()[:16]
            new = sample(new.nbytes, (known.digest, new.digest))._replace(checksum=checksum)
        samples[span.name] = new
    return samples


def _read_together(spans: list[Range], group: ranks.RankGroup) -> dict[Range, Sample]:
    share = ranks.Share.of(group)
    own = _read([span for span in spans if share.has(f"{span.file.name} {span.name}")])
    return dict(chain.from_iterable(each.items() for each in ranks.gathered(own, group)))


def _read(spans: list[Range]) -> dict[Range, Sample]:
    """Read ranges that are sorted by file. The result is empty if one cannot be read."""
    by_file = [list(of_file) for _, of_file in groupby(spans, attrgetter("file"))]
    try:
        with ThreadPoolExecutor(READERS, "kvpoll weights") as pool:
            return dict(chain.from_iterable(pool.map(_read_file, by_file)))
    except OSError:
        return {}


def digest(samples: Mapping[str, Sample], more: str = "") -> str:
    """Return a digest of these samples, without their checksums, and of the settings ``more``.

    It is "" if there are no samples, or if one is unknown.
    """
    counted = [(name, (each.nbytes, each.digest)) for name, each in _counted(samples)]
    if not counted:
        return ""
    return hashlib.sha256(msgspec.msgpack.encode([counted, more])).hexdigest()[:16]


def full_digest(samples: Mapping[str, Sample]) -> bytes:
    """Return a digest that also covers the checksums; b"" if a sample or a checksum is unknown."""
    counted = _counted(samples)
    if not counted or not all(sampled.checksum for _, sampled in counted):
        return b""
    return hashlib.sha256(msgspec.msgpack.encode(counted)).digest()[:FULL_DIGEST_BYTES]


def _counted(samples: Mapping[str, Sample]) -> list[tuple[str, Sample]]:
    """Return the samples of a digest in order, or none if one is unknown."""
    counted = sorted(without_derived(samples).items())
    return counted if all(sampled.digest for _, sampled in counted) else []


def without_derived(samples: Mapping[str, Sample]) -> dict[str, Sample]:
    """Leave out the tensors that no engine loads."""
    return {name: samples[name] for name in samples if not name.endswith(DERIVED_TENSOR)}


def _read_file(spans: list[Range]) -> list[tuple[Range, Sample]]:
    """Read ranges that all lie in one file."""
    samples = []
    with spans[0].file.open("rb", buffering=0) as file:
        for span in spans:
            contents = [
                os.pread(file.fileno(), size, span.begin + offset)
                for offset, size in pieces(span.nbytes, PIECE_BYTES)
            ]
            sampled = sample(span.nbytes, contents)
            samples.append((span, sampled._replace(checksum=_checksum(file.fileno(), span))))
    return samples


def _checksum(descriptor: int, span: Range) -> bytes:
    if span.name == WHOLE and span.begin:  # The first range of such a file covers all of it.
        return b""
    step = checksums.HOST_CHUNK
    return checksums.of_bytes(
        os.pread(descriptor, min(step, span.end - at), at)
        for at in range(span.begin, span.end, step)
    )


def pieces(length: int, size: int) -> list[tuple[int, int]]:
    """Return the offset and the size of each piece of a sample."""
    if length <= PIECES * size:
        return [(0, length)]
    return [((length - size) * number // (PIECES - 1), size) for number in range(PIECES)]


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
                tensors.append(Range(name, file, data_start + begin, data_start + end))
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"{file} is no safetensors file") from None
    return tensors


def _by_position(file: Path) -> list[Range]:
    """Return ranges that begin evenly spread over a file. Each reaches to the file's end."""
    size = file.stat().st_size
    step = size // RANGES + 1
    return [Range(name=WHOLE, file=file, begin=begin, end=size) for begin in range(0, size, step)]
