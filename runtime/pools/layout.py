"""How one rank's KV cache lies in memory: pages of planes, then aux rows, by byte offset.

A *plane* is one buffer of one layer: its keys, its values, both side by side, or for MLA its latent
vectors. A page of it holds ``page_tokens`` tokens of the heads that this TP rank keeps, as
``[tokens, heads, head_dim]`` (order "NHD") or ``[heads, tokens, head_dim]`` ("HND", where the slice
of a head is one piece). A pool that is made here has its planes end to end, in order of layers,
keys before values, and the aux rows behind them. Memory that an engine has allocated may lie
otherwise: ``offsets`` says where each plane begins, and ``stride`` how far apart its pages are.
If the engine keeps all layers of a page together, the stride is the size of them all.

A cache can have several *groups* (``statemachine/groups.py``): the layout itself, and further
layouts in ``more``. Each has its own pages, page size and way of splitting over TP ranks. Page
numbers run on from one group to the next.

A Layout travels in the descriptor that decode publishes, so it is plain data, and what arrives is
checked.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from numbers import Integral
from typing import Final, Literal, NamedTuple

import msgspec

from kvpoll.runtime.pools.axes import AXES_MAX, Geometry
from kvpoll.runtime.pools.page_list import are_below, page_list, shifted
from kvpoll.spec.source import BadInput, nearest
from kvpoll.statemachine.groups import PageGroup, Pages

ELEMENT_BYTES: Final = {
    "float16": 2,
    "bfloat16": 2,
    "float32": 4,
    "float8_e4m3fn": 1,
    "float8_e5m2": 1,
    "int8": 1,
    "uint8": 1,
}
"""Bytes of one element; the names are those of torch's dtypes."""

LAYERS_MAX: Final = 4096
COUNT_MAX: Final = 2**31 - 1  # Page numbers travel as int32 in every engine.
BYTES_MAX: Final = 2**60
MODEL_CHARS_MAX: Final = 256
TRAITS_MAX: Final = 32
GROUPS_MAX: Final = 1024
SEGMENTS_MAX: Final = 1024

ROW_BYTES: Final = 64
"""Size of an aux row without a payload."""

PAYLOAD_BYTES: Final = 256
"""Room for a payload that ``with_payload_room`` adds."""

MAGIC: Final = b"KVL"
VERSION: Final = 2

DISTINCT_HEADS: Final = "distinct KV heads"
"""A trait that corrects ``heads`` in a group with one head per rank. vLLM's adapter of 0.10.0
gives such a group the model's number instead of the layers'.
"""

BLOCK_SIZE: Final = "block size (--block-size)"
"""A trait that is compared only if one side has no ``block_pages``."""

PAGE_RATIO_MAX: Final = 512
"""The most pages of prefill that may fill one of decode. Each adds to the size of a plan."""


PARTS: Final = {"mha": ("k", "v"), "kv": ("kv",), "mla": ("latent",)}
"""Planes of one layer, by kind of layout."""


class Plane(NamedTuple):
    """One buffer of one layer. layer: global layer id. part: one of ``PARTS``."""

    layer: int
    part: str


