"""SGLang's buffers as a kvpoll pool: the KV cache, Mamba's state and the metadata rows. SGLang gives only addresses."""

from __future__ import annotations

import ctypes
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final

import torch
from sglang import version
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.runtime_context import get_device, get_parallel

from kvpoll.engines import identity
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.runtime.pools.layout import ELEMENT_BYTES, LAYERS_MAX
from kvpoll.spec.source import BadInput

DTYPES: Final = {"bf16": "bfloat16", "fp8_e4m3": "float8_e4m3fn", "fp8_e5m2": "float8_e5m2"}
"""``--kv-cache-dtype`` -> its name in ``Layout``, where that is another one."""

PADDING_DEVICES: Final = ("cpu",)
"""Where SGLang adds empty KV heads until the TP size divides their number. Elsewhere surplus ranks hold copies."""

Planes = dict[tuple[int, str], torch.Tensor]


def adopt(args: Any, server_args: Any, given: dict[str, Any], is_mla: bool) -> KVPool:
    """The pool of one rank. Each tensor of Mamba's state is a further group, whose pages are the state slots."""
    model = ModelConfig.from_server_args(server_args)
    files = model.model_path, model.revision, server_args.download_dir
    weights, traits = identity.identify(given, model.hf_text_config.to_dict(), model.context_len, *files)
    # SGLang's attention backends share a few cache layouts, so the servers may use different backends.
    order = getattr(getattr(args.kvpoll_pool, "full_kv_pool", args.kvpoll_pool), "kv_cache_layout", "nhd")
    layout, planes = _attention(args, model, is_mla, "HND" if order == "hnd" else "NHD")
    more = {"KV cache layout of the attention backend": str(order)}
    if args.state_types or order not in ("nhd", "hnd"):
        more[f"TP size ({'Mamba state' if args.state_types else order} cannot be resharded)"] = str(layout.tp_size)
    states = list(_states(args, layout))
    for _, buffers in states:
        planes |= buffers
    layout = replace(
        layout, more=tuple(group for group, _ in states), rows=args.aux_data_lens[0] // args.aux_item_lens[0],
        row_bytes=ROW_BYTES + identity.DIGEST_BYTES + sum(args.aux_item_lens), weights=weights,
        model=f"{model.num_hidden_layers} layers, SGLang {version.__version__}", traits=(*traits, *more.items()),
    )  # fmt: skip
    return KVPool.adopt(layout, planes)


def _attention(args: Any, model: Any, is_mla: bool, order: Any) -> tuple[Layout, Planes]:
    """SGLang lists the keys of all layers and then their values, or for MLA one latent buffer per layer."""
    parallel, count = get_parallel(), len(args.kv_data_ptrs) // (1 if is_mla else 2)
    dtype = str(model.dtype).removeprefix("torch.") if args.kv_cache_dtype_str == "auto" else args.kv_cache_dtype_str
    dtype, page_bytes = DTYPES.get(dtype, dtype), args.kv_item_lens[0]
    if dtype not in ELEMENT_BYTES:
        raise BadInput(f"--disaggregation-transfer-backend kvpoll does not support: --kv-cache-dtype {dtype}")
    latent = 1, page_bytes // (args.page_size * ELEMENT_BYTES[dtype])
    heads, head_dim = latent if is_mla else (model.get_total_num_kv_heads(), model.head_dim)
    if not is_mla and heads % parallel.attn_tp_size and get_device().device in PADDING_DEVICES:
        heads = page_bytes // (args.page_size * head_dim * ELEMENT_BYTES[dtype]) * parallel.attn_tp_size
    first = args.kvpoll_pool.start_layer
    layout = Layout(
        tuple(args.kv_layer_ids[:count] or range(first, first + count)), args.kv_data_lens[0] // page_bytes,
        args.page_size, heads, head_dim, dtype, "mla" if is_mla else "mha", order, parallel.attn_tp_rank,
        parallel.attn_tp_size,
    )  # fmt: skip
    if {*args.kv_item_lens} != {layout.page_bytes} or len(args.kv_data_ptrs) != len(layout.planes):
        raise BadInput(
            f"the KV cache has pages of {sorted({*args.kv_item_lens})} bytes, and {layout.heads} heads of "
            f"{layout.head_dim} {layout.dtype} make {layout.page_bytes}: this kind of cache is not supported"
        )
    names = [(layer, part) for part in layout.parts for layer in layout.layers]
    buffers = zip(names, args.kv_data_ptrs, args.kv_data_lens, strict=True)
    return layout, {
        name: memory(address, min(nbytes, layout.plane_bytes)).view(getattr(torch, dtype))
        for name, address, nbytes in buffers
    }


def _states(args: Any, like: Layout) -> Iterator[tuple[Layout, Planes]]:
    """The groups of Mamba's state. A layer is listed once for each of its tensors; a rank's slot is copied whole."""
    if not args.state_types:
        return
    seen, groups = Counter[int](), defaultdict(list)
    columns = args.state_layer_ids[0], args.state_data_ptrs[0], args.state_data_lens[0], args.state_item_lens[0]
    for layer, address, nbytes, slot_bytes in zip(*columns, strict=True):
        seen[layer] += 1
        groups[seen[layer], nbytes, slot_bytes].append((seen[layer] * LAYERS_MAX + layer, address))
    for (_, nbytes, slot_bytes), buffers in groups.items():
        layers, tp = tuple(sorted(layer for layer, _ in buffers)), (like.tp_rank, like.tp_size)
        group = Layout(layers, nbytes // slot_bytes, 1, like.tp_size, slot_bytes, "uint8", "kv", "NHD", *tp)
        yield group, {(layer, "kv"): memory(address, nbytes) for layer, address in buffers}


def state_pages(layout: Layout, state_indices: Any) -> list[int]:
    """The pages of a request's state. state_indices: SGLang's, whose first component is the Mamba slot."""
    return [first + int(state_indices[0][0]) for first, _ in layout.groups[1:]]


def memory(address: int, nbytes: int, device: str | None = None) -> torch.Tensor:
    """SGLang's memory as uint8 [nbytes], by default on the device of the model. It lives as long as the process."""
    if (device or get_device().device) == "cpu":
        return torch.frombuffer((ctypes.c_uint8 * nbytes).from_address(address), dtype=torch.uint8)
    interface = {"shape": (nbytes,), "typestr": "|u1", "data": (address, False), "version": 3}
    return torch.as_tensor(SimpleNamespace(__cuda_array_interface__=interface), device=f"cuda:{get_device().gpu_id}")


class Rows:
    """SGLang's metadata buffers, in host or GPU memory. A request's row is a piece of each of them."""

    def __init__(self, args: Any, device: str) -> None:
        places = zip(args.aux_data_ptrs, args.aux_data_lens, args.aux_item_lens, strict=True)
        self._buffers = [memory(address, nbytes, device).view(-1, piece) for address, nbytes, piece in places if nbytes]

    def read(self, row: int) -> bytes:
        """The bytes of a row. On a GPU this follows the scheduler's writes, which use the same stream."""
        return torch.cat([each[row] for each in self._buffers]).cpu().numpy().tobytes()

    def write(self, row: int, data: bytes) -> None:
        """Store what ``read`` has returned on prefill."""
        whole = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        pieces = torch.split(whole, [each.shape[1] for each in self._buffers])
        for buffer, piece in zip(self._buffers, pieces, strict=True):
            buffer[row].copy_(piece)
