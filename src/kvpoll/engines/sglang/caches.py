"""Describes SGLang's buffers as a kvpoll pool: the caches of all groups, and the metadata rows.

``KVArgs`` has only addresses and sizes. The shape of a page comes from the KV pools, which
``plugin.note_pool`` attaches to it as ``kvpoll_pool`` and ``kvpoll_draft_pool``.

A *trait* is a named value that both servers must have in common. If it differs, the request fails
with the trait's name and both values.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from io import BytesIO
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Literal

import torch
from sglang import version
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.runtime_context import get_device, get_parallel, get_spec

from kvpoll.engines import identity
from kvpoll.engines.sglang.groups import (
    KV,
    STATES,
    Buffer,
    Group,
    Heads,
    Pages,
    Source,
    State,
    buffer_ids,
    buffers,
    check_complete,
    has_state,
    order_traits,
    paged,
    segmented,
    speculation_trait,
)
from kvpoll.engines.sglang.updates import served, was_watched
from kvpoll.engines.weights import stamps
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.aux_row import STAMP_BYTES
from kvpoll.runtime.pools.layout import ELEMENT_BYTES, ROW_BYTES
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from sglang.srt.disaggregation.base.conn import KVArgs
    from sglang.srt.mem_cache.memory_pool import KVCache
    from sglang.srt.server_args import ServerArgs


DTYPES: Final = {"bf16": "bfloat16", "fp8_e4m3": "float8_e4m3fn", "fp8_e5m2": "float8_e5m2"}
"""``--kv-cache-dtype`` -> its name in ``Layout``, where that is another one."""

PADDING_DEVICES: Final = ("cpu",)
"""Where SGLang adds empty KV heads until the TP size divides their number. Elsewhere surplus ranks
hold copies.
"""

PLACEHOLDER_BYTES: Final = 64
"""The size of the hidden state in the metadata row of a server without a draft model."""

STATE_GETTERS: Final = (
    "get_state_buf_infos",
    "get_compress_tail_buf_infos",
    "get_qsa_pending_state_buf_infos",
    "get_qsa_compressed_state_buf_infos",
)
"""The methods that list those state buffers of a draft which SGLang appends to the target's."""

Planes = dict[tuple[int, str], torch.Tensor]
"""A pool's buffers, by layer and part (such as the keys or the values)."""


def weights_of(
    args: KVArgs, server_args: ServerArgs, model: ModelConfig, given: dict[str, Any]
) -> stamps.Weights:
    """Describe the loaded weights of the model and of its draft. This is a collective."""

    load_format = str(getattr(server_args.load_format, "value", server_args.load_format))
    target, loaded = served(is_draft=False)
    group = None
    if was_watched():
        group = get_parallel().world_group
        is_last_stage = args.pp_rank == get_parallel().pp_size - 1
        loaded.sample_parameters(target, is_last_stage)
        loaded.join(group)
    files = (model.model_path, model.revision, server_args.download_dir)
    weights = stamps.Weights(given, loaded, files, load_format, group)
    if getattr(args, "kvpoll_draft_pool", None) is not None:
        _, loaded_draft = served(is_draft=True)
        weights.draft = stamps.Weights(given, loaded_draft, load_format=load_format)
    return weights


