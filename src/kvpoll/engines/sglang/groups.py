"""Describes SGLang's state components as cache groups, and maps their page lists.

SGLang lists buffers in ``KVArgs``, and gives each request one list of page numbers for
``kv_data_ptrs`` and one for each state component. The buffers of one list that have the same page
size become one group. ``STATES`` describes the components that kvpoll transfers; any other is
refused.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, TypeAlias

from kvpoll.runtime import Layout
from kvpoll.runtime.pools.layout import LAYERS_MAX
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.groups import joined

if TYPE_CHECKING:
    import numpy as np
    import torch
    from numpy.typing import NDArray
    from sglang.srt.disaggregation.base.conn import KVArgs


PageIndices: TypeAlias = "NDArray[np.int32] | torch.Tensor | Sequence[int]"
"""Page numbers as SGLang passes them: a NumPy array, a tensor or a list, depending on the path."""

StateIndices: TypeAlias = "Sequence[PageIndices | None] | None"
"""A list with the ``PageIndices`` of each state component, or None if there are none to pass."""


Indexing = Literal["prompt", "window", "request", "ring spans"]
"""What the indices of a list of buffers stand for.

"prompt": one page for each page of the prompt. Decode needs only those that it has not cached.
"window": the prompt's last pages. Decode may need fewer than prefill has.
"request": rows that belong to the request. Both sides list equally many.
"ring spans": no indices, but the bounds of the live rows in the request's ring (``_ring_rows``).
"""


class State(NamedTuple):
    """Describes how a list of buffers is transferred.

    name: the name of its groups.
    split: how the TP ranks share it.
        "heads": like the model's attention cache, so by KV head, or not at all for MLA.
        "copies": every rank has the same bytes.
        "segments": as SGLang describes it for each tensor.
        "ranks": in a way that SGLang does not describe, so the TP sizes must be equal.
    indexing: see ``Indexing``.
    layers: the layers that have its buffers, if SGLang lists no ids. Pipeline stages need them.
        "attention", "window": this stage's layers with full attention, or with a window.
        "stage": consecutive layers from the stage's first one.
        "none": the buffers belong to no layer, and only one stage has them.
    per_layer: the number of buffers of an "attention" or "window" layer, such as key and value.
    sized_by: the setting that decides its page size. An error names it if the servers differ.
    """

    name: str
    split: Literal["heads", "copies", "segments", "ranks"]
    indexing: Indexing
    layers: Literal["attention", "window", "stage", "none"] = "stage"
    per_layer: int = 1
    sized_by: str = ""


KV: Final = State(name="kv", split="heads", indexing="prompt")
STATES: Final = {
    "mamba": State(name="mamba", split="segments", indexing="request"),
    "swa": State(name="window", split="heads", indexing="window", layers="window", per_layer=2),
    # DeepSeek's sparse attention has an index. GLM's variant pools its keys, and keeps the keys
    # and scores of the unfinished pool in a ring.
    "dsa": State(name="index", split="copies", indexing="prompt", sized_by="--enable-fp4-indexer"),
    "dsa_tail": State(
        name="pooling tail", split="copies", indexing="ring spans", layers="attention", per_layer=2
    ),
    # Qwen's sparse attention has the same two parts.
    "qsa_compressed": State(
        name="compressed keys", split="copies", indexing="prompt", sized_by="--qsa-indexer-dtype"
    ),
    "qsa_pending": State(
        name="pending keys",
        split="copies",
        indexing="request",
        sized_by="--speculative-num-draft-tokens",
    ),
    # MiniMax-M3 lists only its sparse layers in ``kv_data_ptrs``.
    "minimax_index_k": State(name="index keys", split="copies", indexing="prompt"),
    "minimax_dense_kv": State(name="dense layers", split="heads", indexing="prompt"),
    # DeepSeek-V4 keeps the tokens that it has not compressed yet.
    "c128_state": State(name="compressor", split="copies", indexing="request"),
    # An MXFP8 or FP4 cache has scales beside its keys and values.
    "block_scale": State(
        name="full scales", split="ranks", indexing="prompt", layers="attention", per_layer=2
    ),
    "block_scale_swa": State(
        name="window scales", split="ranks", indexing="window", layers="window", per_layer=2
    ),
    # DFlash and DSpark drafts keep a window, and its first valid position in a request row.
    "draft_ring": State(name="draft ring", split="copies", indexing="request", layers="none"),
    "corrector_ring": State(
        name="corrector ring", split="copies", indexing="request", layers="none"
    ),
    "request_row": State(name="request row", split="copies", indexing="request", layers="none"),
}
"""The state components that SGLang has on CUDA, by the values of its ``StateType``."""


class Buffer(NamedTuple):
    """Describes one of SGLang's buffers.

    layer: an id that is unique within its list, and the same on every rank that has the buffer.
    """

    layer: int
    address: int
    nbytes: int
    page_bytes: int


class Heads(NamedTuple):
    """Describes how a model's attention cache is split.

    total: the number of KV heads over all ranks.
    order: SGLang's ``kv_cache_layout``.
    """

    total: int
    order: str


class Source(NamedTuple):
    """Identifies the list in which SGLang passes the pages of a group.

    component: the position in ``state_indices``, or None for ``kv_indices``.
    indexing: see ``Indexing``.
    """

    component: int | None
    indexing: Indexing = "prompt"


class Group(NamedTuple):
    """Holds a cache group's layout, and the address of each of its layers.

    offset: where the group's bytes begin in a page that it shares with other groups. The size of
        that page is the layout's ``stride``.
    """

    layout: Layout
    addresses: dict[int, int]
    source: Source
    offset: int = 0


def has_state(args: KVArgs, name: str) -> bool:
    """Return whether the model has a state component with this value of ``StateType``."""
    return any(kind.value == name for kind in args.state_types)


def buffers(
    layers: Sequence[int], addresses: Sequence[int], sizes: Sequence[int], page_sizes: Sequence[int]
) -> list[Buffer]:
    """Combine SGLang's parallel lists, whose sizes are in bytes. Raises BadInput."""
    if len(layers) != len(addresses):
        raise BadInput(
            f"SGLang lists {len(addresses)} buffers where {len(layers)} are expected: "
            "this kind of cache is not supported; for windows, try --disable-hybrid-swa-memory"
        )
    listed = map(Buffer._make, zip(layers, addresses, sizes, page_sizes, strict=True))
    # A layer that shares another layer's buffer is listed with a size of 0.
    return [buffer for buffer in listed if buffer.page_bytes]


