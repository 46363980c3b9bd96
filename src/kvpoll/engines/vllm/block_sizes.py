"""Lets prefill serve a decode that has another ``--block-size``.

A block of vLLM's scheduler is one or more blocks of the attention kernel, which are kvpoll's pages.
The scheduler's sizes may differ freely. Decode's page may be a multiple of prefill's, if it is
known where the kernel keeps each token (``token_strips``).

Decode always asks for whole blocks of its own. So prefill drops or adds pages at both ends:

    prefill has         |a b c|d e .|          the window begins in a, and the prompt ends in e
    decode asks for   |       |       |
    prefill sends      a a b c d e e e

The added pages repeat the request's own KV. Attention masks these positions, but a kernel may still
multiply them by zero, so they must not keep old bytes, which can be NaNs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvpoll.engines import identity
from kvpoll.engines.vllm import kinds
from kvpoll.engines.vllm.releases import Group
from kvpoll.runtime import DecodeTransfer, Layout

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.worker.gpu_worker import Worker

PLAIN_BACKENDS: Final = (
    "FLASH_ATTN",
    "FLASH_ATTN_DIFFKV",
    "FLASHINFER",
    "FLEX_ATTENTION",
    "TRITON_ATTN",
    "TRITON_ATTN_DIFFKV",
    "FLASH_ATTN_MLA",
    "FLASHINFER_MLA",
    "TRITON_MLA",
)
"""The attention backends that index a cache by the axes of its tensor.

The shape alone does not show that: the CPU's kernels transpose the keys within a block, and the
index of sparse attention has all scales of a block behind its keys.
"""

PLAIN_DTYPES: Final = ("auto", "float16", "bfloat16", "float32", "fp8", "fp8_e4m3", "fp8_e5m2")
"""The values of ``--kv-cache-dtype`` that keep no scales in a block."""

TRANSPOSING_CPU_KERNELS: Final = ("vec", "vec16")
"""The kernels of CPU_ATTN whose head is its keys as [dim, tokens], then values as [tokens, dim]."""

REPORT_BYTES: Final = 64
"""Room in the aux row for prefill's ``of_windows``, which follows the prompt's digest.

A model without windows has its ``token_rules.Offer`` there instead.
"""

EQUAL: Final = "equal"
"""Stands for the ``of_windows`` of a prefill that pads no window."""


def may_differ(config: VllmConfig, groups: Sequence[Group], worker: Worker | None) -> bool:
    """Return whether this server's peer may have another block size."""
    if config.parallel_config.decode_context_parallel_size > 1:
        return False  # A block's tokens are then spread over the ranks.
    # A member of a MultiConnector gets a configuration that names only itself.
    transfer = getattr(worker, "vllm_config", config).kv_transfer_config
    has_partner = transfer.kv_connector == "MultiConnector"
    is_decode = config.kv_transfer_config.kv_role != "kv_producer"
    # A partner could store a window's first block, with its padding, for other requests.
    return not (has_partner and is_decode and of_windows(groups))


def of_windows(groups: Sequence[Group]) -> str:
    """Return the block sizes of the sliding windows as text, or "" if there are none."""
    sizes = {group.block_size for group in groups if kinds.keeps(group) == "window"}
    return ",".join(str(size) for size in sorted(sizes))


def of_prefill(transfer: DecodeTransfer) -> str:
    """Return the ``of_windows`` of a finished load's prefill, or ``EQUAL``."""
    row = transfer.aux()
    if row is not None and len(row.payload) > identity.DIGEST_BYTES:
        return row.payload[identity.DIGEST_BYTES :].decode("ascii", "replace")
    return EQUAL


def token_strips(
    config: VllmConfig, layer_names: Sequence[str], layout: Layout
) -> tuple[tuple[int, int], ...]:
    """Return ``Layout.token_strips`` for these layers, or () if their format is not known."""
    layers = config.compilation_config.static_forward_context
    has_tokens = layout.page_tokens > 1  # A state or a packed cache is described as plain bytes.
    has_backends = all(hasattr(layers.get(name), "get_attn_backend") for name in layer_names)
    if not (has_tokens and has_backends and config.cache_config.cache_dtype in PLAIN_DTYPES):
        return ()
    backends = {layers[name].get_attn_backend().get_name() for name in layer_names}
    if backends.issubset(PLAIN_BACKENDS):
        return ((1, layout.head_bytes),)
    kernels = {getattr(layers[name], "isa", None) for name in layer_names}
    is_transposed = backends == {"CPU_ATTN"} and kernels.issubset(TRANSPOSING_CPU_KERNELS)
    if is_transposed and layout.order == "HND" and layout.element_bytes > 1:
        keys = (layout.head_dim // 2, layout.element_bytes)
        values = (1, layout.head_bytes // 2)
        return keys, values
    return ()


def fit_to_decode(
    pages: list[int],
    *,
    group: Group,
    tokens: int,
    own_block_pages: int,
    decode_block_pages: int,
) -> list[int]:
    """Return prefill's pages of one group, cut and padded to whole blocks of decode.

    * pages: those of prefill's blocks, up to the block that has the last of the ``tokens``.
    * own_block_pages, decode_block_pages: how many of these pages make a block on each side.
    """
    if not pages:
        return pages
    # Positions count pages from the start of the prompt.
    end = math.ceil(tokens * own_block_pages / group.block_size)
    unused = -end % own_block_pages
    used = pages[: len(pages) - unused]
    start = end - len(used)
    before = start % decode_block_pages
    after = -end % decode_block_pages
    return used[:1] * before + used + used[-1:] * after