def adopt(
    args: KVArgs, server_args: ServerArgs, model: ModelConfig, given: dict[str, Any], is_mla: bool
) -> tuple[KVPool, Pages]:
    """Return this rank's buffers as a pool, and the mapping of its page lists. Raises BadInput."""
    traits = _identity(given, model) + _stated_traits(args)
    planes: Planes = {}
    if args.mla_compression_ratios:
        # DeepSeek-V4 has buffers of several sizes, and none per layer.
        compressed = KV._replace(sized_by="--page-size and --enable-deepseek-v4-fp4-indexer")
        groups = list(_paged(compressed, _target_buffers(args), heads=None, args=args))
        traits += (
            ("KV byte layout", str(getattr(args, "kv_layout", None))),
            speculation_trait(get_spec().speculative_algorithm),
        )
    elif _has_page_rows(args.kvpoll_pool):
        found = _target_buffers(args, _layers(args, _target_count(args)))
        heads = _heads(args.kvpoll_pool, model.get_total_num_kv_heads())
        groups = list(_page_row_parts(KV, found, heads, args, args.kvpoll_pool))
    elif has_state(args, "block_scale") or has_state(args, "block_scale_swa"):
        # ``Layout`` has no dtype for these elements, so the pages are opaque.
        keys_and_values = _attention_layers(args, model, is_mla) * 2
        found = _target_buffers(args, buffer_ids(keys_and_values))
        groups = list(_paged(KV._replace(split="ranks"), found, heads=None, args=args))
        traits += (("--kv-cache-dtype", args.kv_cache_dtype_str),)
    else:
        # Attention backends share a few cache layouts, so only the layouts have to be equal.
        order = _cache_order(args.kvpoll_pool)
        attention, planes = _attention(args, model, is_mla, "HND" if order == "hnd" else "NHD")
        groups = [Group(layout=attention, addresses={}, source=Source(component=None))]
        traits += order_traits(order, get_parallel().attn_tp_size)
    groups.extend(_states(args, model, is_mla))
    groups.extend(_draft(args, server_args))
    check_complete(args, groups)

    for group in groups:
        for layer, address in group.addresses.items():
            planes[layer, group.layout.parts[0]] = _plane(group, address)
    row_bytes = ROW_BYTES + identity.DIGEST_BYTES + sum(args.aux_item_lens) + STAMP_BYTES
    layout = replace(
        groups[0].layout,
        more=tuple(group.layout for group in groups[1:]),
        rows=args.aux_data_lens[0] // args.aux_item_lens[0],
        row_bytes=row_bytes,
        model=f"{model.num_hidden_layers} layers, SGLang {version.__version__}",
        traits=traits + groups[0].layout.traits,
        stamped=identity.STAMPED,
    )
    pool = KVPool.adopt(layout, planes)
    return pool, Pages(layout, [group.source for group in groups])


def _plane(group: Group, address: int) -> torch.Tensor:
    """Return a group's bytes in the buffer at this address."""
    layout = group.layout
    whole = memory(address, layout.plane_bytes)
    if not layout.stride:
        return whole
    return whole.view(-1, layout.stride)[:, group.offset : group.offset + layout.page_bytes]


def _identity(given: dict[str, Any], model: ModelConfig) -> identity.Traits:
    config = model.hf_text_config.to_dict()
    outer = model.hf_config.to_dict()
    return identity.identify(given, config, model.context_len, outer)


def _stated_traits(args: KVArgs) -> identity.Traits:
    """Return what SGLang asks a backend to compare, from 1.0.2 on."""
    # Prefill samples the first token, and decode continues its watermark.
    watermark = getattr(args, "watermark_policy", None) or "none"
    traits = [("watermark (a digest of --enable-watermark and its options)", watermark)]
    if encoding := getattr(args, "dsa_kv_format", None):
        traits.append(("encoding of the DSA cache (set by the attention backend)", encoding))
    return tuple(traits)


def _attention_pool(pool: KVCache) -> KVCache:
    """Return the full-attention part of a hybrid or MiniMax pool, or else the pool itself."""
    if hasattr(pool, "main_pool"):
        return pool.main_pool
    return getattr(pool, "full_kv_pool", pool)


def _cache_order(pool: KVCache) -> str:
    return str(getattr(_attention_pool(pool), "kv_cache_layout", "nhd"))


def _target_count(args: KVArgs) -> int:
    """Return how many buffers in ``kv_data_ptrs`` are the target's. The draft's follow them."""
    return int(len(args.kv_data_ptrs) - args.num_draft_entries)


def _target_buffers(args: KVArgs, ids: Sequence[int] = ()) -> list[Buffer]:
    """Return the target's buffers in ``kv_data_ptrs``, by default numbered by position."""
    count = _target_count(args)
    return buffers(
        ids or range(count),
        args.kv_data_ptrs[:count],
        args.kv_data_lens[:count],
        args.kv_item_lens[:count],
    )


def _layers(args: KVArgs, count: int) -> list[int]:
    """Return the ids of this stage's layers, if the model has only one kind."""
    return [*range(args.kvpoll_pool.start_layer, args.kvpoll_pool.start_layer + count)]


def _attention_layers(args: KVArgs, model: ModelConfig, is_mla: bool) -> list[int]:
    """Return the ids of this stage's layers that have buffers in ``kv_data_ptrs``."""
    count = _target_count(args) if is_mla else _target_count(args) // 2
    if args.kv_layer_ids:
        return list(args.kv_layer_ids[:count])
    if has_state(args, "swa"):
        return _in_stage(model, model.full_attention_layer_ids)
    return _layers(args, count)


