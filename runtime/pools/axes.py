"""What the shape and strides of an engine's tensor mean for a layout. Sizes and strides count
elements.

With named axes, ``fit`` gives the layout that a tensor really has. Without names, a tensor is taken
as bytes, which is right as long as whole pages are copied between tensors of one shape. ``run_of``
and ``misreading`` find the transfers for which the shape shows that it is not. They cannot tell two
axes of the same size apart; only names can.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from kvpoll.spec.source import BadInput, nearest

Order = Literal["NHD", "HND"]

NAMES: Final = ("pages", "tokens", "heads", "dim", "kv", "batch", "layers")
AXES_MAX: Final = 64
"""torch's limit."""


class Geometry(NamedTuple):
    """The attributes of one group's ``Layout`` that describe its tensors."""

    kind: str
    order: Order
    pages: int
    page_tokens: int
    heads: int
    head_dim: int
    local_heads: int
    tp_size: int
    page_shape: tuple[int, int, int]
    tensor_shape: tuple[int, ...]


class Axis(NamedTuple):
    """One axis of a tensor. The default stands for an axis that the tensor lacks."""

    size: int = 1
    stride: int = 0


class Fit(NamedTuple):
    """The fields of a layout that describe a tensor, and the distance between its pages."""

    kind: str
    heads: int
    head_dim: int
    page_tokens: int
    pages: int
    order: Order
    stride: int

    def changes(self, layout: Geometry) -> list[str]:
        """The arguments of ``Layout`` that must change. The order is not among them: ``adopt`` sets
        it.
        """
        fields = ("kind", "heads", "head_dim", "page_tokens", "pages")
        return [
            f"{name}={getattr(self, name)!r}"
            for name in fields
            if getattr(self, name) != getattr(layout, name)
        ]


def parsed(axes: str | Sequence[str]) -> tuple[str, ...]:
    """The names in an ``axes`` argument. Raises BadInput."""
    names = tuple(axes.replace(",", " ").split() if isinstance(axes, str) else axes)
    for name in names:
        if name not in NAMES:
            raise BadInput(f"KV pool: unknown axis {name!r}{nearest(str(name), NAMES)}")
        if names.count(name) > 1:
            raise BadInput(f"KV pool: two axes are named {name!r}; merge them with flatten()")
    if "pages" in names and "batch" in names:
        raise BadInput(
            "KV pool: the axes 'batch' and 'pages' both count pages; merge them with flatten()"
        )
    if "dim" not in names:
        raise BadInput(
            "KV pool: no axis is named 'dim'; "
            "give that name to the elements of one head of one token"
        )
    return names


