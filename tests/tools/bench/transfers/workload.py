"""The pages of one transfer, and the check that they have arrived."""

from __future__ import annotations

import mmap
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

Pool = NDArray[np.uint8]

LAYERS: Final = 64


class Size(NamedTuple):
    pages_per_layer: int
    page_bytes: int


TINY: Final = "4 KiB"
"""A size for tests, and for finding out whether a library works here."""

SIZES: Final = {TINY: Size(8, 4 << 10), "64 KiB": Size(128, 64 << 10), "1 MiB": Size(8, 1 << 20)}
"""By the size of a page. The last two both move 512 MiB."""


class Workload:
    """One transfer. It moves a random half of each layer's pages to another random half.

    * source_pages, target_pages: indices into the two pools, which all layers share.
    """

    def __init__(self, size: str) -> None:
        pages, self.page_bytes = SIZES[size]
        self.moved_bytes = LAYERS * pages * self.page_bytes
        self.pool_bytes = 2 * self.moved_bytes
        rng = np.random.default_rng(0)
        self.source_pages = _random_half(rng, 2 * pages)
        self.target_pages = _random_half(rng, 2 * pages)

    def addresses(self, pages: NDArray[np.int64], base: int = 0) -> list[int]:
        """Return where these pages begin in a pool at the address ``base``."""
        return (pages * self.page_bytes + base).tolist()

    def words(self, pool: Pool) -> NDArray[np.uint64]:
        """View a pool as one row of 64-bit words for each page."""
        return pool[: self.pool_bytes].view(np.uint64).reshape(-1, self.page_bytes // 8)

    def fill(self, pool: Pool) -> None:
        """Fill each of the writer's pages with its index plus one, so that none is zero."""
        words = self.words(pool)
        words[:] = np.arange(1, len(words) + 1, dtype=np.uint64)[:, None]

    def has_arrived(self, pool: Pool) -> bool:
        """Return whether the owner has each page in its place, and zeros everywhere else."""
        words = self.words(pool)
        expected = np.zeros(len(words), np.uint64)
        expected[self.target_pages] = self.source_pages + 1
        return bool((words == expected[:, None]).all())


def _random_half(rng: np.random.Generator, layer_pages: int) -> NDArray[np.int64]:
    """Draw half of a layer's pages, and return their indices in every layer."""
    layer_starts = np.arange(LAYERS, dtype=np.int64) * layer_pages
    drawn = rng.permutation(layer_pages)[: layer_pages // 2]
    return (layer_starts[:, None] + drawn).ravel()


def allocate(nbytes: int) -> Pool:
    """Return zeroed memory on ordinary pages, like a shared pool's. numpy would use huge pages."""
    return np.frombuffer(mmap.mmap(-1, nbytes), np.uint8)