def _in_stage(model: ModelConfig, layers: Sequence[int]) -> list[int]:
    """Return those of the layers that this pipeline stage has.

    A sliding-window pool cannot answer that: its ``start_layer`` is 0 before SGLang 1.0.
    """
    if get_parallel().pp_size == 1:
        return list(layers)
    from sglang.srt.distributed import get_pp_indices

    first, end = get_pp_indices(
        model.num_hidden_layers, get_parallel().pp_rank, get_parallel().pp_size
    )
    return [layer for layer in layers if first <= layer < end]


def _paged(
    state: State,
    found: list[Buffer],
    heads: Heads | None,
    args: KVArgs,
    component: int | None = None,
) -> Iterator[Group]:
    """Yield the groups of a list of buffers.

    heads: applies only to a state that is split by heads.
    component: the list's position in ``state_types``, or None for ``kv_data_ptrs``.
    """
    parallel = get_parallel()
    if state.split == "ranks":
        # Each rank's share counts as one head, in an order that needs equal TP sizes.
        heads = Heads(total=parallel.attn_tp_size, order="a block-scaled cache or draft ring")
    elif state.split == "copies":
        heads = None
    if state.indexing == "ring spans":
        pool = _attention_pool(args.kvpoll_pool)
        ring_size = pool.index_kpool + pool.tail_extra_slots
        found = [buffer._replace(page_bytes=buffer.page_bytes // ring_size) for buffer in found]
    page_tokens = 1 if state.indexing == "request" else args.page_size
    tp = (parallel.attn_tp_rank, parallel.attn_tp_size)
    source = Source(component=component, indexing=state.indexing)
    for group in paged(state.name, found, heads, page_tokens, tp, source):
        layout = group.layout
        if state.sized_by:
            size = (f"size in bytes (set by {state.sized_by})", str(layout.page_bytes))
            layout = replace(layout, traits=(*layout.traits, size))
        yield group._replace(layout=layout)


def _has_page_rows(pool: KVCache) -> bool:
    """Return whether a page holds keys, values and their scales, as in MiniMax's NVFP4 cache."""
    return hasattr(_attention_pool(pool), "is_minimax_m3_nvfp4_main")


def _page_row_parts(
    state: State, found: list[Buffer], heads: Heads | None, args: KVArgs, pool: KVCache
) -> Iterator[Group]:
    """Yield a group for each of the four parts of such a page, so that each is split by heads."""
    main_pool = _attention_pool(pool)
    first_layer = {
        "keys": main_pool.k_buffer[0],
        "key scales": main_pool.k_scale_buffer[0],
        "values": main_pool.v_buffer[0],
        "value scales": main_pool.v_scale_buffer[0],
    }
    if heads is not None:
        heads = heads._replace(order="hnd")
    for name, view in first_layer.items():
        part = state._replace(name=f"{state.name} {name}")
        sized = [buffer._replace(nbytes=view.nbytes, page_bytes=view[0].nbytes) for buffer in found]
        [group] = _paged(part, sized, heads, args)
        yield group._replace(
            layout=replace(group.layout, stride=found[0].page_bytes),
            offset=view.data_ptr() - found[0].address,
        )


def _heads(pool: KVCache, configured: int) -> Heads | None:
    """Return how a pool is split over the TP ranks, or None for MLA.

    configured: the number of KV heads in the model's configuration.
    """
    attention_pool = _attention_pool(pool)
    local_heads = getattr(attention_pool, "head_num", None)
    if local_heads is None or hasattr(attention_pool, "kv_lora_rank"):
        return None
    tp_size = get_parallel().attn_tp_size
    may_be_replicated = local_heads == 1 and get_device().device not in PADDING_DEVICES
    total = min(tp_size, configured) if may_be_replicated else local_heads * tp_size
    return Heads(total=total, order=_cache_order(pool))


def _states(args: KVArgs, model: ModelConfig, is_mla: bool) -> Iterator[Group]:
    """Yield the groups of the state components, without the buffers of a draft model."""
    tp = (get_parallel().attn_tp_rank, get_parallel().attn_tp_size)
    draft_addresses = _draft_state_addresses(args)
    occurrences = Counter[str]()
    for component, kind in enumerate(args.state_types):
        state = _state_of(kind.value, args, is_mla)
        # A draft ring and a corrector ring each have a request row.
        occurrences[state.name] += 1
        if occurrences[state.name] > 1:
            state = state._replace(name=f"{state.name} #{occurrences[state.name]}")
        if state.split == "segments":
            yield from segmented(state.name, args, component, tp)
            continue
        ids = buffer_ids(_state_layers(state, args, component, model, is_mla))
        if draft_addresses:
            # The draft's buffers come last, and ``_draft`` numbers them.
            ids += [0] * (len(args.state_data_ptrs[component]) - len(ids))
        listed = _state_buffers(args, component, ids)
        of_target = [buffer for buffer in listed if buffer.address not in draft_addresses]
        yield from _paged(state, of_target, _state_heads(state, args, model), args, component)


def _state_of(state_type: str, args: KVArgs, is_mla: bool) -> State:
    """Return a row of ``STATES``, adjusted where SGLang uses one type for different layouts."""
    state = STATES[state_type]
    if state_type == "swa" and args.mla_compression_ratios:
        # DeepSeek-V4 also lists its compressors' rings here.
        return state._replace(split="copies", layers="stage")
    if state_type == "swa" and is_mla:
        return state._replace(split="copies", per_layer=1)
    if state_type == "dsa" and has_state(args, "dsa_tail"):
        # Such a model can have linear attention between the layers with an index.
        return state._replace(layers="attention")
    if state_type == "draft_ring" and args.draft_kv_ring_paged:
        # A paged ring belongs to a draft without MLA, so each rank has other heads.
        return state._replace(split="ranks")
    return state


def _state_layers(
    state: State, args: KVArgs, component: int, model: ModelConfig, is_mla: bool
) -> list[int]:
    """Return the layer of each buffer of a state component."""
    count = len(args.state_data_ptrs[component])
    if args.state_layer_ids[component]:
        return list(args.state_layer_ids[component])
    if state.layers == "attention":
        return _attention_layers(args, model, is_mla) * state.per_layer
    if state.layers == "window":
        return _in_stage(model, model.swa_attention_layer_ids) * state.per_layer
    if state.layers == "stage":
        return _layers(args, count)
    return list(range(count))


def _state_heads(state: State, args: KVArgs, model: ModelConfig) -> Heads | None:
    """Return the KV heads of a state component, or None if it is not split by heads."""
    if state.split != "heads":
        return None
    configured = model.get_total_num_kv_heads()
    if state.layers == "window":
        window_heads = getattr(model.hf_text_config, "swa_num_key_value_heads", None)
        return _heads(args.kvpoll_pool.swa_kv_pool, window_heads or configured)
    return _heads(args.kvpoll_pool, configured)


def _state_buffers(args: KVArgs, component: int, layers: Sequence[int]) -> list[Buffer]:
    return buffers(
        layers,
        args.state_data_ptrs[component],
        args.state_data_lens[component],
        args.state_item_lens[component],
    )


def _draft_state_addresses(args: KVArgs) -> set[int]:
    """Return the addresses of the state buffers that the draft does not share with the target."""
    draft_pool = getattr(args, "kvpoll_draft_pool", None)
    return _state_addresses(draft_pool) - _state_addresses(args.kvpoll_pool)


def _state_addresses(pool: KVCache | None) -> set[int]:
    addresses: set[int] = set()
    for name in STATE_GETTERS:
        if hasattr(pool, name):
            addresses.update(getattr(pool, name)()[0])
    return addresses


def _draft_model(server_args: ServerArgs) -> ModelConfig:
    spec = get_spec()
    return ModelConfig.from_server_args(
        server_args,
        spec.speculative_draft_model_path,
        spec.speculative_draft_model_revision,
        is_draft_model=True,
    )


def _draft(args: KVArgs, server_args: ServerArgs) -> Iterator[Group]:
    """Yield the groups of the draft model.

    They are optional, because a draft without its cache only proposes worse tokens.
    """
    pool = getattr(args, "kvpoll_draft_pool", None)
    if pool is None:
        return
    model = _draft_model(server_args)
    traits = (
        ("speculative algorithm", str(get_spec().speculative_algorithm)),
        ("draft KV dtype", str(pool.dtype)),
    )
    heads = None if args.mla_compression_ratios else _heads(pool, model.get_total_num_kv_heads())

    first = _target_count(args)
    kv_buffers = buffers(
        range(args.num_draft_entries),
        args.kv_data_ptrs[first:],
        args.kv_data_lens[first:],
        args.kv_item_lens[first:],
    )
    draft_kv = KV._replace(name="draft")
    if _has_page_rows(pool):
        groups = list(_page_row_parts(draft_kv, kv_buffers, heads, args, pool))
    else:
        groups = list(_paged(draft_kv, kv_buffers, heads, args))

    draft_addresses = _draft_state_addresses(args)
    for component, kind in enumerate(args.state_types):
        state = STATES[kind.value]
        draft_state = state._replace(name=f"draft {state.name}")
        listed = _state_buffers(args, component, range(len(args.state_data_ptrs[component])))
        of_draft = [buffer for buffer in listed if buffer.address in draft_addresses]
        renumbered = [buffer._replace(layer=layer) for layer, buffer in enumerate(of_draft)]
        groups.extend(_paged(draft_state, renumbered, heads, args, component))

    for group in groups:
        layout = replace(group.layout, optional=True, traits=group.layout.traits + traits)
        yield group._replace(layout=layout)


def _kv_dtype(args: KVArgs, model: ModelConfig) -> str:
    """Return the cache's dtype as ``Layout`` names it. Raises BadInput if it is not supported."""
    dtype: str = args.kv_cache_dtype_str
    if dtype == "auto":
        dtype = str(model.dtype).removeprefix("torch.")
    dtype = DTYPES.get(dtype, dtype)
    if dtype not in ELEMENT_BYTES:
        raise BadInput(
            f"--disaggregation-transfer-backend kvpoll does not support: --kv-cache-dtype {dtype} "
            "(SGLang lists no block scales for this model's cache; use fp8_e4m3 or bf16)"
        )
    return dtype


def _attention(
    args: KVArgs, model: ModelConfig, is_mla: bool, order: Literal["NHD", "HND"]
) -> tuple[Layout, Planes]:
    """Return the layout and the buffers of the full-attention cache. Raises BadInput.

    SGLang lists the keys of all layers and then their values, or for MLA one buffer per layer.
    """
    parallel = get_parallel()
    kv_buffers = _target_buffers(args)
    dtype = _kv_dtype(args, model)
    page_bytes = args.kv_item_lens[0]
    elements_per_token = page_bytes // (args.page_size * ELEMENT_BYTES[dtype])
    if is_mla:
        layer_count = len(kv_buffers)
        heads = 1
        head_dim = elements_per_token
    else:
        layer_count = len(kv_buffers) // 2
        heads = model.get_total_num_kv_heads()
        head_dim = model.head_dim
        is_padded = heads % parallel.attn_tp_size != 0 and get_device().device in PADDING_DEVICES
        if is_padded:
            heads = elements_per_token // head_dim * parallel.attn_tp_size

    if "swa" in args.state_types:
        layers = _in_stage(model, model.full_attention_layer_ids)
    else:
        layers = _layers(args, layer_count)
    layout = Layout(
        layers=tuple(args.kv_layer_ids[:layer_count] or layers),
        pages=args.kv_data_lens[0] // page_bytes,
        page_tokens=args.page_size,
        heads=heads,
        head_dim=head_dim,
        dtype=dtype,
        kind="mla" if is_mla else "mha",
        order=order,
        tp_rank=parallel.attn_tp_rank,
        tp_size=parallel.attn_tp_size,
    )
    sizes = {buffer.page_bytes for buffer in kv_buffers}
    if sizes != {layout.page_bytes} or len(kv_buffers) != len(layout.planes):
        raise BadInput(
            f"the KV cache has pages of {sorted(sizes)} bytes, and {layout.heads} heads of "
            f"{layout.head_dim} {layout.dtype} make {layout.page_bytes}: "
            "this kind of cache is not supported"
        )

    names = [(layer, part) for part in layout.parts for layer in layout.layers]
    planes: Planes = {}
    for name, buffer in zip(names, kv_buffers, strict=True):
        as_bytes = memory(buffer.address, min(buffer.nbytes, layout.plane_bytes))
        planes[name] = as_bytes.view(getattr(torch, dtype))
    return layout, planes


def memory(address: int, nbytes: int, device: str | None = None) -> torch.Tensor:
    """Wrap SGLang's memory as a uint8 [nbytes] tensor, by default on the model's device.

    The tensor does not own the memory, which lives as long as the process.
    """
    if (device or get_device().device) == "cpu":
        return torch.frombuffer((ctypes.c_uint8 * nbytes).from_address(address), dtype=torch.uint8)
    interface = {"shape": (nbytes,), "typestr": "|u1", "data": (address, False), "version": 3}
    return torch.as_tensor(
        SimpleNamespace(__cuda_array_interface__=interface), device=f"cuda:{get_device().gpu_id}"
    )


class Rows:
    """Reads and writes SGLang's metadata buffers. A request's row has a piece in each of them.

    hidden_states_address: the address of the hidden states. Only with a draft model are they longer
    than ``PLACEHOLDER_BYTES``, so the rest of them travels behind all other pieces, where a side
    without a draft leaves it out.
    """

    def __init__(self, args: KVArgs, device: str, hidden_states_address: int | None = None) -> None:
        plain_pieces: list[torch.Tensor] = []
        draft_pieces: list[torch.Tensor] = []
        listed = zip(args.aux_data_ptrs, args.aux_data_lens, args.aux_item_lens, strict=True)
        for address, nbytes, piece_bytes in listed:
            if not nbytes:
                continue
            rows = memory(address, nbytes, device).view(-1, piece_bytes)
            if address == hidden_states_address and piece_bytes > PLACEHOLDER_BYTES:
                plain_pieces.append(rows[:, :PLACEHOLDER_BYTES])
                draft_pieces.append(rows[:, PLACEHOLDER_BYTES:])
            else:
                plain_pieces.append(rows)
        self._pieces = plain_pieces + draft_pieces
        self._sizes = [piece.shape[1] for piece in self._pieces]
        self._plain_bytes = sum(self._sizes[: len(plain_pieces)])
        self._is_on_host = not any(piece.is_cuda for piece in plain_pieces)
        # Host rows are copied through memoryviews, because each call of torch releases the GIL.
        self._arrays = [piece.numpy() for piece in self._pieces] if self._is_on_host else []
        self._views = cache(lambda row: [array[row].data for array in self._arrays])

    def start_reading(self, row: int) -> Callable[[], tuple[bytes, bytes]]:
        """Start copying a row, and return a function that returns the copy.

        The copy has two parts: the bytes that every decode needs, and those for a draft model.
        On a GPU it is queued behind the scheduler's writes, and only the function waits for it.
        """
        if self._is_on_host:
            taken = b"".join(self._views(row))
            return lambda: (taken[: self._plain_bytes], taken[self._plain_bytes :])
        whole = torch.cat([piece[row] for piece in self._pieces])
        stream = torch.cuda.current_stream(whole.device)
        with torch.cuda.device(whole.device):
            pinned = torch.empty(len(whole), dtype=torch.uint8, device="cpu", pin_memory=True)
            whole = pinned.copy_(whole, non_blocking=True)
            copied = stream.record_event()

        def finish() -> tuple[bytes, bytes]:
            copied.synchronize()
            data = whole.numpy().tobytes()
            return data[: self._plain_bytes], data[self._plain_bytes :]

        return finish

    def problem(self, data: bytes) -> str | None:
        """Return why prefill's row does not fit this one, or None."""
        if len(data) in (self._plain_bytes, sum(self._sizes)):
            return None
        text = (
            f"metadata row size differs: prefill has {len(data)} bytes, "
            f"decode has {sum(self._sizes)}"
        )
        return f"{text}; run the same version with the same options on both sides"

    def write(self, row: int, data: bytes) -> None:
        """Store prefill's row. What a prefill without a draft model lacks becomes zero.

        On a GPU the copies are only queued, on the stream on which the scheduler reads the row.
        """
        data = data.ljust(sum(self._sizes), b"\0")
        if self._is_on_host:
            with BytesIO(data) as pieces:
                for view in self._views(row):
                    pieces.readinto(view)
            return
        with torch.cuda.device(self._pieces[0].device):
            whole = torch.frombuffer(bytearray(data), dtype=torch.uint8).pin_memory()
        for buffer, piece in zip(self._pieces, torch.split(whole, self._sizes), strict=True):
            buffer[row].copy_(piece, non_blocking=True)
