"""Observes the table in which a KV manager of SGLang keeps the poll of each room."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Changed = Callable[[int, int | None], None]
"""Gets a room and its next poll, or None if its entry is removed. The table is unchanged so far."""


def observed(table: Any, changed: Changed) -> Any:
    """Return the table that the manager should use instead of this one. It may be the same object.

    SGLang 1.0 changes the table under a lock, so the calls have the order of the changes. A
    pipeline has a class of its own for the table, which also holds keys that are no rooms.
    """
    store = type(table).__setitem__
    pop = type(table).pop
    contains = type(table).__contains__

    def observed_store(self: Any, room: object, poll: int) -> None:
        if isinstance(room, int):
            changed(room, poll)
        store(self, room, poll)

    def observed_pop(self: Any, /, *args: object, **kwargs: object) -> object:
        if args and isinstance(args[0], int) and contains(self, args[0]):
            changed(args[0], None)
        return pop(self, *args, **kwargs)

    return with_methods(table, {"__setitem__": observed_store, "pop": observed_pop})


def with_methods(table: Any, methods: dict[str, Callable[..., object]]) -> Any:
    """Return the table as an instance of a subclass that has these methods."""
    kind = type(table)
    if isinstance(table, dict):  # The class of a plain dict cannot be changed.
        # Pickle could not find the subclass, so a copy is a plain dict.
        as_plain = {"__reduce__": lambda self: (dict, (dict(self),))}
        return type(kind.__name__, (kind,), methods | as_plain)(table)
    table.__class__ = type(kind.__name__, (kind,), methods)
    return table
