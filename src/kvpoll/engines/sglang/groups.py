"""The cache groups of an SGLang server beside its attention cache: a draft model's cache, and the
state components.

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


class State(NamedTuple):
    """Describes how a list of buffers is transferred.

    name: the name of its groups.
    split: how the TP ranks share it.
        "heads": like the model's attention cache, so by KV head, or not at all for MLA.
        "copies": every rank has the same bytes.
        "segments": as SGLang describes it for each tensor.
    is_tail: its page list ends at the last token, and decode may want only the end of it.
    """

    name: str
    split: Literal["heads", "copies", "segments"]
    is_tail: bool = True


KV: Final = State(name="kv", split="heads")
STATES: Final = {
    "swa": State(name="window", split="heads"),
    "dsa": State(name="index", split="copies"),
    "c128_state": State(name="compressor", split="copies", is_tail=False),
    "mamba": State(name="mamba", split="segments", is_tail=False),
}
"""The supported state components, by the values of SGLang's ``StateType``."""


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
    is_tail: as in ``State``.
    """

    component: int | None
    is_tail: bool = True


class Group(NamedTuple):
    """Holds a cache group's layout, and the address of each of its layers."""

    layout: Layout
    addresses: dict[int, int]
    source: Source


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

    source = Source(component=component, is_tail=False)
    for number, ((tensor, nbytes, slot_bytes), entries) in enumerate(entries_by_group.items(), 1):
        addresses = {
            tensor * LAYERS_MAX + layers[entry]: args.state_data_ptrs[component][entry]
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
    sent = {address for _, addresses, _ in groups for address in addresses.values()}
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
                indices = _indices_of(source.component, state_indices)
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
                indices = _indices_of(source.component, state_indices)
                if source.is_tail:
                    skipped = max(0, len(indices) - wanted[name])
                    indices = indices[skipped:]
            page_lists.append(self._layout.page_list_of(name, indices))
        return joined(*page_lists)

    def total_bytes(self, wanted: Mapping[str, int]) -> int:
        """Return the total size, given a number of pages for each group."""
        return sum(
            wanted[group.name] * group.page_bytes * len(group.planes)
            for _, group in self._layout.groups
        )


def _indices_of(component: int, state_indices: StateIndices) -> PageIndices:
    """Return one component's indices as a flat list. Mamba's slot comes as an array in a list."""
    indices = None if state_indices is None else state_indices[component]
    if indices is None:
        return ()
    if isinstance(indices, Sequence):
        return tuple(map(int, indices))
    return indices.reshape(-1)
