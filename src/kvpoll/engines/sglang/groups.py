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
from typing import Any, Final, Literal, NamedTuple

from kvpoll.runtime import Layout
from kvpoll.runtime.pools.layout import LAYERS_MAX
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.groups import joined


class State(NamedTuple):
    """How a list of buffers is transferred.

    name: of its groups. split: over TP ranks. "heads": like the attention cache of its model, so by
    KV head, or not at all for MLA. "copies": every rank has the same. "segments": by SGLang's
    description of each tensor.
    is_tail: its page list ends at the last token, and decode may want only the end of it.
    """

    name: str
    split: Literal["heads", "copies", "segments"]
    is_tail: bool = True


KV: Final = State("kv", "heads")
STATES: Final = {
    "swa": State("window", "heads"),
    "dsa": State("index", "copies"),
    "c128_state": State("compressor", "copies", is_tail=False),
    "mamba": State("mamba", "segments", is_tail=False),
}
"""The supported state components, by the values of SGLang's ``StateType``."""


class Buffer(NamedTuple):
    """One buffer. layer: an id that is the same on every rank that has it, unique within
    its list.
    """

    layer: int
    address: int
    nbytes: int
    page_bytes: int


class Heads(NamedTuple):
    """How a model's attention cache is split. total: KV heads over all ranks. order: SGLang's
    ``kv_cache_layout``.
    """

    total: int
    order: str


class Source(NamedTuple):
    """Where SGLang names the pages of a group. component: its place in ``state_indices``; None for
    the KV indices.
    """

    component: int | None
    is_tail: bool = True


class Group(NamedTuple):
    """A group, and the address of each of its layers."""

    layout: Layout
    addresses: dict[int, int]
    source: Source


def buffers(layers: Sequence[int], *columns: Sequence[int]) -> list[Buffer]:
    """Buffers from SGLang's three lists. Those of length 0, of layers that share another's, are
    left out.
    """
    if len(layers) != len(columns[0]):
        text = f"SGLang lists {len(columns[0])} buffers where {len(layers)} are expected"
        raise BadInput(
            f"{text}: this kind of cache is not supported; for windows, "
            "try --disable-hybrid-swa-memory"
        )
    return [
        each for each in map(Buffer._make, zip(layers, *columns, strict=True)) if each.page_bytes
    ]


def paged(
    name: str,
    found: Sequence[Buffer],
    heads: Heads | None,
    page_tokens: int,
    tp: tuple[int, int],
    source: Source,
) -> Iterator[Group]:
    """The groups of one list of buffers. heads: None if every TP rank has the same bytes. Raises
    BadInput.
    """
    for count, page_bytes in enumerate(dict.fromkeys(each.page_bytes for each in found), 1):
        alike = [each for each in found if each.page_bytes == page_bytes]
        own = name if count == 1 else f"{name} {count}"
        # above the ids of attention and Mamba layers
        band = (64 + zlib.crc32(own.encode()) % 2**18) * LAYERS_MAX
        addresses = {band + each.layer: each.address for each in alike}
        pages = min(each.nbytes for each in alike) // page_bytes
        layout = Layout(
            tuple(sorted(addresses)), pages, 1, 1, page_bytes, "uint8", "mla", "NHD", *tp, name=own
        )
        yield Group(
            layout if heads is None else _by_heads(layout, heads, page_tokens), addresses, source
        )


