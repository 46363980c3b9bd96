"""Finds the planes of a layout in an engine's tensors, for ``KVPool.adopt``. All functions raise
BadInput.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from kvpoll.runtime.pools.axes import Axis, fit, has_heads_in_place, parsed, right_call, run_of
from kvpoll.runtime.pools.layout import Layout, Plane
from kvpoll.spec.source import BadInput, nearest

Axes = str | Sequence[str] | Mapping[str, str | Sequence[str]]
"""The names of the axes of every tensor, or these for each cache group by its name."""

Names = tuple[str, ...] | None


class Found(NamedTuple):
    """One plane. tensor: begins at its first page. stride: in bytes. shape: see
    ``Layout.tensor_shape``.
    """

    tensor: Any
    stride: int
    order: Any
    shape: tuple[int, ...]


def planes_in(layout: Layout, tensors: Any, axes: Axes | None) -> list[tuple[Layout, list[Any]]]:
    """Each group with its stride, order and tensor shape, and a tensor for each of its planes."""
    groups = [group for _, group in layout.groups]
    names = _names_by_group(groups, axes)
    places = {
        layer: (group, own)
        for group, own in zip(groups, names, strict=True)
        for layer in group.layers
    }
    found: dict[Plane, Found] = {}
    for layer, part, tensor in _entries(layout, tensors, names):
        group, own = places.get(layer, (None, None))
        if group is None or (
            part not in (None, *group.parts) and not (part == "kv" and "kv" in (own or ()))
        ):
            raise BadInput(f"KV pool: the layout has no plane {(layer, part)}")
        found.update(_planes_of(layer, part, tensor, group, own))
    return [_joined(group, found, own) for group, own in zip(groups, names, strict=True)]


def _names_by_group(groups: list[Layout], axes: Axes | None) -> list[Names]:
    if not isinstance(axes, Mapping):
        return [None if axes is None else parsed(axes)] * len(groups)
    known = [group.name for group in groups]
    for name in axes.keys() - set(known):
        raise BadInput(
            f"KV pool: axes: the layout has no group {name!r}{nearest(str(name), known)}"
        )
    return [parsed(axes[name]) if name in axes else None for name in known]


def _entries(
    layout: Layout, tensors: Any, names: list[Names]
) -> Iterator[tuple[int, str | None, Any]]:
    """Layer, part and tensor for each form of the argument. The part is None for the tensor of a
    whole layer.
    """
    is_whole = not isinstance(tensors, Mapping | Sequence)
    if any(("layers" in (each or ())) != is_whole for each in names) or (
        is_whole and len(set(names)) > 1
    ):
        raise BadInput(
            "KV pool: give either one tensor with an axis named 'layers', "
            "or one for each layer without it"
        )
    if is_whole:
        assert names[0] is not None
        _check_rank("the tensor", tensors, names[0])
        tensors = tensors.unbind(names[0].index("layers"))
    if not isinstance(tensors, Mapping):
        if len(tensors) != len(layout.all_layers):
            raise BadInput(
                f"KV pool: tensors for {len(tensors)} layers, "
                f"but the layout has {len(layout.all_layers)}"
            )
        tensors = dict(zip(layout.all_layers, tensors, strict=True))
    for key, value in tensors.items():
        if isinstance(key, tuple) and len(key) == 2:
            yield key[0], key[1], value
        elif isinstance(value, Sequence) and len(value) == 2:
            yield from ((key, part, each) for part, each in zip("kv", value, strict=True))
        else:
            yield key, None, value


def _check_rank(what: str, tensor: Any, names: Names) -> None:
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
    layer: int, part: str | None, tensor: Any, group: Layout, names: Names
) -> dict[Plane, Found]:
    what = f"layer {layer}" + (f", part {part!r}" if part else "")
    names = names and tuple(name for name in names if name != "layers")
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
    found = _unnamed(what, tensor, group) if names is None else _named(what, tensor, group, names)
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


def _named(what: str, tensor: Any, group: Layout, names: tuple[str, ...]) -> Found:
    axes = dict(zip(names, map(Axis, tensor.shape, tensor.stride()), strict=True))
    seen = (
        f"KV pool: {what}: the tensor is "
        f"[{', '.join(f'{name}={axis.size}' for name, axis in axes.items())}]"
    )
    if not tensor.numel() or axes.get("kv", Axis(2)).size != 2:
        raise BadInput(
            f"{seen}; 'kv' has the size 2, and no axis is empty: check the order of the names"
        )
    found = fit(axes, group.geometry)
    if found is None:
        raise BadInput(
            f"{seen} with the strides {list(tensor.stride())}, so its pages overlap or are not "
            "contiguous; allocate it with tokens and heads, in either order, "
            f"and then dim as its innermost axes{_other_order(axes, group)}"
        )
    if changes := found.changes(group.geometry):
        raise BadInput(
            f"{seen}, which the layout would misread; give the Layout {', '.join(changes)}"
            f"{_other_order(axes, group)}"
        )
    page = (found.page_tokens, group.local_heads)[:: 1 if found.order == "NHD" else -1]
    return Found(
        tensor,
        found.stride * group.element_bytes,
        found.order,
        (group.pages, *page, group.head_dim),
    )


def _other_order(axes: dict[str, Axis], group: Layout) -> str:
    """Return the second remedy, if the same names in another order would fit the layout."""
    for names in itertools.permutations(axes):
        renamed = dict(zip(names, axes.values(), strict=True))
        found = fit(renamed, group.geometry) if renamed.get("kv", Axis(2)).size == 2 else None
        if found is not None and not found.changes(group.geometry):
            return f', or pass axes="{" ".join(names)}"'
    return ""


def _unnamed(what: str, tensor: Any, group: Layout) -> Found:
    pages, shape = group.pages, tuple(tensor.shape)
    if tensor.is_contiguous() and tensor.nbytes == pages * group.page_bytes:
        return Found(tensor, group.page_bytes, group.order, shape)
    if not shape or shape[0] < pages or tensor[0].nbytes != group.page_bytes:
        raise BadInput(
            f"KV pool: {what}: the tensor has {tensor.nbytes} bytes in {shape}, the layout says "
            f"{pages} pages of {group.page_bytes}; give a view of just these, without padding, "
            "or name its axes with axes="
        )
    if not tensor[0].is_contiguous():
        remedy = right_call(group.geometry._replace(tensor_shape=shape))
        raise BadInput(f"KV pool: {what}: a page is not contiguous; {remedy}")
    if pages > 1 and not tensor.stride(0):
        raise BadInput(
            f"KV pool: {what}: all pages are the same memory; give a tensor that was not expanded"
        )
    return Found(tensor, int(tensor.stride(0)) * group.element_bytes, group.order, shape)


def _joined(group: Layout, found: Mapping[Plane, Found], names: Names) -> tuple[Layout, list[Any]]:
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
    if names is not None and len(
        {(each.tensor.device, each.tensor.data_ptr()) for each in own}
    ) < len(own):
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
