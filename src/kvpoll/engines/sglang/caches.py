"""SGLang's buffers as a kvpoll pool: the caches of all groups, and the metadata rows. SGLang gives
only addresses.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from io import BytesIO
from types import SimpleNamespace
from typing import Any, Final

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
    buffers,
    check_complete,
    order_traits,
    paged,
    segmented,
)
from kvpoll.engines.sglang.updates import served, was_watched
from kvpoll.engines.weights import stamps, tensors
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.runtime.pools.layout import ELEMENT_BYTES
from kvpoll.spec.source import BadInput

DTYPES: Final = {"bf16": "bfloat16", "fp8_e4m3": "float8_e4m3fn", "fp8_e5m2": "float8_e5m2"}
"""``--kv-cache-dtype`` -> its name in ``Layout``, where that is another one."""

PADDING_DEVICES: Final = ("cpu",)
"""Where SGLang adds empty KV heads until the TP size divides their number. Elsewhere surplus ranks
hold copies.
"""

PLACEHOLDER_BYTES: Final = 64
"""The size of the hidden state in the metadata row of a server without a draft model."""

SPECULATION: Final = (
    "speculative decoding (it sizes DeepSeek-V4's compressor state, so enable MTP on prefill too, "
    "or on neither server)"
)
"""A trait. Without it, the servers would differ only in a page size."""

Planes = dict[tuple[int, str], torch.Tensor]


def weights_of(args: Any, server_args: Any, model: Any, given: dict[str, Any]) -> stamps.Weights:
    """The weights of the model and of its draft, as SGLang has loaded them. A collective."""

    def weights(config: Any, loaded: tensors.Loaded) -> stamps.Weights:
        files = config.model_path, config.revision, server_args.download_dir
        load_format = str(getattr(server_args.load_format, "value", server_args.load_format))
        return stamps.Weights(given, loaded, files, load_format)

    target, loaded = served(is_draft=False)
    if was_watched():
        loaded.sample_parameters(target, args.pp_rank == get_parallel().pp_size - 1)
        loaded.join(get_parallel().world_group)
    found = weights(model, loaded)
    if getattr(args, "kvpoll_draft_pool", None) is not None:
        found.draft = weights(_draft_model(server_args), served(is_draft=True)[1])
    return found


def adopt(
    args: Any, server_args: Any, model: Any, given: dict[str, Any], is_mla: bool
) -> tuple[KVPool, Pages]:
    """The pool of one rank, and where SGLang names the pages of each group. Raises BadInput."""
    parallel = get_parallel()
    weights, traits = _identity(given, model, server_args)
    tp = parallel.attn_tp_rank, parallel.attn_tp_size
    if args.mla_compression_ratios:  # DeepSeek-V4 has buffers of several sizes, and none per layer
        groups, planes = [*_paged(KV, _own(args), None, args, Source(None))], Planes()
        traits += (("KV byte layout", str(getattr(args, "kv_layout", None))),)
        traits += (
            (SPECULATION, "none" if get_spec().speculative_algorithm is None else "a draft"),
        )
    else:
        # SGLang's attention backends share a few cache layouts, so the servers may use different
        # backends.
        order = _order(args.kvpoll_pool)
        attention, planes = _attention(args, model, is_mla, "HND" if order == "hnd" else "NHD")
        groups = [Group(attention, {}, Source(None))]
        traits += order_traits(order, tp[1])
    groups += [*_states(args, model, is_mla), *_draft(args, server_args, given)]
    check_complete(args, groups)
    for layout, addresses, _ in groups:
        planes |= {
            (layer, layout.parts[0]): memory(at, layout.plane_bytes)
            for layer, at in addresses.items()
        }
    layout = replace(
        groups[0].layout,
        more=tuple(each.layout for each in groups[1:]),
        rows=args.aux_data_lens[0] // args.aux_item_lens[0],
        row_bytes=ROW_BYTES
        + identity.DIGEST_BYTES
        + sum(args.aux_item_lens)
        + identity.STAMP_BYTES,
        weights=weights,
        model=f"{model.num_hidden_layers} layers, SGLang {version.__version__}",
        traits=traits,
        stamped=identity.STAMPED,
    )
    return KVPool.adopt(layout, planes), Pages(layout, [each.source for each in groups])


def _identity(given: dict[str, Any], model: Any, server_args: Any) -> identity.Identity:
    files = model.model_path, model.revision, server_args.download_dir
    return identity.identify(given, model.hf_text_config.to_dict(), model.context_len, *files)


def _order(pool: Any) -> str:
    return str(getattr(getattr(pool, "full_kv_pool", pool), "kv_cache_layout", "nhd"))


def _own(args: Any) -> list[Buffer]:
    """The buffers in ``kv_data_ptrs`` that are not the draft's, numbered by position."""
    count = len(args.kv_data_ptrs) - args.num_draft_entries
    return buffers(
        range(count),
        args.kv_data_ptrs[:count],
        args.kv_data_lens[:count],
        args.kv_item_lens[:count],
    )


