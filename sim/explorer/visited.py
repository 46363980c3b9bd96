"""The set of states that were seen, by 64-bit hash, with a number for each.

Two states with the same hash would be taken for one. With n states the chance of that is about n^2
/ 2^65: one in three hundred thousand for ten million states, and one in four thousand for the
hundred million of the largest searches. ``make tlc`` compares verdicts with those of TLC.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

Hashes = npt.NDArray[np.uint64]


class Visited:
    """An open-addressed hash table in two numpy arrays, filled many states at a time."""

    def __init__(self) -> None:
        self.count = 0
        self._keys: Hashes = np.zeros(1 << 16, np.uint64)
        self._numbers: npt.NDArray[np.int32] = np.zeros(1 << 16, np.int32)

    def bytes(self) -> int:
        """The size of the table in bytes."""
        return int(self._keys.nbytes + self._numbers.nbytes)

    def add(self, hashes: Hashes) -> tuple[npt.NDArray[np.int32], npt.NDArray[np.bool_]]:
        """Return the numbers of these distinct hashes, and which are new and so numbered next."""
        self._make_room(len(hashes))
        hashes = np.where(hashes == 0, np.uint64(1), hashes)  # A key of 0 marks an empty slot.
        slots, fresh = self._claim(hashes)
        new = np.flatnonzero(fresh)
        self._numbers[slots[new]] = np.arange(self.count, self.count + len(new), dtype=np.int32)
        self.count += len(new)
        return self._numbers[slots], fresh

    def _claim(self, hashes: Hashes) -> tuple[npt.NDArray[Any], npt.NDArray[np.bool_]]:
        """Find or take a slot for each hash by linear probing. Returns the slots, and which hashes
        are new.
        """
        mask = np.uint64(len(self._keys) - 1)
        slots = (hashes & mask).astype(np.int64)
        fresh = np.zeros(len(hashes), np.bool_)
        pending = np.arange(len(hashes))
        while pending.size:
            slot = slots[pending]
            key = hashes[pending]
            found = self._keys[slot]
            empty = found == 0
            # If several hashes want one empty slot, one write wins. Reading it back shows which.
            self._keys[slot[empty]] = key[empty]
            won = self._keys[slot] == key
            fresh[pending[won & empty]] = True
            pending = pending[~won]
            slots[pending] = (slots[pending] + 1) & int(mask)
        return slots, fresh

    def _make_room(self, more: int) -> None:
        """Keep the table at most half full."""
        wanted = len(self._keys)
        while (self.count + more) * 2 > wanted:
            wanted *= 2
        if wanted == len(self._keys):
            return
        taken = self._keys != 0
        keys = self._keys[taken]
        numbers = self._numbers[taken]
        self._keys = np.zeros(wanted, np.uint64)
        self._numbers = np.zeros(wanted, np.int32)
        slots, _ = self._claim(keys)
        self._numbers[slots] = numbers
