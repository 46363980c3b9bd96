"""Dictionaries with a size limit, for tables that would otherwise grow with every request
or peer.
"""

from __future__ import annotations

from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


def put_newest(table: dict[Key, Value], key: Key, value: Value, limit: int) -> Value | None:
    """Store an entry as the newest, and evict the oldest if there are more than ``limit``. Returns
    the evicted value.

    It works on a plain dictionary, which the explorer can freeze and compare.
    """
    table.pop(key, None)
    table[key] = value
    return table.pop(next(iter(table))) if len(table) > limit else None