def _layers(args: Any, count: int) -> list[int]:
    """The ids of this stage's layers, if the model has only one kind."""
    return [*range(args.kvpoll_pool.start_layer, args.kvpoll_pool.start_layer + count)]


def _in_stage(model: Any, layers: Sequence[int]) -> list[int]:
    """Those of the model's layers that this stage has. A window pool's own ``start_layer`` is 0
    before SGLang 1.0.
    """
    if get_parallel().pp_size == 1:
        return list(layers)
    from sglang.srt.distributed import get_pp_indices

    first, end = get_pp_indices(
        model.num_hidden_layers, get_parallel().pp_rank, get_parallel().pp_size
    )
    return [each for each in layers if first <= each < end]


def _paged(
    state: State, found: list[Buffer], heads: Heads | None, args: Any, source: Source
) -> Iterator[Group]:
    tp = get_parallel().attn_tp_rank, get_parallel().attn_tp_size
    return paged(
        state.name, found, heads if state.split == "heads" else None, args.page_size, tp, source
    )


def _heads(pool: Any, configured: int) -> Heads | None:
    """How a pool is split over the TP ranks; None for MLA. configured: the KV heads of
    its model.
    """
    local, size = (
        getattr(getattr(pool, "full_kv_pool", pool), "head_num", None),
        get_parallel().attn_tp_size,
    )
    if local is None or hasattr(getattr(pool, "full_kv_pool", pool), "kv_lora_rank"):
        return None
    has_copies = local == 1 and get_device().device not in PADDING_DEVICES
    return Heads(min(size, configured) if has_copies else local * size, _order(pool))


def _states(args: Any, model: Any, is_mla: bool) -> Iterator[Group]:
    """The groups of the state components, without the buffers that a draft model has added
    to them.
    """
    parallel, drafts = get_parallel(), _draft_state_addresses(args)
    for component, kind in enumerate(args.state_types):
        state = STATES[kind.value]
        if state.split == "segments":
            yield from segmented(
                state.name, args, component, (parallel.attn_tp_rank, parallel.attn_tp_size)
            )
            continue
        count, heads = len(args.state_data_ptrs[component]), None
        layers = _layers(args, count)
        if state.split == "heads" and not args.mla_compression_ratios:
            total = (
                getattr(model.hf_text_config, "swa_num_key_value_heads", None)
                or model.get_total_num_kv_heads()
            )
            heads = None if is_mla else _heads(args.kvpoll_pool.swa_kv_pool, total)
            own = _in_stage(model, model.swa_attention_layer_ids)
            # keys, then values
            layers = own if is_mla else [2 * layer + part for part in (0, 1) for layer in own]
        found = [
            each for each in _state_buffers(args, component, layers) if each.address not in drafts
        ]
        yield from _paged(state, found, heads, args, Source(component, state.is_tail))


def _state_buffers(args: Any, component: int, layers: Sequence[int]) -> list[Buffer]:
    columns = args.state_data_ptrs, args.state_data_lens, args.state_item_lens
    return buffers(layers, *(each[component] for each in columns))


