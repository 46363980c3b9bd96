"""Plain torch attention for drafts, window pools, sparse attention (DSA) and context parallelism.

SGLang's ``torch_native`` backend has none of these. Its AMX backend has the logic, so that one runs
here with its two operators replaced. The DSA indexer is a toy. It keeps its keys in SGLang's real
index pool, so a lost index shows.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch
from torch import Tensor

if TYPE_CHECKING:
    from sglang.srt.model_executor.forward_batch_info import ForwardBatch
    from sglang.srt.model_executor.model_runner import ModelRunner

SELECTED: Final = 32
"""How many earlier tokens the toy indexer lets a query see."""

INDEX_BYTES: Final = 128
"""The key of one token.

A page of the index pool holds the keys of its tokens, and then their scales.
"""

FIRST_LAYER_FROM: Final = "full_attention_layer_id_mapping"
"""The backend asks for the first key of this attribute instead of layer 0, if the pool has it."""


class _Layer(NamedTuple):
    """What is the same for all requests of a call.

    * keys, values: [slots, KV heads, dim].
    * sinks: [heads] or None.
    """

    keys: Tensor
    values: Tensor
    scale: float
    cap: float
    window: int
    sinks: Tensor | None


def install(is_sparse: bool) -> None:
    """Make this the backend that ``--attention-backend torch_native`` selects."""
    from sglang.srt.layers.attention.attention_registry import ATTENTION_BACKENDS
    from sglang.srt.layers.attention.intel_amx_backend import IntelAMXAttnBackend as Backend

    ATTENTION_BACKENDS.update(torch_native=Backend, intel_amx=Backend)
    for name, operator in (("extend", _extend), ("decode", _decode)):
        setattr(torch.ops.sgl_kernel, f"{name}_attention_cpu", None)
        forward = getattr(Backend, f"forward_{name}")
        setattr(Backend, f"forward_{name}", _with_operator(forward, name, operator))
    Backend.forward_extend = _over_cp_ranks(Backend.forward_extend)
    Backend.__init__ = _on_any_stage(Backend.__init__)
    vars(torch.cuda).update(
        synchronize=lambda device=None: None, current_stream=lambda device=None: None
    )
    if is_sparse:
        # SGLang derives DSA's settings from the GPU's generation.
        torch.cuda.get_device_capability = lambda device=None: (9, 0)
        import_module("sglang.srt.layers.attention.dsa.dsa_indexer").Indexer.forward = _index


def _on_any_stage(start: Callable[..., None]) -> Callable[..., None]:
    """Wrap the backend's constructor, so that it works on a later pipeline stage.

    Before SGLang 1.0, it reads the head size from layer 0, which such a stage's window pool lacks.
    """

    def started(backend: object, runner: ModelRunner, *rest: object, **more: object) -> None:
        pool = runner.token_to_kv_pool
        has_layer_zero = 0 in getattr(pool, "layers_mapping", (0,))
        needs_hint = not has_layer_zero and not hasattr(pool, FIRST_LAYER_FROM)
        if needs_hint:
            setattr(pool, FIRST_LAYER_FROM, pool.layers_mapping)
        start(backend, runner, *rest, **more)
        if needs_hint:
            delattr(pool, FIRST_LAYER_FROM)

    return started


def _with_operator(
    forward: Callable[..., Tensor], name: str, operator: Callable[..., None]
) -> Callable[..., Tensor]:
    """The backend's method, which hands the indexer's choice on to the operator."""

    def replaced(
        backend: object, *arguments: object, topk_indices: Tensor | None = None, **more: object
    ) -> Tensor:
        setattr(backend, f"{name}_attention_fwd", lambda *given: operator(topk_indices, *given))
        return forward(backend, *arguments, **more)

    return replaced


def _over_cp_ranks(forward: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """With context parallelism a rank has some of the tokens.

    Attend to all of them, and keep this rank's outputs.
    """
    from sglang.srt.layers.cp.base import get_cp_strategy
    from sglang.srt.layers.cp.utils import is_cp_active

    def gathered(
        backend: object,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        layer: object,
        forward_batch: ForwardBatch,
        *rest: object,
        **more: object,
    ) -> Tensor:
        if not is_cp_active(forward_batch):
            return forward(backend, q, k, v, layer, forward_batch, *rest, **more)
        whole = [
            get_cp_strategy().gather_kv_cache(tensor.contiguous(), forward_batch)
            for tensor in (q, k, v)
        ]
        out = forward(backend, *whole, layer, forward_batch, *rest, **more)
        own: Tensor = get_cp_strategy().shard_hidden_states(out, forward_batch)
        return own

    return gathered


def _extend(
    selected: Tensor | None,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    out: Tensor,
    keys: Tensor,
    values: Tensor,
    *rest: Any,
) -> None:
    """The operator for prompts. After ``selected``, it has the arguments of SGLang's own."""
    _, _, table, rows, lengths, counts, _, _, scale, cap, _, window, _, sinks, *_ = rest
    layer = _Layer(keys, values, scale, cap, window, sinks)
    _attend_batch(layer, selected, q, out, table[rows.long()], lengths, counts)


