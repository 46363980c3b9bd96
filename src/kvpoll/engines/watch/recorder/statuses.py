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

    def observed_store(self: Any, room: object, poll: int) -> None:
        if isinstance(room, int):
            changed(room, poll)
        store(self, room, poll)

    def observed_pop(self: Any, room: object, *default: object) -> object:
        if isinstance(room, int) and room in self:
            changed(room, None)
        return pop(self, room, *default)

    return with_methods(table, {"__setitem__": observed_store, "pop": observed_pop})


def with_methods(table: Any, methods: dict[str, Callable[..., object]]) -> Any:
    """Return the table as an instance of a subclass that has these methods."""
    subclass = type(type(table).__name__, (type(table),), methods)
    if isinstance(table, dict):  # The class of a plain dict cannot be changed.
        return subclass(table)
    table.__class__ = subclass
    return table