def _draft_state_addresses(args: Any) -> set[int]:
    """The state buffers that only the draft model has. It can share the others with the target."""
    pools: list[Any] = [getattr(args, "kvpoll_draft_pool", None), args.kvpoll_pool]
    draft, target = (
        {*each.get_state_buf_infos()[0]} if hasattr(each, "get_state_buf_infos") else set()
        for each in pools
    )
    return draft - target


def _draft_model(server_args: Any) -> Any:
    spec = get_spec()
    return ModelConfig.from_server_args(
        server_args,
        spec.speculative_draft_model_path,
        spec.speculative_draft_model_revision,
        is_draft_model=True,
    )


def _draft(args: Any, server_args: Any, given: dict[str, Any]) -> Iterator[Group]:
    """The groups of the draft model. They are optional: a draft without its cache only proposes
    worse tokens.
    """
    pool, first = (
        getattr(args, "kvpoll_draft_pool", None),
        len(args.kv_data_ptrs) - args.num_draft_entries,
    )
    if pool is None:
        return
    spec, model = get_spec(), _draft_model(server_args)
    weights, _ = _identity(given, model, server_args)
    traits = (
        ("speculative algorithm", str(spec.speculative_algorithm)),
        ("draft KV dtype", str(pool.dtype)),
    )
    columns = args.kv_data_ptrs, args.kv_data_lens, args.kv_item_lens
    heads = None if args.mla_compression_ratios else _heads(pool, model.get_total_num_kv_heads())
    found = buffers(range(args.num_draft_entries), *(each[first:] for each in columns))
    groups, own = (
        [*_paged(KV._replace(name="draft"), found, heads, args, Source(None))],
        _draft_state_addresses(args),
    )
    for component, kind in enumerate(args.state_types):
        state, listed = (
            STATES[kind.value],
            _state_buffers(args, component, range(len(args.state_data_ptrs[component]))),
        )
        found = [
            each._replace(layer=at)
            for at, each in enumerate(each for each in listed if each.address in own)
        ]
        groups += _paged(
            state._replace(name=f"draft {state.name}"), found, heads, args, Source(component)
        )
    for each in groups:
        layout = replace(
            each.layout, optional=True, weights=weights, traits=each.layout.traits + traits
        )
        yield each._replace(layout=layout)


def _attention(args: Any, model: Any, is_mla: bool, order: Any) -> tuple[Layout, Planes]:
    """SGLang lists the keys of all layers and then their values, or for MLA one latent buffer per
    layer.
    """
    parallel, own = get_parallel(), _own(args)
    count = len(own) // (1 if is_mla else 2)
    dtype = (
        str(model.dtype).removeprefix("torch.")
        if args.kv_cache_dtype_str == "auto"
        else args.kv_cache_dtype_str
    )
    dtype, page_bytes = DTYPES.get(dtype, dtype), args.kv_item_lens[0]
    if dtype not in ELEMENT_BYTES:
        raise BadInput(
            f"--disaggregation-transfer-backend kvpoll does not support: --kv-cache-dtype {dtype}"
        )
    latent = 1, page_bytes // (args.page_size * ELEMENT_BYTES[dtype])
    heads, head_dim = latent if is_mla else (model.get_total_num_kv_heads(), model.head_dim)
    if not is_mla and heads % parallel.attn_tp_size and get_device().device in PADDING_DEVICES:
        heads = (
            page_bytes // (args.page_size * head_dim * ELEMENT_BYTES[dtype]) * parallel.attn_tp_size
        )
    layers = (
        _in_stage(model, model.full_attention_layer_ids)
        if "swa" in args.state_types
        else _layers(args, count)
    )
    layout = Layout(
        tuple(args.kv_layer_ids[:count] or layers),
        args.kv_data_lens[0] // page_bytes,
        args.page_size,
        heads,
        head_dim,
        dtype,
        "mla" if is_mla else "mha",
        order,
        parallel.attn_tp_rank,
        parallel.attn_tp_size,
    )
    sizes = {each.page_bytes for each in own}
    if sizes != {layout.page_bytes} or len(own) != len(layout.planes):
        raise BadInput(
            f"the KV cache has pages of {sorted(sizes)} bytes, and {layout.heads} heads of "
            f"{layout.head_dim} {layout.dtype} make {layout.page_bytes}: "
            "this kind of cache is not supported"
        )
    names = [(layer, part) for part in layout.parts for layer in layout.layers]
    return layout, {
        name: memory(each.address, min(each.nbytes, layout.plane_bytes)).view(getattr(torch, dtype))
        for name, each in zip(names, own, strict=True)
    }