def buffer_ids(layers: Sequence[int]) -> list[int]:
    """Give each buffer an id of its own, given its layer.

    If SGLang lists all keys and then all values, keys get even ids and values odd ones.
    """
    per_layer = max(Counter(layers).values(), default=1)
    listed = Counter[int]()
    ids = []
    for layer in layers:
        ids.append(per_layer * _bounded(layer) + listed[layer])
        listed[layer] += 1
    return ids


def _bounded(layer: int) -> int:
    """Fit a layer id into a layout. SGLang gives ids just below 2^32 to buffers of no layer."""
    return layer % LAYERS_MAX


def paged(
    name: str,
    found: Sequence[Buffer],
    heads: Heads | None,
    page_tokens: int,
    tp: tuple[int, int],
    source: Source,
) -> Iterator[Group]:
    """Yield one group for each page size in a list of buffers. Raises BadInput.

    heads: None if every TP rank has the same bytes.
    tp: the TP rank and the TP size.
    """
    tp_rank, tp_size = tp
    page_sizes = dict.fromkeys(buffer.page_bytes for buffer in found)
    for number, page_bytes in enumerate(page_sizes, 1):
        members = [buffer for buffer in found if buffer.page_bytes == page_bytes]
        group_name = name if number == 1 else f"{name} {number}"
        # The name selects a range of layer ids, above those of attention and Mamba layers.
        first_id = (64 + zlib.crc32(group_name.encode()) % 2**18) * LAYERS_MAX
        addresses = {first_id + buffer.layer: buffer.address for buffer in members}
        # A page is opaque here. The kind "mla" means that every TP rank has all of it.
        layout = Layout(
            name=group_name,
            layers=tuple(sorted(addresses)),
            pages=min(buffer.nbytes for buffer in members) // page_bytes,
            page_tokens=1,
            heads=1,
            head_dim=page_bytes,
            dtype="uint8",
            kind="mla",
            order="NHD",
            tp_rank=tp_rank,
            tp_size=tp_size,
        )
        if heads is not None:
            layout = _by_heads(layout, heads, page_tokens)
        yield Group(layout=layout, addresses=addresses, source=source)