@dataclass(frozen=True)
class Layout:
    """The layout of one rank's KV cache. Immutable. Raises BadInput if the fields contradict each
    other.

    Shape:
    * layers: the global ids of this PP stage's layers, ascending.
    * pages, page_tokens: pages in each plane, and tokens in each page.
    * heads: the model's KV heads over all TP ranks; 1 for "mla".
    * head_dim: elements of one head of one token. For "kv", key and value together; for "mla", the
      latent vector with its RoPE part.
    * dtype: a key of ``ELEMENT_BYTES``.
    * kind: "mha" (a key and a value plane for each layer), "kv" (both in one plane) or "mla" (one
      latent plane).
    * order: "NHD" for pages of [tokens, heads, head_dim], "HND" for [heads, tokens, head_dim].
    * tp_rank, tp_size: this rank's slice of the heads. If tp_size exceeds heads, neighboring ranks
      replicate a head.
    * rows: the number of aux rows; 0 on both sides if only KV is sent. On decode, a request holds
      one from ``publish`` until its pages are free, and waits if there is none. On prefill, the
      last write to each decode rank holds one until it has ended, and the last quarter is kept for
      decode ranks that hold none.
    * row_bytes: the size of an aux row, which may differ between the sides. Bytes beyond the first
      64 hold the payload and the stamp. With the default, ``KVPool.adopt`` and an endpoint's own
      pool add 256 bytes for them.

    Filled in by kvpoll:
    * offsets, stride, rows_at: in bytes, the start of each plane, the distance between pages, and
      the start of the aux rows.
    * tensor_shape: the shape of a plane's tensor.

    Settings that must match between prefill and decode:
    * weights: ``identity.weights_digest`` of the checkpoint, or a label of your own. Both sides
      need it, unless they have ``stamped``.
    * model: a description of the model, compared if both sides give one.
    * traits: further settings, as (name, value). Each is compared if both sides give it.
    * per_rank_traits: the names of the traits that describe one TP rank. They are compared only at
      equal TP sizes.
    * stamped: for an engine that sends a stamp with each transfer, the names of the traits that
      describe weights. If both sides have some, these traits and ``weights`` are not compared,
      since the weights may have been updated.

    Cache groups:
    * more: the layouts of the further groups.
    * name: matches this group with the other side's. Unnamed groups are matched by position.
    * optional: the other side may lack this group, which is then not transferred.
    * optional_layers: layers that the other side may lack, such as a draft model's that share the
      target's pages.
    * segments: for a state that is not made of heads, the sizes in bytes of the pieces at the start
      of a page. Each is this rank's even share of a tensor that is split over the TP ranks, and the
      rest of the page is padding. Such a group has kind "kv" and ``heads = tp_size``.

    Unequal sizes on prefill and decode:
    * token_strips: where a head keeps its tokens. If both sides give the same, decode's
      ``page_tokens`` may be a multiple of prefill's. A *strip* has some bytes of each token of the
      page, in their order. Each entry is a number of strips, and their bytes per token. Plain pages
      have ``((1, head_bytes),)``, and anything else needs the order "HND". For example,
      ``((1, 128), (1, 4))`` is 128 bytes of values for each token, then 4 bytes of scale for each.
    * block_pages: how many pages the engine allocates together, if it can serve a peer with another
      number. See ``PrefillTransfer.decode_block_pages``.
    """

    # The order of these fields is released. The docstring groups them by purpose.
    layers: tuple[int, ...]
    pages: int
    page_tokens: int
    heads: int
    head_dim: int
    dtype: str = "bfloat16"
    kind: Literal["mha", "kv", "mla"] = "mha"
    order: Literal["NHD", "HND"] = "NHD"
    tp_rank: int = 0
    tp_size: int = 1
    rows: int = 0
    row_bytes: int = 64
    more: tuple[Layout, ...] = ()
    offsets: tuple[int, ...] = ()
    stride: int = 0
    rows_at: int = 0
    model: str = ""
    weights: str = ""
    traits: tuple[tuple[str, str], ...] = ()
    name: str = ""
    optional: bool = False
    segments: tuple[int, ...] = ()
    optional_layers: tuple[int, ...] = ()
    per_rank_traits: tuple[str, ...] = ()
    stamped: tuple[str, ...] = ()
    tensor_shape: tuple[int, ...] = ()
    token_strips: tuple[tuple[int, int], ...] = ()
    block_pages: int = 0

    def __post_init__(self) -> None:
        if isinstance(self.layers, Integral):
            raise BadInput(f"KV layout: layers takes ids, such as range({self.layers})")
        if isinstance(self.stamped, bool | str):
            raise BadInput("KV layout: stamped takes a tuple of names, such as identity.STAMPED")
        # A list or an array would make the layout unhashable.
        object.__setattr__(self, "layers", tuple(map(int, self.layers)))
        object.__setattr__(self, "segments", tuple(map(int, self.segments)))
        problem = _contradiction(self)
        if problem:
            raise BadInput(f"KV layout: {problem}")

    @functools.cached_property
    def parts(self) -> tuple[str, ...]:
        """Planes of one layer."""
        return PARTS[self.kind]

    @functools.cached_property
    def planes(self) -> tuple[Plane, ...]:
        """All planes, in memory order."""
        return tuple(Plane(layer, part) for layer in self.layers for part in self.parts)

    @functools.cached_property
    def plane_index(self) -> dict[Plane, int]:
        """The index of each plane in ``planes``."""
        return {plane: index for index, plane in enumerate(self.planes)}

    @functools.cached_property
    def local_heads(self) -> int:
        """How many heads this rank holds."""
        return 1 if self.kind == "mla" else max(1, self.heads // self.tp_size)

    @property
    def first_head(self) -> int:
        """The global index of this rank's first head."""
        return self.first_head_of(self.tp_rank)

    def first_head_of(self, tp_rank: int) -> int:
        """Global number of the first head that another TP rank of this engine keeps."""
        return 0 if self.kind == "mla" else tp_rank * self.heads // self.tp_size

    @functools.cached_property
    def element_bytes(self) -> int:
        """The size of one element of ``dtype``."""
        return ELEMENT_BYTES[self.dtype]

    @functools.cached_property
    def head_bytes(self) -> int:
        """The size of one head of one token in one plane."""
        return self.head_dim * self.element_bytes

    @functools.cached_property
    def page_bytes(self) -> int:
        """The size of one page of one plane."""
        return self.page_tokens * self.local_heads * self.head_bytes

    @property
    def page_shape(self) -> tuple[int, int, int]:
        """The shape of one page of one plane, in elements and in the layout's order."""
        if self.order == "HND":
            return (self.local_heads, self.page_tokens, self.head_dim)
        return (self.page_tokens, self.local_heads, self.head_dim)

    @property
    def geometry(self) -> Geometry:
        """What decides how a tensor is read."""
        return Geometry._make(getattr(self, name) for name in Geometry._fields)

    @functools.cached_property
    def page_stride(self) -> int:
        """The distance in bytes between the starts of consecutive pages of a plane."""
        return self.stride or self.page_bytes

    @functools.cached_property
    def plane_bytes(self) -> int:
        """The span of one plane, including gaps between its pages."""
        return self.pages * self.page_stride

    @property
    def layer_bytes(self) -> int:
        """The size of all planes of one layer."""
        return self.plane_bytes * len(self.parts)

    @functools.cached_property
    def starts(self) -> tuple[int, ...]:
        """The byte offset of each plane."""
        return self.offsets or tuple(index * self.plane_bytes for index in range(len(self.planes)))

    @functools.cached_property
    def groups(self) -> tuple[tuple[int, Layout], ...]:
        """For each group, this one first: its first page number, and its layout with the offsets
        filled in.
        """
        groups = [(0, replace(self, more=()))]
        first_page = self.pages
        first_byte = self.plane_bytes * len(self.planes)
        for group in self.more:
            offsets = group.offsets or tuple(first_byte + start for start in group.starts)
            groups.append((first_page, replace(group, offsets=offsets)))
            first_page += group.pages
            first_byte += group.kv_bytes
        return tuple(groups)

    @functools.cached_property
    def outline(self) -> tuple[PageGroup, ...]:
        """The groups as the ranks see them."""
        return tuple(
            PageGroup(
                each.name, first, each.pages, each.optional, each.layers, each.optional_layers
            )
            for first, each in self.groups
        )

    @property
    def rank_groups(self) -> tuple[PageGroup, ...]:
        """``outline``, or () for a single group without a name or optional layers."""
        return self.outline if self.more or self.name or self.optional_layers else ()

    def pages_of(self, name: str, indices: Iterable[int]) -> list[int]:
        """The page numbers, for ``publish`` and ``send``, of these pages of a group. Raises
        BadInput.
        """
        return list(self.page_list_of(name, [*map(int, indices)]))

    def page_list_of(self, name: str, indices: Iterable[int]) -> Pages:
        """As ``pages_of``, but a long list stays an array. ``statemachine.groups.joined``
        concatenates such lists.
        """
        group = next((each for each in self.outline if each.name == name), None)
        if group is None:
            raise BadInput(
                f"KV layout: no group {name!r}{nearest(name, [each.name for each in self.outline])}"
            )
        found = page_list(indices)
        if not are_below(found, group.pages):
            outside = min(found) if min(found) < 0 else max(found)
            raise BadInput(
                f"KV layout: page {outside} is outside the {group.pages} pages of group {name!r}"
            )
        return shifted(found, group.first)

    @functools.cached_property
    def all_layers(self) -> tuple[int, ...]:
        """The layer ids of all groups."""
        return tuple(layer for group in (self, *self.more) for layer in group.layers)

    @functools.cached_property
    def page_count(self) -> int:
        """Pages of all groups together."""
        return self.pages + sum(each.pages for each in self.more)

    @functools.cached_property
    def kv_bytes(self) -> int:
        """The size of all planes of all groups. If they lie end to end, the aux rows start here."""
        return self.plane_bytes * len(self.planes) + sum(each.kv_bytes for each in self.more)

    @functools.cached_property
    def aux_bytes(self) -> int:
        """The size of all aux rows."""
        return self.rows * self.row_bytes

    def with_payload_room(self) -> Layout:
        """This layout with room for a payload, if its rows have the default size."""
        if not self.rows or self.row_bytes != ROW_BYTES:
            return self
        return replace(self, row_bytes=ROW_BYTES + PAYLOAD_BYTES)

    @functools.cached_property
    def total_bytes(self) -> int:
        """The size of a pool with this layout: planes and aux rows."""
        return self.kv_bytes + self.aux_bytes

    def page_offset(self, layer: int, part: str, page: int) -> int:
        """The byte offset of a page in the first group. Raises BadInput if it has no such page."""
        plane = Plane(layer, part)
        if plane not in self.plane_index or not 0 <= page < self.pages:
            raise BadInput(
                f"KV layout: this rank has no page {page} in plane {part!r} of layer {layer}"
            )
        return int(self.starts[self.plane_index[plane]] + page * self.page_stride)

    def row_offset(self, row: int) -> int:
        """The byte offset of an aux row. Raises BadInput if there is no such row."""
        if not 0 <= row < self.rows:
            raise BadInput(f"KV layout: aux row {row} is outside the pool of {self.rows} rows")
        aux_start = self.rows_at if self.offsets else self.kv_bytes
        return aux_start + row * self.row_bytes

    def to_bytes(self) -> bytes:
        """The layout as bytes for a peer, with a version."""
        return MAGIC + bytes([VERSION]) + msgspec.msgpack.encode(self)

    @classmethod
    def from_bytes(cls, data: bytes) -> Layout:
        """Decode the result of ``to_bytes``. Raises BadInput for any other input."""
        if data[:3] != MAGIC or len(data) < 5:
            raise BadInput("KV layout of a peer: not a kvpoll layout; is the peer a kvpoll rank?")
        if data[3] != VERSION:
            raise BadInput(
                f"KV layout of a peer: version {data[3]}, not {VERSION}; "
                "run the same kvpoll on both sides"
            )
        try:
            return _decode(data[4:])
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError, OverflowError) as error:
            raise BadInput(f"KV layout of a peer: {error}") from None


