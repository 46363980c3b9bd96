"""Replaces objects wherever Python code has stored them, and wraps functions in hooks."""

from __future__ import annotations

import functools
import gc
import sys
from collections.abc import Callable, Iterable
from types import CellType, FunctionType
from typing import Any


def rebind(pairs: Iterable[tuple[object, object]], spared: Iterable[dict[str, Any]] = ()) -> None:
    """Replace the first of each pair by the second, in modules, classes, closures and defaults.

    Lists, tuples and the ``spared`` dictionaries are left alone, so an original can be kept there.
    """
    pairs = list(pairs)
    # Keyed by id, so that this dictionary is not itself a holder of the originals.
    replacements = {id(old): new for old, new in pairs}
    untouched = {*map(id, spared), *map(id, pairs)}
    gc.unfreeze()  # Frozen objects are not searched.
    tuples = []
    for holder in gc.get_referrers(*(old for old, _ in pairs)):
        if id(holder) in untouched:
            continue
        if type(holder) is dict:
            _rebind_values(holder, replacements)
        elif type(holder) is tuple:
            tuples.append(holder)
        elif type(holder) is CellType and not isinstance(holder.cell_contents, type):
            # A cell with a class is what ``super()`` reads, and must keep the real one.
            holder.cell_contents = replacements[id(holder.cell_contents)]
    _rebind_defaults(tuples, replacements)
    sys._clear_type_cache()  # The dictionaries of classes have changed behind its back.


def _rebind_values(holder: dict[object, object], replacements: dict[int, object]) -> None:
    keys = [key for key, value in holder.items() if id(value) in replacements]
    for key in keys:
        holder[key] = replacements[id(holder[key])]


def _rebind_defaults(tuples: list[tuple[object, ...]], replacements: dict[int, object]) -> None:
    """Replace those of the tuples that are a function's default arguments."""
    tuple_ids = set(map(id, tuples))
    # Listing all functions would change every reference count, and so copy a fork's whole memory.
    for function in gc.get_referrers(*tuples):
        if type(function) is FunctionType and id(function.__defaults__) in tuple_ids:
            defaults = function.__defaults__ or ()
            function.__defaults__ = tuple(replacements.get(id(value), value) for value in defaults)


def around(owner: object, name: str, hook: Callable[..., object]) -> None:
    """Wrap a function or method. The hook gets the original, and then its arguments."""
    original = getattr(owner, name)
    wrapper = functools.wraps(original)(lambda *args, **kwargs: hook(original, *args, **kwargs))
    setattr(owner, name, wrapper)
