"""Finds the fields of a JSON record that has nested objects, or a session's list of requests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from kvpoll.sim.inputs.workload_rows import normalized

DEPTH_MAX: Final = 8
"""Deeper objects are ignored."""

Fields = dict[str, Any]


def flattened(record: Fields, own_name: str = "", depth: int = 0) -> Fields:
    """Return the fields of a record and of the objects in it, by normalized name.

    A nested field is there under its path, and also under its own name unless an outer field has
    that. So {"usage": {"tokens": 5}} gives "usagetokens" and "tokens".

    own_name: the normalized key under which the record itself is nested.
    """
    fields: Fields = {}
    # The nested fields come first, so that an outer field of the same name replaces them.
    if depth < DEPTH_MAX:
        for key, value in record.items():
            if isinstance(value, dict):
                fields |= flattened(value, normalized(key), depth + 1)
    for key, value in record.items():
        if not isinstance(value, dict):
            fields[normalized(key)] = value
    if not own_name:
        return fields
    by_path = {own_name + name: value for name, value in fields.items()}
    return by_path | fields


def lists_in(row: Fields) -> Iterator[list[Fields]]:
    """Yield each list of objects in a flattened row, flattened too. Raises ValueError."""
    # Flattening has stored a nested list under several names, but it must count only once.
    distinct = {id(value): (name, value) for name, value in row.items() if type(value) is list}
    for name, items in distinct.values():
        if not items or not isinstance(items[0], dict):
            continue
        if not all(isinstance(item, dict) for item in items):
            raise ValueError(
                f"the list {name!r} mixes objects and other values; keep one object per request"
            )
        yield [flattened(item, name) for item in items]


def with_surroundings(row: Fields, depth: int = 0) -> Iterator[Fields]:
    """Yield each object in the lists of a flattened row, merged with the fields around it.

    The row itself comes last. Any of these may have the columns of a request.
    """
    if depth < DEPTH_MAX:
        for items in lists_in(row):
            for item in items:
                for inner in with_surroundings(item, depth + 1):
                    yield row | inner
    yield row


def spellings(record: Fields) -> dict[str, str]:
    """Map each normalized name in a record to its dotted path, as the file spells it."""
    # Flattening a copy that holds paths in place of values gives each name with its path.
    paths: dict[str, str] = {}
    for fields in with_surroundings(flattened(_with_paths(record, "", 0))):
        own_paths = {name: path for name, path in fields.items() if isinstance(path, str)}
        paths = own_paths | paths  # The first path that has a name keeps it.
    # A list of objects is still a list in that copy, so it has no path yet.
    lists = {normalized(key): key for key, value in record.items() if isinstance(value, list)}
    return lists | paths


def _with_paths(value: Any, path: str, depth: int) -> Any:
    """Copy a JSON value, with the path of each field in place of its content."""
    if depth < DEPTH_MAX and isinstance(value, dict):
        prefix = f"{path}." if path else ""
        return {key: _with_paths(inner, prefix + key, depth + 1) for key, inner in value.items()}
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return [_with_paths(item, path, depth) for item in value if isinstance(item, dict)]
    return path