def fit(axes: Mapping[str, Axis], layout: Geometry) -> Fit | None:
    """The description of a tensor that is closest to ``layout``. None if no layout has contiguous
    pages in it.
    """
    tokens, heads = axes.get("tokens", Axis()), axes.get("heads", Axis())
    outer = axes.get("pages") or axes.get("batch", Axis())
    kinds: tuple[str, ...] = ("kv",) if layout.kind == "mla" and heads.size > 1 else (layout.kind,)
    if "kv" in axes:
        kinds = ("kv", "mha") if layout.kind == "kv" else ("mha", "kv")
    is_one_row = outer.size == 1 or (
        outer.stride == tokens.size * tokens.stride and not tokens.size % layout.page_tokens
    )
    may_cut = "pages" not in axes and tokens.size > layout.page_tokens and is_one_row
    lengths = (layout.page_tokens, tokens.size) if may_cut else (tokens.size,)
    orders: tuple[Order, ...] = (layout.order, "NHD", "HND")
    for kind, length, order in itertools.product(kinds, lengths, orders):
        head = [axes["kv"], axes["dim"]] if kind == "kv" and "kv" in axes else [axes["dim"]]
        page = [Axis(length, tokens.stride), heads][:: 1 if order == "NHD" else -1] + head
        elements, pages = (
            math.prod(axis.size for axis in page),
            outer.size * (tokens.size // length),
        )
        stride = (
            elements
            if pages == 1
            else outer.stride
            if length == tokens.size
            else length * tokens.stride
        )
        if _is_dense(page) and stride >= elements:
            total = (
                layout.heads if heads.size == layout.local_heads else heads.size * layout.tp_size
            )
            pages = min(pages, layout.pages) if length == layout.page_tokens else pages
            return Fit(
                kind, total, math.prod(axis.size for axis in head), length, pages, order, stride
            )
    return None


def _is_dense(axes: Sequence[Axis]) -> bool:
    strides = _dense_strides([axis.size for axis in axes])
    return all(
        axis.size == 1 or axis.stride == stride for axis, stride in zip(axes, strides, strict=True)
    )


def _dense_strides(shape: Sequence[int]) -> list[int]:
    return [math.prod(shape[at + 1 :]) for at in range(len(shape))]


# -- tensors without names


def run_of(layout: Geometry) -> int:
    """How many consecutive pages hold whole tokens only together: 1, unless heads or values lie
    outside the pages.
    """
    shape, page = _known_shape(layout), math.prod(layout.page_shape)
    if not shape or shape[0] == layout.pages or math.prod(shape) != layout.pages * page:
        return 1
    strides, runs = _dense_strides(shape), []
    for names in _readings(layout):
        spans = [
            strides[at] * shape[at]
            for at, name in enumerate(names)
            if name in ("heads", "kv") and shape[at] > 1
        ]
        runs.append(math.lcm(page, *spans) // page)
    return min(runs, default=1)


def partial_pages(layout: Geometry) -> str:
    """What is wrong with a tensor whose ``run_of`` is more than 1, and the fix."""
    return (
        f"in a tensor of {list(layout.tensor_shape)}, a page's bytes are not those of its tokens, "
        f"so pages can be transferred only in aligned runs of {run_of(layout)}; "
        f"{right_call(layout)}"
    )


def misreading(prefill: Geometry, decode: Geometry) -> str | None:
    """Why the tensors of two groups that agree in all their fields would still get wrong values,
    and the fix.
    """
    for side, own, other in (("prefill", prefill, decode), ("decode", decode, prefill)):
        if run_of(own) == 1 and has_heads_in_place(own):
            continue
        ours, theirs = _edges(own), _edges(other)
        if prefill.local_heads != decode.local_heads:
            reason = (
                "its heads are not where the layout has them, "
                "so they cannot be split for another TP size"
            )
        elif not (ours <= theirs or theirs <= ours) or (theirs and run_of(own) != run_of(other)):
            reason = (
                f"the other side's is {list(other.tensor_shape)}, which orders a page differently"
            )
        else:
            continue
        return f"{side}'s tensor is {list(own.tensor_shape)}: {reason}; {right_call(own)}"
    return None


def right_call(layout: Geometry) -> str:
    """The remedy for a tensor that was adopted without names."""
    shape = layout.tensor_shape
    for names in _readings(layout):
        if found := fit(
            dict(zip(names, map(Axis, shape, _dense_strides(shape)), strict=True)), layout
        ):
            changes = ", ".join(found.changes(layout))
            return f'give KVPool.adopt axes="{" ".join(names)}"' + (
                f", and the Layout {changes}" if changes else ""
            )
    return 'name its axes in KVPool.adopt, such as axes="pages heads tokens dim"'


def _known_shape(layout: Geometry) -> tuple[int, ...]:
    """``tensor_shape``, or () if it is of another layout, from which this one was made with
    ``replace``.
    """
    shape, page = layout.tensor_shape, math.prod(layout.page_shape)
    return shape if math.prod(shape) == layout.pages * page or math.prod(shape[1:]) == page else ()


def _edges(layout: Geometry) -> set[int]:
    """The strides of the tensor's axes that lie within a run of pages."""
    limit = math.prod(layout.page_shape) * run_of(layout)
    return {stride for stride in _dense_strides(_known_shape(layout)) if 1 < stride < limit}


def has_heads_in_place(layout: Geometry) -> bool:
    """Does the tensor have its heads where the layout has them, or at least no axis that crosses
    the layout's?
    """
    edges, (_, middle, dim) = _edges(layout), layout.page_shape
    head = dim if layout.order == "NHD" else middle * dim
    has_their_axis = {head, head * layout.local_heads} <= {1, math.prod(layout.page_shape), *edges}
    return has_their_axis or all(edge == middle * dim or dim % edge == 0 for edge in edges)


def _readings(layout: Geometry) -> Iterator[tuple[str, ...]]:
    """Each naming of the tensor's axes that gives them the layout's sizes. Heads may be a part of
    the last axis.
    """
    shape = layout.tensor_shape
    free = ("pages", "tokens", "heads", "batch", *["kv"] * (layout.kind == "kv"))
    for outer in itertools.permutations(free, len(shape) - 1) if shape else ():
        sizes = dict(zip(outer, shape, strict=False))
        heads, both = sizes.get("heads", 1), sizes.get("kv", 1)
        has_heads = heads == layout.local_heads or "heads" not in sizes
        has_values = both == 2 or "kv" not in sizes
        has_pages = "pages" not in sizes or (
            sizes.get("tokens", 1) == layout.page_tokens and "batch" not in sizes
        )
        if (
            has_heads
            and has_values
            and has_pages
            and heads * both * shape[-1] == layout.local_heads * layout.head_dim
        ):
            yield (*outer, "dim")
