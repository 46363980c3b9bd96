"""The model, the deployments that are measured, and the record of a result."""

from __future__ import annotations

from typing import Final, NamedTuple

TOKENS: Final = 8192
LAYERS: Final = 80
HEADS: Final = 8
HEAD_DIM: Final = 128

MOVED_BYTES: Final = TOKENS * LAYERS * 2 * HEAD_DIM * 2
"""In every case, the two ranks share one head: its keys and values, of two bytes each."""

BUILT_IN: Final = "built-in"
"""The name of the baseline among the subjects. The others are kvpoll's paths."""


class Case(NamedTuple):
    library: str
    page_tokens: int
    prefill_tp: int
    decode_tp: int

    def __str__(self) -> str:
        sizes = f"TP{self.prefill_tp} to {self.decode_tp}"
        return f"{self.library}, page size {self.page_tokens}, {sizes}"


def _at_each_tp(library: str, page_tokens: int) -> list[Case]:
    return [
        Case(library, page_tokens, prefill_tp=8, decode_tp=8),
        Case(library, page_tokens, prefill_tp=4, decode_tp=8),
        Case(library, page_tokens, prefill_tp=8, decode_tp=4),
    ]


CASES: Final = {
    "vllm": _at_each_tp("nixl", page_tokens=16),
    "sglang": [
        *_at_each_tp("nixl", page_tokens=64),
        Case("nixl", page_tokens=1, prefill_tp=8, decode_tp=8),
        *_at_each_tp("mooncake", page_tokens=64),
        Case("mooncake", page_tokens=1, prefill_tp=8, decode_tp=8),
    ],
}


class Cost(NamedTuple):
    """One subject's median CPU time for a request, and what it gave the library and the GPU."""

    cpu_ms: float
    descriptors: int
    kernels: int
