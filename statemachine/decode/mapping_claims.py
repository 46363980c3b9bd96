"""Keeps a library from taking one process's GPU memory for another's.

The libraries cache mappings under a key and an address. UCX's key is the exporter's process id and
the number of its PID namespace, which equal containers on two machines can share. Mooncake's is a
host and port, which a restarted process can get again. Samples do not always show such a mistake,
since two replicas compute the same KV. So at most one process is read under one key at overlapping
addresses.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple


class Claim(NamedTuple):
    """Describes the GPU memory of one process that a library may map.

    key: what the library caches the mapping under.
    process: identifies the process.
    regions: each as (address, bytes).
    node: the rank's name, for error messages.
    """

    key: str
    process: str
    regions: tuple[tuple[int, int], ...]
    node: str

    def collides(self, other: Claim) -> bool:
        """Return whether the library could confuse the two."""
        if not self.key or self.key != other.key or self.process == other.process:
            return False
        return any(
            start < other_start + other_size and other_start < start + size
            for start, size in self.regions
            for other_start, other_size in other.regions
        )


class Claims:
    """Tracks the memory that may be mapped, so that claims which collide are noticed.

    lock: is held during each call.
    """

    def __init__(self, lock: AbstractContextManager[object] | None = None) -> None:
        self._held: list[Claim] = []
        self._lock = lock or nullcontext()

    def take(self, claim: Claim) -> Claim | None:
        """Add a claim, or return the one that it collides with. One process may have several."""
        with self._lock:
            other = next(filter(claim.collides, self._held), None)
            if other is None:
                self._held.append(claim)
            return other

    def release(self, claim: Claim, stays_mapped: bool) -> None:
        """Remove a claim that is no longer used.

        stays_mapped: the library keeps its mappings, so one copy of it must stay.
        """
        with self._lock:
            copies_to_keep = 1 if stays_mapped else 0
            if self._held.count(claim) > copies_to_keep:
                self._held.remove(claim)
