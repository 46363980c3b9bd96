"""Finds the planes of a layout in an engine's tensors, for ``KVPool.adopt``.

Every function raises BadInput for a tensor that does not fit.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from kvpoll.runtime.pools.axes import (
    Axis,
    Order,
    adoption_remedy,
    fit,
    has_heads_in_place,
    parsed,
    run_of,
)
from kvpoll.runtime.pools.layout import Layout, Plane
from kvpoll.spec.source import BadInput, nearest

if TYPE_CHECKING:
    from torch import Tensor

Axes = str | Sequence[str] | Mapping[str, str | Sequence[str]]
"""The names of the axes of every tensor, or these for each cache group by its name."""

Names = tuple[str, ...] | None
"""The names of one tensor's axes, or None if the user has given none."""


class Found(NamedTuple):
    """One plane.

    * tensor: a view that begins at its first page.
    * stride: the bytes from one page to the next.
    * shape: the value for ``Layout.tensor_shape``.
    """

    tensor: Tensor
    stride: int
    order: Order
    shape: tuple[int, ...]


def planes_in(
    layout: Layout, tensors: object, axes: Axes | None
) -> list[tuple[Layout, list[Tensor]]]:
    """Return each group with its stride, order and tensor shape, and the tensors of its planes."""
    try:
        return _planes_in(layout, tensors, axes)
    except _Misfit as error:
        raise BadInput(f"{error}{_other_order(layout, tensors, axes)}") from None


class _Misfit(BadInput):
    """The sizes or strides are wrong, which another order of the names may fix."""


def _other_order(layout: Layout, tensors: object, axes: Axes | None) -> str:
    """Return the second remedy, if the tensors are accepted with the names in another order."""
    for other in _reordered(axes):
        try:
            _planes_in(layout, tensors, other)
        except BadInput:
            continue
        return f", or pass axes={json.dumps(other)}"
    return ""


def _reordered(axes: Axes | None) -> Iterator[Axes]:
    """Yield ``axes`` with the names in each order, for one group at a time."""
    if isinstance(axes, Mapping):
        given = {group: " ".join(parsed(names)) for group, names in axes.items()}
        for group, names in axes.items():
            for order in itertools.permutations(parsed(names)):
                yield given | {group: " ".join(order)}
    elif axes is not None:
        yield from map(" ".join, itertools.permutations(parsed(axes)))


def _planes_in(
    layout: Layout, tensors: object, axes: Axes | None
) -> list[tuple[Layout, list[Tensor]]]:
    groups = [group for _, group in layout.groups]
    all_names = _names_by_group(groups, axes)
    named_groups = list(zip(groups, all_names, strict=True))
    by_layer = {layer: (group, names) for group, names in named_groups for layer in group.layers}
    found: dict[Plane, Found] = {}
    for layer, part, tensor in _entries(layout, tensors, all_names):
        group, names = by_layer.get(layer, (None, None))
        if group is None or not _takes_part(group, names, part):
            raise BadInput(f"KV pool: the layout has no plane {(layer, part)}")
        found.update(_planes_of(layer, part, tensor, group, names))
    return [_completed(group, found, names) for group, names in named_groups]


def _takes_part(group: Layout, names: Names, part: str | None) -> bool:
    if part is None or part in group.parts:
        return True
    # A tensor with the axis "kv" can be split into keys and values.
    return part == "kv" and names is not None and "kv" in names


def _names_by_group(groups: list[Layout], axes: Axes | None) -> list[Names]:
    if not isinstance(axes, Mapping):
        return [None if axes is None else parsed(axes)] * len(groups)
    known = [group.name for group in groups]
    for name in axes:
        if name not in known:
            raise BadInput(
                f"KV pool: axes: the layout has no group {name!r}{nearest(str(name), known)}"
            )
    return [parsed(axes[name]) if name in axes else None for name in known]


def _entries(
    layout: Layout, tensors: Any, names: list[Names]
) -> Iterator[tuple[int, str | None, Any]]:
    """Yield layer, part and tensor from any form of ``tensors``. A whole layer has no part."""
    is_one_tensor = not isinstance(tensors, Mapping | Sequence)
    has_layer_axis = [each is not None and "layers" in each for each in names]
    if is_one_tensor:
        is_consistent = all(has_layer_axis) and len(set(names)) == 1
    else:
        is_consistent = not any(has_layer_axis)
    if not is_consistent:
        raise BadInput(
            "KV pool: give either one tensor with an axis named 'layers', "
            "or one for each layer without it"
        )
    if is_one_tensor:
        assert names[0] is not None
        _check_rank("the tensor", tensors, names[0])
        tensors = tensors.movedim(names[0].index("layers"), 0)
    if not isinstance(tensors, Mapping):
        if len(tensors) != len(layout.all_layers):
            raise _Misfit(
                f"KV pool: tensors for {len(tensors)} layers, "
                f"but the layout has {len(layout.all_layers)}"
            )
        tensors = dict(zip(layout.all_layers, tensors, strict=True))
    for key, value in tensors.items():
        if isinstance(key, tuple) and len(key) == 2:
            layer, part = key
            yield layer, part, value
        elif isinstance(value, Sequence) and len(value) == 2:
            keys, values = value
            yield key, "k", keys
            yield key, "v", values
        else:
            yield key, None, value


def _check_rank(what: str, tensor: Tensor, names: Names) -> None:
    if not hasattr(tensor, "data_ptr"):
        raise BadInput(
            f"KV pool: {what}: expected a torch tensor, not {type(tensor).__name__}; "
            "see torch.from_numpy"
        )
    if names is not None and tensor.ndim != len(names):
        raise BadInput(
            f"KV pool: {what}: the shape is {list(tensor.shape)}, "
            f"but axes has {len(names)} names; name each"
        )


