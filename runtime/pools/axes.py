"""What the shape and strides of an engine's tensor mean for a layout. Both count elements.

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
"""Most axes of a tensor in torch."""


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
        """Return the arguments of ``Layout`` that must change. ``adopt`` sets the order itself."""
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
    """Return the description of a tensor that is closest to ``layout``.

    Returns None if no layout has contiguous pages in that tensor.
    """
    # Each list begins with the layout's own value, if that is possible.
    kinds = _possible_kinds(axes, layout)
    page_sizes = _possible_page_tokens(axes, layout)
    orders: tuple[Order, ...] = (layout.order, "NHD", "HND")
    for kind, page_tokens, order in itertools.product(kinds, page_sizes, orders):
        found = _fit_as(axes, layout, kind, page_tokens, order)
        if found is not None:
            return found
    return None


def _possible_kinds(axes: Mapping[str, Axis], layout: Geometry) -> tuple[str, ...]:
    if "kv" in axes:
        return ("kv", "mha") if layout.kind == "kv" else ("mha", "kv")
    if layout.kind == "mla" and axes.get("heads", Axis()).size > 1:
        return ("kv",)
    return (layout.kind,)


def _possible_page_tokens(axes: Mapping[str, Axis], layout: Geometry) -> tuple[int, ...]:
    """Return the page sizes to try. A tensor without pages may be cut along its tokens."""
    tokens = axes.get("tokens", Axis())
    if "pages" in axes or tokens.size <= layout.page_tokens:
        return (tokens.size,)
    # Pages must be equally far apart, also from one sequence to the next.
    batch = axes.get("batch", Axis())
    are_sequences_adjacent = batch.stride == tokens.size * tokens.stride
    has_whole_pages = tokens.size % layout.page_tokens == 0
    if batch.size == 1 or (are_sequences_adjacent and has_whole_pages):
        return (layout.page_tokens, tokens.size)
    return (tokens.size,)


def _fit_as(
    axes: Mapping[str, Axis], layout: Geometry, kind: str, page_tokens: int, order: Order
) -> Fit | None:
    """Describe a tensor in these terms, or return None if its pages would have gaps or overlap."""
    tokens = axes.get("tokens", Axis())
    heads = axes.get("heads", Axis())
    outer = axes.get("pages") or axes.get("batch", Axis())
    head = [axes["kv"], axes["dim"]] if kind == "kv" and "kv" in axes else [axes["dim"]]
    tokens_of_page = Axis(page_tokens, tokens.stride)
    page = [tokens_of_page, heads, *head] if order == "NHD" else [heads, tokens_of_page, *head]
    page_elements = math.prod(axis.size for axis in page)
    pages = outer.size * (tokens.size // page_tokens)
    if pages == 1:
        stride = page_elements
    elif page_tokens == tokens.size:
        stride = outer.stride
    else:
        stride = page_tokens * tokens.stride
    if not _is_dense(page) or stride < page_elements:
        return None
    if page_tokens == layout.page_tokens:
        pages = min(pages, layout.pages)  # The layout need not use all of the tensor.
    return Fit(
        kind=kind,
        heads=layout.heads if heads.size == layout.local_heads else heads.size * layout.tp_size,
        head_dim=math.prod(axis.size for axis in head),
        page_tokens=page_tokens,
        pages=pages,
        order=order,
        stride=stride,
    )


def _is_dense(axes: Sequence[Axis]) -> bool:
    strides = _dense_strides([axis.size for axis in axes])
    return all(
        axis.size == 1 or axis.stride == stride for axis, stride in zip(axes, strides, strict=True)
    )


def _dense_strides(shape: Sequence[int]) -> list[int]:
    return [math.prod(shape[at + 1 :]) for at in range(len(shape))]


# -- tensors without names


def run_of(layout: Geometry) -> int:
    """Return how many consecutive pages must be transferred together.

    That is 1, unless the axis of heads or of keys and values lies outside the pages. In a tensor
    of [heads, tokens, dim], for example, the bytes of a "page" are many tokens of a single head.
    """
    shape = _known_shape(layout)
    page = math.prod(layout.page_shape)
    if not shape or shape[0] == layout.pages or math.prod(shape) != layout.pages * page:
        return 1
    strides = _dense_strides(shape)
    runs = []
    for names in _namings(layout):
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
        f"{adoption_remedy(layout)}"
    )


def misreading(prefill: Geometry, decode: Geometry) -> str | None:
    """Return why two groups with equal fields would still get wrong values, and the fix."""
    for side, own, other in (("prefill", prefill, decode), ("decode", decode, prefill)):
        if run_of(own) == 1 and has_heads_in_place(own):
            continue
        ours = _inner_strides(own)
        theirs = _inner_strides(other)
        are_axes_compatible = ours.issubset(theirs) or theirs.issubset(ours)
        if prefill.local_heads != decode.local_heads:
            reason = (
                "its heads are not where the layout has them, "
                "so they cannot be split for another TP size"
            )
        elif not are_axes_compatible or (theirs and run_of(own) != run_of(other)):
            reason = (
                f"the other side's is {list(other.tensor_shape)}, which orders a page differently"
            )
        else:
            continue
        return f"{side}'s tensor is {list(own.tensor_shape)}: {reason}; {adoption_remedy(own)}"
    return None


def adoption_remedy(layout: Geometry, strides: Sequence[int] = ()) -> str:
    """The remedy for a tensor that was adopted without names. Without strides it is dense."""
    shape = layout.tensor_shape
    for names in _namings(layout):
        axes = dict(zip(names, map(Axis, shape, strides or _dense_strides(shape)), strict=True))
        found = fit(axes, layout)
        if found is not None:
            remedy = f'give KVPool.adopt axes="{" ".join(names)}"'
            changes = ", ".join(found.changes(layout))
            return f"{remedy}, and the Layout {changes}" if changes else remedy
    if strides:
        return "allocate it with tokens and heads, in either order, and then dim innermost"
    return 'name its axes in KVPool.adopt, such as axes="pages heads tokens dim"'


def _known_shape(layout: Geometry) -> tuple[int, ...]:
    """Return ``tensor_shape``, or () if it is left over from a layout of another size."""
    shape = layout.tensor_shape
    page = math.prod(layout.page_shape)
    return shape if math.prod(shape) == layout.pages * page or math.prod(shape[1:]) == page else ()


def _inner_strides(layout: Geometry) -> set[int]:
    """The strides of the tensor's axes that lie within a run of pages."""
    limit = math.prod(layout.page_shape) * run_of(layout)
    return {stride for stride in _dense_strides(_known_shape(layout)) if 1 < stride < limit}