def _attend_batch(
    layer: _Layer,
    selected: Tensor | None,
    q: Tensor,
    out: Tensor,
    slots: Tensor,
    lengths: Tensor,
    counts: Tensor,
) -> None:
    """Fill ``out``. Each request has a row of ``slots``, a length and a count of queries."""
    first = 0
    for own_slots, length, count in zip(slots, lengths.tolist(), counts.tolist(), strict=True):
        own = slice(first, first + count)
        own_selected = None if selected is None else selected[own]
        out[own] = _attend(layer, q[own], own_slots[:length], own_selected)
        first += count


def _decode(selected: Tensor | None, q: Tensor, keys: Tensor, values: Tensor, *rest: Any) -> None:
    """The operator for one query per request. It also stores the new key and value."""
    _, _, out, k, v, new_slots, _, table, rows, lengths, scale, cap, _, window, _, sinks, *_ = rest
    for cache, new in ((keys, k), (values, v)):
        cache[new_slots] = new.reshape(len(new_slots), *cache.shape[1:]).to(cache.dtype)
    layer = _Layer(keys, values, scale, cap, window, sinks)
    _attend_batch(layer, selected, q, out, table[rows.long()], lengths, torch.ones_like(lengths))


def _attend(layer: _Layer, q: Tensor, slots: Tensor, selected: Tensor | None) -> Tensor:
    """The output for the last tokens of one request.

    * q: [tokens, heads, dim].
    * selected: [tokens, positions] or None.
    """
    queries = torch.arange(len(slots) - len(q), len(slots))[:, None]
    # The slots before the window may belong to another request by now, so they are not read.
    has_window = layer.window > 0
    oldest = max(0, int(queries[0]) - layer.window + 1) if has_window else 0
    positions = torch.arange(oldest, len(slots))
    is_visible = positions <= queries
    if has_window:
        is_visible &= positions > queries - layer.window
    if selected is not None:
        is_visible &= torch.stack([torch.isin(positions, chosen) for chosen in selected])
    grouped = torch.unflatten(q, 1, (layer.keys.shape[1], -1))
    k = layer.keys[slots[oldest:].long()].to(q.dtype)
    v = layer.values[slots[oldest:].long()].to(q.dtype)
    logits = torch.einsum("tghd,pgd->ghtp", grouped, k) * layer.scale
    if layer.cap:
        logits = (logits / layer.cap).tanh() * layer.cap
    logits = logits.where(is_visible, -torch.inf)
    total = logits.logsumexp(-1, keepdim=True)
    if layer.sinks is not None:
        total = total.logaddexp(layer.sinks.to(q.dtype).view(*logits.shape[:2], 1, 1))
    return torch.einsum("ghtp,pgd->tghd", (logits - total).exp(), v).flatten(1, 2)


def _index(
    indexer: object,
    *,
    positions: Tensor,
    forward_batch: ForwardBatch,
    layer_id: int,
    **unused: object,
) -> Tensor:
    """Store a key for each token, and select those with the highest keys.

    Integers, so no rounding can change that.
    """
    from sglang.srt.model_executor.forward_context import get_attn_backend

    backend = get_attn_backend()
    slots = forward_batch.out_cache_loc.long()
    pool = backend.token_to_kv_pool
    table = backend.req_to_token_pool.req_to_token
    pages = pool.index_k_with_scale_buffer[layer_id - pool.start_layer]
    keys = pages[:, : pool.page_size * INDEX_BYTES].unflatten(1, (pool.page_size, INDEX_BYTES))
    own = (forward_batch.input_ids * 37 + positions * 11 + layer_id) % 251 + 1
    keys[slots // pool.page_size, slots % pool.page_size] = own.to(torch.uint8)[:, None]
    rows = forward_batch.req_pool_indices
    selected = torch.full((len(slots), SELECTED), -1)
    is_prompt = forward_batch.forward_mode.is_extend_without_speculative()
    tokens_per_request = forward_batch.extend_seq_lens if is_prompt else len(slots) // len(rows)
    owners = rows.repeat_interleave(tokens_per_request)
    for out, row, position in zip(selected, owners.tolist(), positions.tolist(), strict=True):
        earlier = table[row, :position].long()
        earlier_keys = keys[earlier // pool.page_size, earlier % pool.page_size, 0]
        order = earlier_keys.argsort(descending=True, stable=True)
        best = [position, *order[: SELECTED - 1].tolist()]
        out[: len(best)] = torch.tensor(best)
    return selected
