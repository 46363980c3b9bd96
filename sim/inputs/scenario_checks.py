"""Checks that several tables of a scenario share."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from kvpoll.spec.source import Place, Source


def require_above_0(
    source: Source, place: Place, entry: Mapping[str, Any], but: Collection[str]
) -> None:
    """Raise BadInput if a value of the entry is 0, unless its name is in ``but``."""
    for name, value in entry.items():
        if value == 0 and value is not False and name not in but:
            raise source.error((*place, name), f"{name} must be above 0")


def read_kind(
    source: Source, place: Place, entry: Mapping[str, Any], valid: Iterable[str], what: str
) -> str:
    """The ``kind`` of an entry. Raises BadInput unless it is one of ``valid``."""
    if "kind" not in entry:
        raise source.error(place, f"a {what} is missing `kind`")
    source.require_known((*place, "kind"), [str(entry["kind"])], valid, what)
    return str(entry["kind"])
