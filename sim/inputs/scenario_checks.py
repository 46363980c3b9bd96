"""Checks that several tables of a scenario share."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from kvpoll.spec.source import Place, Source

Table = Mapping[str, Any]
"""One table of a scenario file, as parsed TOML."""


def scalar_forms(record: type[Any]) -> dict[str, type]:
    """Return the type of each field of a dataclass whose default is a number, flag or string.

    These are the keys that a file may set, in the form that ``Source.require_forms`` takes.
    """
    return {
        field.name: type(field.default)
        for field in dataclasses.fields(record)
        if isinstance(field.default, bool | int | float | str)
    }


def require_above_0(
    source: Source, place: Place, table: Table, may_be_zero: Collection[str]
) -> None:
    """Raise BadInput if a number in the table is 0, unless its name is in ``may_be_zero``."""
    for name, value in table.items():
        is_zero = value == 0 and value is not False
        if is_zero and name not in may_be_zero:
            raise source.error((*place, name), f"{name} must be above 0")


def require_choice(
    source: Source, place: Place, table: Table, key: str, choices: Collection[str], what: str
) -> None:
    """Raise BadInput if the table has ``key``, and its value is not one of ``choices``."""
    if key in table:
        source.require_known((*place, key), [table[key]], choices, what)


def read_kind(source: Source, place: Place, table: Table, valid: Iterable[str], what: str) -> str:
    """Return the table's ``kind``. Raises BadInput unless it is one of ``valid``."""
    if "kind" not in table:
        raise source.error(place, f"a {what} is missing `kind`")
    kind = str(table["kind"])
    source.require_known((*place, "kind"), [kind], valid, what)
    return kind
