"""Finds the requests in a row of a JSON workload that has nested objects, or is a session with a
list of requests.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvpoll.sim.inputs.workload_rows import normalized

DEPTH_MAX: Final = 8
"""Deeper objects are ignored."""

Fields = dict[str, Any]


def flattened(row: Mapping[str, Any], path: str = "", depth: int = 0) -> Fields:
    """The fields by normalized name. One of a nested object is there under its path, and under its
    own name if free.

    path: the normalized path of the row itself.
    """
    found: Fields = {}
    for key, value in row.items() if depth < DEPTH_MAX else ():
        if isinstance(value, dict):
            found |= flattened(value, normalized(key), depth + 1)
    found |= {normalized(key): value for key, value in row.items() if not isinstance(value, dict)}
    return {path + name: value for name, value in found.items()} | found if path else found


def lists_in(row: Fields) -> Iterator[list[Fields]]:
    """Each list of objects in a flattened row, flattened too. Raises ValueError."""
    for name, value in {
        id(value): (name, value) for name, value in row.items() if type(value) is list
    }.values():
        if value and isinstance(value[0], dict):
            if not all(isinstance(each, dict) for each in value):
                raise ValueError(
                    f"the list {name!r} mixes objects and other values; keep one object per request"
                )
            yield [flattened(each, name) for each in value]


def name_sets(row: Fields, depth: int = 0) -> Iterator[Fields]:
    """The fields of each nested object together with those around it, and then the row's own."""
    for objects in lists_in(row) if depth < DEPTH_MAX else ():
        for each in objects:
            yield from (row | inner for inner in name_sets(each, depth + 1))
    yield row


def spellings(record: Fields) -> dict[str, str]:
    """Map each normalized name in a record to its dotted path, as the file spells it."""
    found: dict[str, str] = {}
    for names in name_sets(flattened(_paths(record, "", 0))):
        found = {name: path for name, path in names.items() if isinstance(path, str)} | found
    return {normalized(key): key for key in record if isinstance(record[key], list)} | found


def _paths(value: Any, path: str, depth: int) -> Any:
    """Copy a JSON value, with the path of each field in place of its content."""
    if depth < DEPTH_MAX and isinstance(value, dict):
        prefix = f"{path}." if path else ""
        return {key: _paths(each, prefix + key, depth + 1) for key, each in value.items()}
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return [_paths(each, path, depth) for each in value if isinstance(each, dict)]
    return path
