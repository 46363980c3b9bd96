"""A checksum of all bytes of a tensor, made of sums that any device computes at memory speed.

The bytes are read as 64-bit words, in a table with ``ROW_WORDS`` columns. The checksum is a hash of
the sum of each row, the sum of each column, and the bytes that fill no row. So a change of up to
three words always shows. With row sums alone, two opposite changes would cancel, and values could
change places unnoticed.

This guards against mistakes. Someone who wants two tensors with one checksum can make them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import torch

ROW_WORDS: Final = 509
"""A prime, so that the columns of a matrix do not line up with those of the table."""

ROW_BYTES: Final = 8 * ROW_WORDS

HOST_CHUNK: Final = 128 * ROW_BYTES
"""How many values are summed at a time. The second sum still finds them in the CPU's cache."""

DEVICE_CHUNK: Final = 4096 * ROW_BYTES
"""The same on a GPU, where each chunk costs a wait. It limits the memory of a converted copy."""


class _Sums(NamedTuple):
    """Holds the sums of a chunk. Only the last chunk has a ``rest``."""

    rows: NDArray[np.int64]
    columns: NDArray[np.int64]
    rest: bytes


def of_bytes(chunks: Iterable[bytes]) -> bytes:
    """Return the checksum of data that is cut into chunks of ``HOST_CHUNK`` bytes."""
    return _digest(map(_sum_bytes, chunks))


def of_tensor(tensor: torch.Tensor, dtype: torch.dtype) -> bytes:
    """Return the checksum of a tensor's values in this dtype. Only sums leave its device."""
    return _digest(_sum_values(chunk.to(dtype)) for chunk in _chunks(tensor))


def _chunks(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    flat = tensor.detach().ravel()
    step = HOST_CHUNK if flat.is_cpu else DEVICE_CHUNK
    for first in range(0, len(flat), step):
        yield flat[first : first + step]


def _sum_bytes(data: bytes) -> _Sums:
    whole = len(data) - len(data) % ROW_BYTES
    table = np.frombuffer(data, np.int64, whole // 8).reshape(-1, ROW_WORDS)
    return _Sums(table.sum(axis=1), table.sum(axis=0), data[whole:])


def _sum_values(values: torch.Tensor) -> _Sums:
    import torch

    data = values.view(torch.uint8)
    if data.storage_offset() % 8 or data.data_ptr() % 8:  # It could not be read as words.
        data = data.clone()
    whole = len(data) - len(data) % ROW_BYTES
    table = data[:whole].view(torch.int64).view(-1, ROW_WORDS)
    return _Sums(
        rows=table.sum(dim=1).cpu().numpy(),
        columns=table.sum(dim=0).cpu().numpy(),
        rest=data[whole:].cpu().numpy().tobytes(),
    )


def _digest(chunks: Iterable[_Sums]) -> bytes:
    found = hashlib.sha256()
    columns = np.zeros(ROW_WORDS, np.int64)
    for sums in chunks:
        found.update(sums.rows.tobytes() + sums.rest)
        columns += sums.columns
    found.update(columns.tobytes())
    return found.digest()[:16]