def _planes_of(
    layer: int, part: str | None, tensor: Tensor, group: Layout, names: Names
) -> dict[Plane, Found]:
    what = f"layer {layer}" + (f", part {part!r}" if part else "")
    if names is not None:
        names = tuple(name for name in names if name != "layers")
    _check_rank(what, tensor, names)
    if str(tensor.dtype) != f"torch.{group.dtype}":
        fix = f"give the Layout dtype={str(tensor.dtype).removeprefix('torch.')!r}"
        raise BadInput(
            f"KV pool: {what}: the tensor is {tensor.dtype}, the layout says torch.{group.dtype}; "
            f"{fix}"
        )
    if names is None and part is None:
        raise BadInput(
            f"KV pool: {what}: name the axes of a whole layer, "
            'such as axes="pages kv tokens heads dim"'
        )
    found = (
        _check_unnamed(what, tensor, group)
        if names is None
        else _check_named(what, tensor, group, names)
    )
    if names is not None and "kv" in names and group.kind == "mha":
        if part in group.parts:
            raise BadInput(
                f"KV pool: {what}: a tensor with the axis 'kv' has both parts; "
                f"give it as {{{layer}: ...}}"
            )
        halves = zip(group.parts, tensor.unbind(names.index("kv")), strict=True)
        return {Plane(layer, each): found._replace(tensor=half) for each, half in halves}
    if part is None and len(group.parts) > 1:
        raise BadInput(
            f"KV pool: {what}: give a pair (keys, values), or name the axis of that pair 'kv'"
        )
    return {Plane(layer, part or group.parts[0]): found}


def _check_named(what: str, tensor: Tensor, group: Layout, names: tuple[str, ...]) -> Found:
    """Check a tensor whose axes have names against its group."""
    axes = dict(zip(names, map(Axis, tensor.shape, tensor.stride()), strict=True))
    sizes = ", ".join(f"{name}={axis.size}" for name, axis in axes.items())
    seen = f"KV pool: {what}: the tensor is [{sizes}]"
    if not tensor.numel() or axes.get("kv", Axis(2)).size != 2:
        raise _Misfit(
            f"{seen}; 'kv' has the size 2, and no axis is empty: check the order of the names"
        )
    found = fit(axes, group.geometry)
    if found is None:
        raise _Misfit(
            f"{seen} with the strides {list(tensor.stride())}, so its pages overlap or are not "
            "contiguous; allocate it with tokens and heads, in either order, "
            f"and then dim as its innermost axes"
        )
    if changes := found.changes(group.geometry):
        raise _Misfit(
            f"{seen}, which the layout would misread; give the Layout {', '.join(changes)}"
        )
    if found.order == "NHD":
        shape = (group.pages, found.page_tokens, group.local_heads, group.head_dim)
    else:
        shape = (group.pages, group.local_heads, found.page_tokens, group.head_dim)
    return Found(tensor, stride=found.stride * group.element_bytes, order=found.order, shape=shape)


def _check_unnamed(what: str, tensor: Tensor, group: Layout) -> Found:
    """Check a tensor without names, of which only the size and the stride of a page are known."""
    pages = group.pages
    shape = tuple(tensor.shape)
    if tensor.is_contiguous() and tensor.nbytes == pages * group.page_bytes:
        return Found(tensor, group.page_bytes, group.order, shape)
    if not shape or shape[0] < pages or tensor[0].nbytes != group.page_bytes:
        raise BadInput(
            f"KV pool: {what}: the tensor has {tensor.nbytes} bytes in {shape}, the layout says "
            f"{pages} pages of {group.page_bytes}; give a view of just these, without padding, "
            "or name its axes with axes="
        )
    if not tensor[0].is_contiguous():
        remedy = adoption_remedy(group.geometry._replace(tensor_shape=shape), tensor.stride())
        raise BadInput(f"KV pool: {what}: a page is not contiguous; {remedy}")
    if pages > 1 and not tensor.stride(0):
        raise BadInput(
            f"KV pool: {what}: all pages are the same memory; give a tensor that was not expanded"
        )
    return Found(tensor, int(tensor.stride(0)) * group.element_bytes, group.order, shape)


def _completed(
    group: Layout, found: Mapping[Plane, Found], names: Names
) -> tuple[Layout, list[Tensor]]:
    """Check that a group's planes agree, and return its completed layout and their tensors."""
    for plane in group.planes:
        if plane not in found:
            raise BadInput(
                f"KV pool: the tensor of layer {plane.layer}, part {plane.part!r} is missing"
            )
    own = [found[plane] for plane in group.planes]
    if len({each.stride for each in own}) > 1:
        raise BadInput(
            "KV pool: pages are not equally far apart in all tensors; "
            "give those groups of their own"
        )
    if len({each.order for each in own}) > 1:
        raise BadInput(
            "KV pool: tokens and heads are not in one order in all tensors; "
            "give those groups of their own"
        )
    distinct_starts = {(each.tensor.device, each.tensor.data_ptr()) for each in own}
    if names is not None and len(distinct_starts) < len(own):
        raise BadInput(
            "KV pool: two planes are the same memory; "
            "leave out a layer that uses another one's cache"
        )
    shapes = [
        group.geometry._replace(tensor_shape=shape)
        for shape in dict.fromkeys(each.shape for each in own)
    ]
    # Where the planes differ in shape, the one that allows the fewest transfers stands for the
    # group.
    strictest = max(shapes, key=lambda each: (run_of(each), not has_heads_in_place(each)))
    placed = replace(
        group, stride=own[0].stride, order=own[0].order, tensor_shape=strictest.tensor_shape
    )
    return placed, [each.tensor for each in own]
