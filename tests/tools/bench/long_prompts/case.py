"""One long prompt: its pages, the memory of its ranks, and the check that it has arrived."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

LAYERS: Final = 80
PREFILL_HEADS: Final = 2

REAL_PLANES: Final = 4
"""All planes share the memory of this many, since 128k tokens would take 10 GiB on each side."""

PAGE_SEEDS: Final = {"prefill": 0, "decode": 1}
LIMIT_S: Final = 600.0

Pages = NDArray[np.int32]

Memory = NDArray[np.uint32]
"""One rank's KV, as [plane, page, token, head, word]. A word is two bfloat16 values."""


class Cost(NamedTuple):
    """What a prompt has cost. Only kvpoll reports a stall.

    * stall_ms: the longest turn of a protocol thread.
    * extra_mib: the growth of the peak resident memory.
    """

    seconds: float
    stall_ms: float
    extra_mib: float


class Case(NamedTuple):
    """A prompt that fills the pools. decode_ranks: how many share prefill's two heads."""

    tokens: int
    page_tokens: int
    decode_ranks: int
    layers: int = LAYERS
    head_dim: int = 128

    def __str__(self) -> str:
        decode_tp = 4 * self.decode_ranks
        return f"{self.tokens >> 10}k tokens, page {self.page_tokens}, TP4 to TP{decode_tp}"

    @property
    def page_count(self) -> int:
        return self.tokens // self.page_tokens

    @property
    def plane_count(self) -> int:
        """Each layer has a plane of keys, and one of values."""
        return 2 * self.layers

    def pages(self, side: str) -> Pages:
        """Return the prompt's pages on this side, in the order of its tokens."""
        rng = np.random.default_rng(PAGE_SEEDS[side])
        return rng.permutation(self.page_count).astype(np.int32)

    def memories(self, side: str) -> list[Memory]:
        """Allocate the memory of each rank of a side.

        All of it is written here, so that it is resident before the extra memory is measured.
        """
        if side == "prefill":
            return [self._memory(PREFILL_HEADS, self._labels()[..., None])]
        heads = PREFILL_HEADS // self.decode_ranks
        return [self._memory(heads, 0) for _ in range(self.decode_ranks)]

    def plane_offsets(self, memory: Memory) -> list[int]:
        """Return the byte at which each of the model's planes begins in a rank's memory."""
        plane_bytes = memory[0].nbytes
        return [plane % REAL_PLANES * plane_bytes for plane in range(self.plane_count)]

    def has_arrived(self, memory: Memory, decode_rank: int) -> bool:
        """Return whether a decode rank has its heads of every token in the right page."""
        head_count = PREFILL_HEADS // self.decode_ranks
        heads = slice(decode_rank * head_count, (decode_rank + 1) * head_count)
        expected = np.empty(memory.shape[:-1], np.uint32)
        expected[:, self.pages("decode")] = self._labels()[:, self.pages("prefill"), :, heads]
        used_planes = min(REAL_PLANES, self.plane_count)
        return bool((memory[:used_planes] == expected[:used_planes, ..., None]).all())

    def _memory(self, heads: int, content: NDArray[np.uint32] | int) -> Memory:
        shape = (REAL_PLANES, self.page_count, self.page_tokens, heads, self.head_dim // 2)
        return np.full(shape, content, np.uint32)

    def _labels(self) -> NDArray[np.uint32]:
        """Return a unique number above zero for each [plane, page, token, head] of prefill."""
        labels = 1 + np.arange(REAL_PLANES * self.tokens * PREFILL_HEADS, dtype=np.uint32)
        return labels.reshape(REAL_PLANES, self.page_count, self.page_tokens, PREFILL_HEADS)