def _by_heads(whole: Layout, heads: Heads, page_tokens: int) -> Layout:
    """Divide opaque pages into tokens and heads, so that they can be resharded."""
    local_heads = max(1, heads.total // whole.tp_size)
    head_bytes, remainder = divmod(whole.page_bytes, page_tokens * local_heads)
    if remainder:
        text = (
            f"pages of {whole.page_bytes} bytes do not hold {page_tokens} tokens of {heads.total} "
            "KV heads"
        )
        raise BadInput(f"cache group {whole.name!r}: {text}: this kind of cache is not supported")
    return replace(
        whole,
        page_tokens=page_tokens,
        heads=heads.total,
        head_dim=head_bytes,
        kind="kv",
        order="HND" if heads.order == "hnd" else "NHD",
        traits=order_traits(heads.order, whole.tp_size),
    )


def order_traits(order: str, tp_size: int) -> tuple[tuple[str, str], ...]:
    """Return what both sides must have in common for pages in this ``kv_cache_layout``."""
    traits = [("KV cache layout of the attention backend", order)]
    if order not in ("nhd", "hnd"):
        traits.append((f"TP size ({order} cannot be resharded)", str(tp_size)))
    return tuple(traits)


def speculation_trait(algorithm: str | None) -> tuple[str, str]:
    """Return the trait by which two DeepSeek-V4 servers must agree on speculative decoding.

    Without it, the error would show only that two page sizes differ.
    """
    name = (
        "speculative decoding (it sizes DeepSeek-V4's compressor state, so enable MTP on prefill "
        "too, or on neither server)"
    )
    return name, "none" if algorithm is None else "a draft"


def segmented(name: str, args: KVArgs, component: int, tp: tuple[int, int]) -> Iterator[Group]:
    """Yield the groups of a recurrent state, whose pages are its slots.

    SGLang describes how the convolution state of a linear attention is split. It does not for
    Mamba-2, whose state is three tensors side by side; a contiguous slice of that would be wrong,
    so it needs equal TP sizes.
    """
    tp_rank, tp_size = tp
    layers = args.state_layer_ids[component]
    dims = args.state_dim_per_tensor[component]
    # SGLang lists no layer ids if the model also has a sliding-window pool.
    if not layers and (pool := getattr(args, "kvpoll_state_pool", None)):
        layers = pool.get_state_layer_ids()
    blocks = args.state_conv_shard_groups[component] or [None] * len(layers)
    repeats = args.state_slice_outer_counts[component] or [1] * len(layers)
    has_one_tensor_per_layer = len(set(layers)) == len(layers)
    is_described = bool(dims) and (any(blocks) or has_one_tensor_per_layer)

    # A layer is listed once for each of its tensors. The n-th tensors of equal size form a group.
    tensors_seen = Counter[int]()
    entries_by_group: dict[tuple[int, int, int], list[int]] = {}
    for entry, layer in enumerate(layers):
        tensors_seen[layer] += 1
        nbytes = args.state_data_lens[component][entry]
        slot_bytes = args.state_item_lens[component][entry]
        entries_by_group.setdefault((tensors_seen[layer], nbytes, slot_bytes), []).append(entry)

    source = Source(component=component, indexing="request")
    for number, ((tensor, nbytes, slot_bytes), entries) in enumerate(entries_by_group.items(), 1):
        addresses = {
            tensor * LAYERS_MAX + _bounded(layers[entry]): args.state_data_ptrs[component][entry]
            for entry in entries
        }
        # Each rank's share of a slot counts as one head.
        layout = Layout(
            name=f"{name} {number}",
            layers=tuple(sorted(addresses)),
            pages=nbytes // slot_bytes,
            page_tokens=1,
            heads=tp_size,
            head_dim=slot_bytes,
            dtype="uint8",
            kind="kv",
            order="NHD",
            tp_rank=tp_rank,
            tp_size=tp_size,
        )
        first = entries[0]
        is_replicated = dims and not dims[first]
        if is_replicated:
            layout = replace(layout, kind="mla", heads=1)
        elif is_described:
            segments = _segments(slot_bytes, dims[first], blocks[first], repeats[first], tp_size)
            layout = replace(layout, segments=segments)
        if not is_replicated and not layout.segments:
            same_tp_size = ("TP size (this Mamba state cannot be resharded)", str(tp_size))
            layout = replace(layout, traits=(same_tp_size,))
        yield Group(layout=layout, addresses=addresses, source=source)


def check_complete(args: KVArgs, groups: Sequence[Group]) -> None:
    """Raise BadInput if a state buffer is in no group. Decode would run on an unsent state."""
    sent = {address for group in groups for address in group.addresses.values()}
    for component, kind in enumerate(args.state_types):
        listed = zip(args.state_data_ptrs[component], args.state_item_lens[component], strict=True)
        if any(size and address not in sent for address, size in listed):
            raise BadInput(
                f"kvpoll cannot map all buffers of this model's {kind.value} state; "
                "use another transfer backend"
            )


def _segments(
    slot_bytes: int, dim: int, blocks: Sequence[int] | None, repeats: int, tp_size: int
) -> tuple[int, ...]:
    """Return the sizes in bytes of a slot's segments, or () if the ranks do not share it evenly.

    A slot has the shape [repeats, dim, ...]. ``dim`` holds this rank's share of each block.
    """
    shares = [dim]
    if blocks:
        shares = [block // tp_size for block in blocks]
        if sum(shares) != dim or any(block % tp_size for block in blocks):
            return ()
    sizes = [share * slot_bytes // (dim * repeats) for share in shares]
    return tuple(sizes * repeats)


class Pages:
    """Turns SGLang's page lists into those of the pool, given a source for each group."""

    def __init__(self, layout: Layout, sources: Sequence[Source]) -> None:
        self._layout = layout
        self._groups = [
            (group.name, source) for group, source in zip(layout.outline, sources, strict=True)
        ]

    def published(self, kv_indices: PageIndices, state_indices: StateIndices) -> Sequence[int]:
        """Return the pages of all groups, as decode publishes them."""
        page_lists = []
        for name, source in self._groups:
            if source.component is None:
                indices = kv_indices
            else:
                indices = _indices_of(source, state_indices)
                if source.indexing == "prompt":
                    # For some components, SGLang also lists the pages of decode's cached prefix.
                    # Other requests share those, so they must not be written.
                    indices = _last(len(kv_indices), indices)
            page_lists.append(self._layout.page_list_of(name, indices))
        return joined(*page_lists)

    def sent(
        self,
        wanted: Mapping[str, int],
        kv_indices: PageIndices,
        left: int,
        state_indices: StateIndices,
    ) -> Sequence[int]:
        """Return the pages of a chunk that prefill sends. Decode wants the last ones of each group.

        wanted: the number of pages that decode has published, by group.
        left: the number of the prompt's pages from the start of this chunk on.
        state_indices: None before the last chunk.
        """
        if not any(wanted.values()):
            return joined()
        page_lists = []
        for name, source in self._groups:
            if source.component is None:
                skipped = max(0, left - wanted[name])
                indices = kv_indices[skipped:]
            else:
                indices = _indices_of(source, state_indices)
                if source.indexing in ("prompt", "window"):
                    indices = _last(wanted[name], indices)
            page_lists.append(self._layout.page_list_of(name, indices))
        return joined(*page_lists)

    def total_bytes(self, wanted: Mapping[str, int]) -> int:
        """Return the total size, given a number of pages for each group."""
        return sum(
            wanted[group.name] * group.page_bytes * len(group.planes)
            for _, group in self._layout.groups
        )


def _last(count: int, indices: PageIndices) -> PageIndices:
    return indices[max(0, len(indices) - count) :]


def _indices_of(source: Source, state_indices: StateIndices) -> PageIndices:
    """Return the page numbers of a state component as a flat list."""
    if state_indices is None or source.component is None:
        return ()
    indices = state_indices[source.component]
    if indices is None or not len(indices):
        return ()
    if source.indexing == "ring spans":
        return _ring_rows(indices)
    if isinstance(indices, Sequence):  # Mamba's slot comes as an array in a list.
        return tuple(map(int, indices))
    return indices.reshape(-1)


def _ring_rows(spans: PageIndices) -> Sequence[int]:
    """Return the live rows of a request's ring, oldest first. They may wrap around its end.

    Each row is a page, because speculative decoding lengthens the ring, possibly on only one side.
    """
    request, start, count, wrapped_start, wrapped_count, ring_size = map(int, spans)
    rows = [*range(start, start + count), *range(wrapped_start, wrapped_start + wrapped_count)]
    return tuple(request * ring_size + row for row in rows)