def memory(address: int, nbytes: int, device: str | None = None) -> torch.Tensor:
    """SGLang's memory as uint8 [nbytes], by default on the device of the model. It lives as long as
    the process.
    """
    if (device or get_device().device) == "cpu":
        return torch.frombuffer((ctypes.c_uint8 * nbytes).from_address(address), dtype=torch.uint8)
    interface = {"shape": (nbytes,), "typestr": "|u1", "data": (address, False), "version": 3}
    return torch.as_tensor(
        SimpleNamespace(__cuda_array_interface__=interface), device=f"cuda:{get_device().gpu_id}"
    )


class Rows:
    """SGLang's metadata buffers, in host or GPU memory. A request's row is a piece of each of them.

    hidden_at: the address of the hidden states. Only with a draft model are they longer than
    ``PLACEHOLDER_BYTES``, so the rest of them travels behind all other pieces, where a side without
    a draft leaves it out.
    """

    def __init__(self, args: Any, device: str, hidden_at: int | None = None) -> None:
        self._pieces, self._draft_pieces = list[torch.Tensor](), list[torch.Tensor]()
        for address, nbytes, piece in zip(
            args.aux_data_ptrs, args.aux_data_lens, args.aux_item_lens, strict=True
        ):
            if nbytes:
                rows, cut = memory(address, nbytes, device).view(-1, piece), piece
                if address == hidden_at and piece > PLACEHOLDER_BYTES:
                    cut = PLACEHOLDER_BYTES
                    self._draft_pieces.append(rows[:, cut:])
                self._pieces.append(rows[:, :cut])
        self._sizes = [each.shape[1] for each in (*self._pieces, *self._draft_pieces)]
        self._plain_bytes = sum(self._sizes[: len(self._pieces)])
        self._is_on_host = not any(each.is_cuda for each in self._pieces)
        self._arrays = [
            each.numpy() for each in (*self._pieces, *self._draft_pieces) if self._is_on_host
        ]
        # a call of torch releases the GIL
        self._views = cache(lambda row: [each[row].data for each in self._arrays])

    def start_reading(self, row: int) -> Callable[[], tuple[bytes, bytes]]:
        """Take a copy of a row. The result returns the bytes that every decode needs, and those for
        a draft model.

        On a GPU the copy is queued behind the scheduler's writes, and only the result waits for it.
        """
        if self._is_on_host:
            taken = b"".join(self._views(row))
            return lambda: (taken[: self._plain_bytes], taken[self._plain_bytes :])
        whole = torch.cat([each[row] for each in (*self._pieces, *self._draft_pieces)])
        stream: Any = torch.cuda.current_stream(whole.device)
        with torch.cuda.device(whole.device):
            pinned = torch.empty(len(whole), dtype=torch.uint8, device="cpu", pin_memory=True)
            whole, copied = pinned.copy_(whole, non_blocking=True), stream.record_event()

        def finish() -> tuple[bytes, bytes]:
            copied.synchronize()
            data = whole.numpy().tobytes()
            return data[: self._plain_bytes], data[self._plain_bytes :]

        return finish

    def problem(self, data: bytes) -> str | None:
        """Why prefill's row does not fit this one, or None."""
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
        for buffer, piece in zip(
            (*self._pieces, *self._draft_pieces), torch.split(whole, self._sizes), strict=True
        ):
            buffer[row].copy_(piece, non_blocking=True)