_decode: Final[Callable[[bytes], Layout]] = msgspec.msgpack.Decoder(Layout, strict=True).decode


def _contradiction(layout: Layout) -> str | None:
    """Return what is wrong with a layout, or None. Each check relies on those before it."""
    return (
        _shape_contradiction(layout)
        or _offset_contradiction(layout)
        or _text_contradiction(layout)
        or _group_contradiction(layout)
        or _size_contradiction(layout)
        or _total_contradiction(layout)
    )


def _shape_contradiction(layout: Layout) -> str | None:
    for name in ("pages", "page_tokens", "heads", "head_dim", "tp_size", "row_bytes"):
        value = getattr(layout, name)
        if not 0 < value <= COUNT_MAX:
            return f"{name} is {value}; it must be from 1 to {COUNT_MAX}"
    layers = layout.layers
    if not 0 < len(layers) <= LAYERS_MAX:
        return f"{len(layers)} layers; a rank holds from 1 to {LAYERS_MAX}"
    is_ascending = all(earlier < later for earlier, later in itertools.pairwise(layers))
    if not is_ascending or layers[0] < 0 or layers[-1] > COUNT_MAX:
        return "layer ids must be ascending, from 0"
    if layout.dtype not in ELEMENT_BYTES:
        return f"unknown dtype {layout.dtype!r}{nearest(layout.dtype, ELEMENT_BYTES)}"
    if layout.kind not in PARTS or layout.order not in ("NHD", "HND"):
        return (
            f'kind {layout.kind!r}, order {layout.order!r}; valid are "mha", "kv" or "mla", '
            '"NHD" or "HND"'
        )
    if not 0 <= layout.tp_rank < layout.tp_size or not 0 <= layout.rows <= COUNT_MAX:
        return f"tp_rank {layout.tp_rank} of {layout.tp_size}, {layout.rows} rows: out of range"
    if layout.kind == "mla" and layout.heads != 1:
        return f"MLA has one latent head, not {layout.heads}; give heads = 1"
    few, many = sorted((layout.heads, layout.tp_size))
    if layout.kind != "mla" and many % few:
        return (
            f"{layout.heads} KV heads cannot be laid over TP {layout.tp_size}; "
            "one must divide the other"
        )
    return None