def _by_heads(whole: Layout, heads: Heads, page_tokens: int) -> Layout:
    head_bytes, rest = divmod(whole.page_bytes, page_tokens * max(1, heads.total // whole.tp_size))
    if rest:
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
    """What both sides must have in common for pages in this ``kv_cache_layout``."""
    fixed = (
        ()
        if order in ("nhd", "hnd")
        else ((f"TP size ({order} cannot be resharded)", str(tp_size)),)
    )
    return ("KV cache layout of the attention backend", order), *fixed


def segmented(name: str, args: Any, component: int, tp: tuple[int, int]) -> Iterator[Group]:
    """The groups of a recurrent state, whose pages are its slots. A layer is listed once for each
    of its tensors.

    SGLang describes how the convolution state of a linear attention is split. It does not for
    Mamba-2, whose state is three tensors side by side; a contiguous slice of that would be wrong,
    so it needs equal TP sizes.
    """
    layers, dims = args.state_layer_ids[component], args.state_dim_per_tensor[component]
    # SGLang lists none beside a window pool
    if not layers and (pool := getattr(args, "kvpoll_state_pool", None)):
        layers = pool.get_state_layer_ids()
    blocks = args.state_conv_shard_groups[component] or [None] * len(layers)
    repeats = args.state_slice_outer_counts[component] or [1] * len(layers)
    is_described = bool(dims) and (any(blocks) or len(set(layers)) == len(layers))
    seen, found = Counter[int](), dict[tuple[int, int, int], list[int]]()
    for entry, layer in enumerate(layers):
        seen[layer] += 1
        sizes = args.state_data_lens[component][entry], args.state_item_lens[component][entry]
        found.setdefault((seen[layer], *sizes), []).append(entry)
    for count, ((tensor, nbytes, slot_bytes), entries) in enumerate(found.items(), 1):
        addresses = {
            tensor * LAYERS_MAX + layers[each]: args.state_data_ptrs[component][each]
            for each in entries
        }
        shape = tuple(sorted(addresses)), nbytes // slot_bytes, 1, tp[1], slot_bytes
        layout, first = (
            Layout(*shape, "uint8", "kv", "NHD", *tp, name=f"{name} {count}"),
            entries[0],
        )
        if dims and not dims[first]:  # the same on all ranks
            layout = replace(layout, kind="mla", heads=1)
        elif is_described:
            layout = replace(
                layout,
                segments=_segments(slot_bytes, dims[first], blocks[first], repeats[first], tp[1]),
            )
        if layout.kind == "kv" and not layout.segments:
            layout = replace(
                layout, traits=(("TP size (this Mamba state cannot be resharded)", str(tp[1])),)
            )
        yield Group(layout, addresses, Source(component, False))


def check_complete(args: Any, groups: Sequence[Group]) -> None:
    """Raises BadInput if a state buffer is in no group. Decode would otherwise run on a state that
    was never sent.
    """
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
    """A slot is [repeats, dim, ...], and ``dim`` is this rank's share of each of the blocks.
    Nothing if it is not.
    """
    shares = [each // tp_size for each in blocks] if blocks else [dim]
    is_even = sum(shares) == dim and not any(each % tp_size for each in blocks or ())
    return (
        tuple([share * slot_bytes // (dim * repeats) for share in shares] * repeats)
        if is_even
        else ()
    )


class Pages:
    """Turns SGLang's page lists into those of the pool. sources: one for each group of
    the layout.
    """

    def __init__(self, layout: Layout, sources: Sequence[Source]) -> None:
        self._layout = layout
        self._groups = [
            (group.name, source) for group, source in zip(layout.outline, sources, strict=True)
        ]

    def published(self, kv_indices: Any, state_indices: Any) -> Sequence[int]:
        """Decode: the pages of all groups."""
        found = []
        for name, source in self._groups:
            own = (
                kv_indices if source.component is None else _listed(state_indices[source.component])
            )
            found.append(self._layout.page_list_of(name, own))
        return joined(*found)

    def sent(
        self, wanted: Mapping[str, int], kv_indices: Any, left: int, state_indices: Any
    ) -> Sequence[int]:
        """Prefill: the pages of a chunk that decode wants, which are the last ones of each group.

        left: the prompt's pages from the start of this chunk on. state_indices: None before the
        last chunk.
        """
        found = []
        for name, source in self._groups if any(wanted.values()) else ():
            if source.component is None:
                own = kv_indices[max(0, left - wanted[name]) :]
            else:
                own = () if state_indices is None else _listed(state_indices[source.component])
                own = own[max(0, len(own) - wanted[name]) :] if source.is_tail else own
            found.append(self._layout.page_list_of(name, own))
        return joined(*found)

    def total_bytes(self, wanted: Mapping[str, int]) -> int:
        """The total size, given a number of pages for each group."""
        return sum(
            wanted[group.name] * group.page_bytes * len(group.planes)
            for _, group in self._layout.groups
        )


def _listed(indices: Any) -> Any:
    """The page numbers of one component. Mamba's slot comes as a list that holds an array."""
    if isinstance(indices, list):
        return tuple(map(int, indices))
    return () if indices is None else indices.reshape(-1)
