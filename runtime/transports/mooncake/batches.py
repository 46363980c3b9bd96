"""Cuts a transfer into batches that fit Mooncake's TCP queue to one peer.

Mooncake fails a batch that does not fit. A batch fills at most half of the queue, which may still
hold a batch that has failed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

QUEUE: Final = "MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER"
ADMISSIONS: Final = "MC_TCP_MAX_PENDING_ADMISSIONS_PER_PEER"
QUEUE_BYTES: Final = "MC_TCP_MAX_QUEUED_BYTES_PER_PEER"
"""The variables that limit the ranges in the queue, the ranges that wait for a place in it, and the
bytes.
"""

BATCH_RANGES: Final = 1024
"""Most ranges in a batch under Mooncake's default limits."""

Columns = list[list[int]]
"""The local addresses, the peer's addresses and the lengths of some ranges."""


class BatchLimits:
    """The size of the largest batch that this process's environment allows."""

    def __init__(self) -> None:
        queued = _limit(QUEUE) or BATCH_RANGES
        waiting = _limit(ADMISSIONS) or BATCH_RANGES
        preferred = max(BATCH_RANGES, queued // 2)
        self._ranges_max = min(preferred, (queued + waiting) // 2)
        self._bytes_max = (_limit(QUEUE_BYTES) + 1) // 2

    def cut(self, columns: Columns) -> Iterator[Columns]:
        """Yield the batches for these ranges."""
        count = len(columns[0])
        for first in range(0, count, self._ranges_max):
            batch = columns
            if count > self._ranges_max:
                batch = [column[first : first + self._ranges_max] for column in columns]
            if self._bytes_max and sum(batch[2]) > self._bytes_max:
                yield from self._cut_by_bytes(batch)
            else:
                yield batch

    def _cut_by_bytes(self, columns: Columns) -> Iterator[Columns]:
        batch: Columns = [[], [], []]
        free_bytes = self._bytes_max
        for own, theirs, nbytes in zip(*columns, strict=True):
            for offset in range(0, nbytes, self._bytes_max):
                piece_bytes = min(nbytes - offset, self._bytes_max)
                if piece_bytes > free_bytes:
                    yield batch
                    batch = [[], [], []]
                    free_bytes = self._bytes_max
                batch[0].append(own + offset)
                batch[1].append(theirs + offset)
                batch[2].append(piece_bytes)
                free_bytes -= piece_bytes
        yield batch


def _limit(variable: str) -> int:
    """Return a variable's number, or 0 if it has none."""
    value = os.environ.get(variable, "")
    return int(value) if value.isdecimal() else 0