def _offset_contradiction(layout: Layout) -> str | None:
    if layout.offsets and len(layout.offsets) != len(layout.planes):
        return f"{len(layout.offsets)} offsets for {len(layout.planes)} planes"
    places = (*layout.offsets, layout.stride, layout.rows_at)
    if not 0 <= min(places) <= max(places) <= BYTES_MAX or 0 < layout.stride < layout.page_bytes:
        return "offsets and stride are outside of any memory, or pages overlap"
    return None


def _text_contradiction(layout: Layout) -> str | None:
    if max(len(layout.model), len(layout.weights)) > MODEL_CHARS_MAX:
        return f"model and weights are said in {MODEL_CHARS_MAX} characters at most"
    has_long_trait = any(len(text) > MODEL_CHARS_MAX for trait in layout.traits for text in trait)
    if len(layout.traits) > TRAITS_MAX or has_long_trait:
        return (
            f"a layout has at most {TRAITS_MAX} traits, "
            f"with names and values of up to {MODEL_CHARS_MAX} characters"
        )
    return None


def _group_contradiction(layout: Layout) -> str | None:
    for group in layout.more:
        if group.more or group.tp_size != layout.tp_size or group.tp_rank != layout.tp_rank:
            return "further groups are of the same TP rank, and have none of their own"
    names = [each.name for each in (layout, *layout.more) if each.name]
    if len(layout.more) >= GROUPS_MAX or len(layout.name) > MODEL_CHARS_MAX:
        return (
            f"a layout has at most {GROUPS_MAX} groups, "
            f"with names of up to {MODEL_CHARS_MAX} characters"
        )
    if len(set(names)) < len(names):
        return f"two groups are named {max(names, key=names.count)!r}; give each a name of its own"
    if layout.optional and not layout.name:
        return "an optional group is matched by its name; give it one"
    if not set(layout.optional_layers) <= set(layout.layers):
        return "optional_layers must be among the layers of their group"
    if layout.segments and (layout.kind, layout.heads) != ("kv", layout.tp_size):
        return (
            'a group with segments has kind "kv" and heads = tp_size, '
            f"not {layout.kind!r} and {layout.heads}"
        )
    if len(layout.segments) > SEGMENTS_MAX or min(layout.segments, default=1) < 1:
        return f"a page has at most {SEGMENTS_MAX} segments, of 1 byte or more"
    if len(layout.tensor_shape) > AXES_MAX or min(layout.tensor_shape, default=1) < 1:
        return f"tensor_shape has at most {AXES_MAX} axes, of size 1 or more"
    if sum(layout.segments) > layout.page_bytes:
        return (
            f"segments of {sum(layout.segments)} bytes do not fit into a page of "
            f"{layout.page_bytes}"
        )
    return None


def _size_contradiction(layout: Layout) -> str | None:
    if not 0 <= layout.block_pages <= layout.pages:
        return f"block_pages is {layout.block_pages}; it must be from 0 to the number of pages"
    strips = layout.token_strips
    if not strips:
        return None
    is_positive = all(count > 0 and width > 0 for count, width in strips)
    if not is_positive or sum(count * width for count, width in strips) != layout.head_bytes:
        return f"token_strips must add up to the {layout.head_bytes} bytes of a head"
    is_plain = strips[0][1] == layout.head_bytes
    if layout.segments or not (is_plain or layout.order == "HND"):
        return 'token_strips need a group without segments, and several need the order "HND"'
    return None


def _total_contradiction(layout: Layout) -> str | None:
    # Decode finds unwritten layers by their ids alone, whatever the kinds of their groups.
    if len(set(layout.all_layers)) < len(layout.all_layers):
        return "two groups have the same layer; give each cache of a layer a layer id of its own"
    if layout.total_bytes > BYTES_MAX:
        return f"{layout.total_bytes} bytes; that is no memory"
    return None
