"""A checksum of all bytes of a tensor, made of sums that any device computes at memory speed.

The bytes are read as 64-bit words, in a table with ``ROW_WORDS`` columns. The checksum is a hash of
the sum of each row, the sum of each column, and the bytes that fill no row. So a change of up to
three words always shows. With row sums alone, two opposite changes would cancel, and values could
change places unnoticed.

This guards against mistakes. Someone who wants two tensors with one checksum can make them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import numpy as np

if TYPE_CHECKING:
    import torch

ROW_WORDS: Final = 509
"""A prime, so that the columns of a matrix do not line up with those of the table."""

ROW_BYTES: Final = 8 * ROW_WORDS

HOST_CHUNK: Final = 128 * ROW_BYTES
"""How many values are summed at a time. The second sum still finds them in the CPU's cache."""

DEVICE_CHUNK: Final = 4096 * ROW_BYTES
"""The same on a GPU, where each chunk costs several launches. It bounds a converted copy."""


def of_bytes(chunks: Iterable[bytes]) -> bytes:
    """Return the checksum of data that is cut into chunks of ``HOST_CHUNK`` bytes."""
    found = hashlib.sha256()
    columns = np.zeros(ROW_WORDS, np.int64)
    for data in chunks:
        whole = len(data) - len(data) % ROW_BYTES
        table = np.frombuffer(data, np.int64, whole // 8).reshape(-1, ROW_WORDS)
        columns += table.sum(axis=0)
        found.update(table.sum(axis=1).tobytes() + data[whole:])
    found.update(columns.tobytes())
    return found.digest()[:16]


def of_tensor(tensor: torch.Tensor, dtype: torch.dtype) -> bytes:
    """Return ``of_bytes`` for a tensor's values in this dtype. Only the sums leave its device."""
    import torch

    flat = tensor.detach().ravel()
    step = HOST_CHUNK if flat.is_cpu else DEVICE_CHUNK
    hashed = []
    columns = flat.new_zeros(ROW_WORDS, dtype=torch.int64)
    for first in range(0, len(flat), step):
        data = flat[first : first + step].to(dtype).view(torch.uint8)
        if data.storage_offset() % 8 or data.data_ptr() % 8:  # It could not be read as words.
            data = data.clone()
        whole = len(data) - len(data) % ROW_BYTES
        table = data[:whole].view(torch.int64).view(-1, ROW_WORDS)
        columns += table.sum(dim=0)
        hashed.append(table.sum(dim=1).view(torch.uint8))
        if whole < len(data):  # Only the last chunk can end within a row.
            hashed.append(data[whole:])
    hashed.append(columns.view(torch.uint8))
    return hashlib.sha256(torch.cat(hashed).cpu().numpy().data).digest()[:16]
