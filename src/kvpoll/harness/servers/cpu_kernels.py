"""Plain torch in place of the kernels that SGLang has only for GPUs and AMX.

This concerns computing alone. Scheduling, memory pools and disaggregation stay SGLang's own.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor


def install(model: Path, arguments: Sequence[str] = ()) -> None:
    """Patch SGLang in this process, for the model in this folder and the server's arguments."""
    install_scheduling()
    if "--enable-lora" in arguments:
        ignore_pinning()
    config = model / "config.json"
    kind = ""
    if config.exists():
        kind = json.loads(config.read_text(encoding="utf-8"))["model_type"]
    has_drafts_or_cp = "--speculative-algorithm" in arguments or "--enable-prefill-cp" in arguments
    if has_drafts_or_cp or kind in ("gemma2", "gpt_oss", "deepseek_v32"):
        from kvpoll.harness.servers import cpu_attention, cpu_drafts

        cpu_attention.install(is_sparse=kind == "deepseek_v32")
        cpu_drafts.install()
    if kind in ("deepseek_v3", "deepseek_v32"):
        from sglang.srt.models import deepseek_v2

        deepseek_v2.DeepseekV2AttentionMLA.dispatch_attn_forward_method = lambda *_: (
            deepseek_v2.AttnForwardMethod.MLA
        )
    if kind == "lfm2":
        declare_missing_operators()
        from sglang.srt.models import lfm2

        lfm2.causal_conv1d_fn = _convolve_prompts
        lfm2.causal_conv1d_update = _convolve_tokens


def install_scheduling() -> None:
    """The part of ``install`` that SGLang's scheduler needs with any model."""
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

    for graph in ("cpu", "cuda"):  # DP attention pads idle ranks with this value
        setattr(TorchNativeAttnBackend, f"get_{graph}_graph_seq_len_fill_value", lambda self: 1)
    torch.cuda.Event = _Event  # type: ignore[misc,assignment]
    _replace_allocation_kernels()


class _Event:
    """Stands in for a CUDA event. A CPU has finished its work when the call returns."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def record(self, *_: object) -> None:
        pass

    def synchronize(self, *_: object) -> None:
        pass

    def wait(self, *_: object) -> None:
        pass

    def query(self) -> bool:
        return True


def ignore_pinning() -> None:
    """Ignore requests for pinned memory, which needs a GPU.

    SGLang's LoRA layers make them, and so does DP attention in older releases.
    """

    def unpinned(make: Callable[..., Tensor]) -> Callable[..., Tensor]:
        return lambda *arguments, pin_memory=False, **more: make(*arguments, **more)

    vars(torch).update(tensor=unpinned(torch.tensor), zeros=unpinned(torch.zeros))
    setattr(torch.Tensor, "pin_memory", lambda self, device=None: self)  # noqa: B010


def _replace_allocation_kernels() -> None:
    """Replace the Triton kernels with which SGLang allocates pages up to 0.5.21.

    They are called as ``kernel[grid](...)``.
    """
    from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator

    paged: Any = sys.modules[PagedTokenToKVPoolAllocator.__module__]
    if hasattr(paged, "alloc_decode_naive"):
        return

    def extend(
        prefix_lens: Tensor,
        seq_lens: Tensor,
        last: Tensor,
        free: Tensor,
        out: Tensor,
        _: int,
        page_size: int,
    ) -> None:
        paged.alloc_extend_naive(prefix_lens, seq_lens, last, free, out, page_size, "cpu")

    def decode(seq_lens: Tensor, *rest: Any) -> None:
        extend(seq_lens - 1, seq_lens, *rest)

    paged.alloc_extend_kernel = defaultdict(lambda: extend)
    paged.alloc_decode_kernel = defaultdict(lambda: decode)


def declare_missing_operators() -> None:
    """SGLang's linear attention and Qwen3.5 look these up when they are imported.

    The tiny models never call them.
    """
    for name in (
        "causal_conv1d_fwd",
        "causal_conv1d_update",
        "chunk_gated_delta_rule",
        "fused_gdn_gating",
        "fused_sigmoid_gating_delta_rule_update",
        "fused_qkvzba_split_reshape_cat",
        "fused_sigmoid_mul",
        "fused_qk_gemma_rmsnorm",
        "fused_qk_gemma_rmsnorm_with_gate",
        "fused_qkvzba_split_reshape_cat_contiguous",
    ):
        setattr(torch.ops.sgl_kernel, f"{name}_cpu", None)


def _convolve(x: Tensor, states: Tensor, slot: int, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Continue the causal convolution of one request, whose last inputs are in ``states[slot]``.

    x: [dim, tokens].
    """
    whole = torch.cat([states[slot].to(x.dtype), x], dim=1)
    states[slot] = whole[:, -states.shape[2] :]
    return torch.conv1d(whole[None], weight[:, None], bias, groups=len(x))[0]


def _convolve_prompts(x: Tensor, weight: Tensor, bias: Tensor | None, **batch: Tensor) -> Tensor:
    states = batch["conv_states"]
    outputs = []
    spans = pairwise(batch["query_start_loc"].tolist())
    for request, (begin, end) in enumerate(spans):
        slot = int(batch["cache_indices"][request])
        if not batch["has_initial_state"][request]:
            states[slot] = 0
        outputs.append(_convolve(x[:, begin:end], states, slot, weight, bias))
    return torch.cat(outputs, dim=1)


def _convolve_tokens(
    x: Tensor, states: Tensor, weight: Tensor, bias: Tensor | None, **batch: Tensor
) -> Tensor:
    rows = zip(x, batch["conv_state_indices"].tolist(), strict=True)
    return torch.stack(
        [_convolve(row[:, None], states, slot, weight, bias)[:, 0] for row, slot in rows]
    )
