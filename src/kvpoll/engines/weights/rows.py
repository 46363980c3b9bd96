"""Decides what is read of a tensor whose rows are trained one by one, and digests that.

A fine-tune may change only the rows of a few tokens, or one expert in a stack of them. The usual
sample of a tensor misses that. So tables of tokens, routers and LoRA matrices are summed whole, and
each slice of a stack is sampled as a tensor of its own would be.

Other tensors are not summed, since every rank would then read the whole checkpoint.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

SUMMED: Final = re.compile(
    r"(embed|wte|head|output|vocab)[^.]*(\.[^.]+)?$|\.(gate|router)\.|lora_|\.experts\.\D"
)
"""The names of the matrices that are summed whole. A prefix makes no difference.

The last pattern matches a matrix with the rows of all experts, such as their biases.
"""

PIECE_VALUES: Final = 512
"""How many values each piece of a sample has."""

PIECES: Final = 4
"""A sample is this many pieces, spread evenly from the beginning to the end."""

BLOCK_BYTES: Final = 512
"""Each block has a sum of its own, so rows that have changed places are noticed too."""

CHUNK_VALUES: Final = 1 << 23
"""How many values are summed at a time, which limits the memory of a copy."""


class Cover(NamedTuple):
    """Says what to read: in each of ``slices`` equal slices, these pieces (first value, count)."""

    slices: int
    pieces: list[tuple[int, int]]

    @property
    def is_whole(self) -> bool:
        return len(self.pieces) == 1


def cover(name: str, shape: Sequence[int]) -> Cover | None:
    """Return what to read of a tensor, or None if the usual sample is enough."""
    size = math.prod(shape)
    if not size:
        return None
    if len(shape) < 3:
        return Cover(1, [(0, size)]) if SUMMED.search(name) else None
    slice_size = size // shape[0]
    if slice_size <= PIECES * PIECE_VALUES:
        return Cover(1, [(0, size)])
    return Cover(shape[0], pieces(slice_size, PIECE_VALUES))


def pieces(length: int, size: int) -> list[tuple[int, int]]:
    """Return the offset and the size of each piece of a sample."""
    if length <= PIECES * size:
        return [(0, length)]
    return [((length - size) * number // (PIECES - 1), size) for number in range(PIECES)]


def block_sums(data: bytes) -> bytes:
    """Return the sum of the 64-bit words of each whole block, followed by the remaining bytes."""
    whole = len(data) - len(data) % BLOCK_BYTES
    words = np.frombuffer(data, np.int64, whole // 8)
    sums: bytes = words.reshape(-1, BLOCK_BYTES // 8).sum(axis=1).tobytes()
    return sums + data[whole:]


def digest(sums: Iterable[bytes]) -> bytes:
    """Digest the ``block_sums`` of consecutive chunks. Only the last may end within a block."""
    found = hashlib.sha256()
    for of_chunk in sums:
        found.update(of_chunk)
    return found.digest()[:16]
