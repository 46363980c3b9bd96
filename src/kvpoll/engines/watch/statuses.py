"""Observes the table in which a KV manager of SGLang keeps the poll of each room."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

Changed = Callable[[int, int | None], None]
"""Gets a room and its next poll, or None if its entry is removed. The table is unchanged so far."""


def observed(table: Any, changed: Changed, lock: AbstractContextManager[Any] | None = None) -> Any:
    """Return the table that the manager should use instead of this one. It may be the same object.

    SGLang 1.0 changes the table under a lock, so the calls have the order of the changes. A
    pipeline has a class of its own for the table, which also holds keys that are no rooms.

    lock: held during each call and its change.
    """
    base = type(table)
    held = lock or nullcontext()

    def store(self: Any, room: object, poll: int) -> None:
        with held:
            if isinstance(room, int):
                changed(room, poll)
            base.__setitem__(self, room, poll)

    def pop(self: Any, room: object, *default: object) -> object:
        with held:
            if isinstance(room, int) and room in self:
                changed(room, None)
            return base.pop(self, room, *default)

    subclass = type(base.__name__, (base,), {"__setitem__": store, "pop": pop})
    if isinstance(table, dict):
        return subclass(table)
    table.__class__ = subclass
    return table
