"""Limits the size of dictionaries that would otherwise grow with every request or peer."""

from __future__ import annotations

from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


def put_newest(table: dict[Key, Value], key: Key, value: Value, limit: int) -> Value | None:
    """Store an entry as the newest. Past ``limit``, evict the oldest and return its value.

    It works on a plain dictionary, which the explorer can freeze and compare.
    """
    table.pop(key, None)
    table[key] = value
    if len(table) <= limit:
        return None
    oldest = next(iter(table))
    return table.pop(oldest)
