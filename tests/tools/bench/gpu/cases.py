"""The caches, the prompts and the ways that are measured."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvpoll.runtime import Layout

MODELS: Final[dict[str, dict[str, Any]]] = {
    "Llama-8B": {"layers": range(32), "heads": 8, "head_dim": 128},
    "Llama-70B at TP8": {"layers": range(80), "heads": 1, "head_dim": 128},
    "MLA": {"layers": range(61), "heads": 1, "head_dim": 576, "kind": "mla"},
}
"""One rank of each. The last is DeepSeek-V3's."""

TOKENS: Final = (128, 1024, 32_000)


class Shape(NamedTuple):
    """A cache, and the TP sizes of its two engines. pool_tokens: the size of each pool."""

    model: str
    page_tokens: int
    prefill_tp: int = 1
    decode_tp: int = 1
    pool_tokens: int = 1 << 16

    def __str__(self) -> str:
        sizes = f", TP{self.prefill_tp} to {self.decode_tp}" if self.is_unequal else ""
        return f"{self.model}, page size {self.page_tokens}{sizes}"

    @property
    def is_unequal(self) -> bool:
        return self.prefill_tp != self.decode_tp

    def layouts(self, is_prefill: bool) -> list[Layout]:
        """Return the layout of each rank of one side."""
        size = self.prefill_tp if is_prefill else self.decode_tp
        pages = self.pool_tokens // self.page_tokens
        common = {"pages": pages, "page_tokens": self.page_tokens, "rows": 4, "weights": "bench"}
        return [
            Layout(**MODELS[self.model], **common, tp_size=size, tp_rank=rank)
            for rank in range(size)
        ]

    def nbytes(self, tokens: int) -> int:
        """Return the bytes of a prompt, over all of decode's ranks."""
        return sum(each.kv_bytes for each in self.layouts(False)) * tokens // self.pool_tokens


SHAPES: Final = (
    *(Shape(model, page_tokens) for model in MODELS for page_tokens in (1, 16, 64)),
    Shape("Llama-8B", 16, prefill_tp=2),
    Shape("Llama-8B", 16, decode_tp=2),
)

BUSY_SHAPE: Final = Shape("Llama-8B", 16)
BUSY_TOKENS: Final = 8192
BUSY_BYTES_PER_S: Final = 50e9
"""What arrives while decode's steps are timed."""

HOST_SHAPE: Final = Shape("Llama-8B", 1, pool_tokens=4096)
HOST_TOKENS: Final = 1024
HOST_TRANSPORTS: Final = ("shm", "tcp", "nixl", "mooncake")


class Way(NamedTuple):
    """A transport, and whether it has the copy kernel."""

    transport: str
    has_kernel: bool = False

    def __str__(self) -> str:
        return f"{self.transport}{' with the kernel' * self.has_kernel}"


class Cost(NamedTuple):
    """The medians of some requests, for both sides together."""

    ms: float
    cpu_ms: float
    gil_ms: float
    launches: int
    descriptors: int