def has_heads_in_place(layout: Geometry) -> bool:
    """Return whether the shape allows that the heads lie where the layout has them."""
    strides = _inner_strides(layout)
    _, middle, dim = layout.page_shape
    head_stride = dim if layout.order == "NHD" else middle * dim
    boundaries = {1, math.prod(layout.page_shape), *strides}
    has_head_axis = {head_stride, head_stride * layout.local_heads} <= boundaries
    # Without such an axis, it is enough that none cuts across the layout's axes.
    return has_head_axis or all(stride == middle * dim or dim % stride == 0 for stride in strides)


def _namings(layout: Geometry) -> Iterator[tuple[str, ...]]:
    """Yield each naming of the tensor's axes that gives them the layout's sizes."""
    shape = layout.tensor_shape
    if not shape:
        return
    names = ["pages", "tokens", "heads", "batch"]
    if layout.kind == "kv":
        names.append("kv")
    for outer in itertools.permutations(names, len(shape) - 1):
        sizes = dict(zip(outer, shape, strict=False))
        heads_fit = sizes.get("heads", layout.local_heads) == layout.local_heads
        kv_fits = sizes.get("kv", 2) == 2
        pages_fit = "pages" not in sizes or (
            sizes.get("tokens", 1) == layout.page_tokens and "batch" not in sizes
        )
        # Heads without an axis of their own are a part of the last one.
        token_elements = sizes.get("heads", 1) * sizes.get("kv", 1) * shape[-1]
        token_fits = token_elements == layout.local_heads * layout.head_dim
        if heads_fit and kv_fits and pages_fit and token_fits:
            yield (*outer, "dim")
