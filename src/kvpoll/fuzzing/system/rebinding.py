"""Replaces objects wherever Python code has stored them: in modules, classes, closures and default
arguments.
"""

from __future__ import annotations

import functools
import gc
import sys
from collections.abc import Callable, Iterable
from types import CellType, FunctionType
from typing import Any


def rebind(pairs: Iterable[tuple[Any, Any]], spared: Iterable[dict[str, Any]] = ()) -> None:
    """Replace the first of each pair by the second, except in the ``spared`` dictionaries, in lists
    and in tuples.
    """
    pairs = list(pairs)
    new, kept = {id(old): each for old, each in pairs}, set(map(id, spared))
    gc.unfreeze()  # frozen objects are not searched
    holders = gc.get_referrers(*(old for old, _ in pairs))
    for holder in holders:
        if type(holder) is dict and id(holder) not in kept:
            holder.update(
                {key: new[id(value)] for key, value in holder.items() if id(value) in new}
            )
        elif type(holder) is CellType and not isinstance(holder.cell_contents, type):
            # ``super()`` needs its class
            holder.cell_contents = new[id(holder.cell_contents)]
    given = set(map(id, pairs))
    tuples = {
        id(holder): holder
        for holder in holders
        if type(holder) is tuple and id(holder) not in given
    }
    # A list of all objects would change their reference counts, and so copy all memory of a forked
    # process.
    for function in gc.get_referrers(*tuples.values()):
        if type(function) is FunctionType and id(function.__defaults__) in tuples:
            function.__defaults__ = tuple(
                new.get(id(each), each) for each in function.__defaults__ or ()
            )
    sys._clear_type_cache()


def around(owner: Any, name: str, hook: Callable[..., Any]) -> None:
    """Wrap a function or method. The hook gets the original, and then its arguments."""
    function = getattr(owner, name)
    setattr(
        owner,
        name,
        functools.wraps(function)(lambda *arguments, **more: hook(function, *arguments, **more)),
    )
