"""Checks that several tables of a scenario share."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from kvpoll.sim.inputs.faults import table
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


def refuse_fuzzer_fault(source: Source, place: Place, name: str) -> None:
    """Raise BadInput for the name of a fault that only the fuzzer has, with its counterparts."""
    known = table()
    if name in known and "run" in known[name].tools:
        return
    counterparts = [repr(kind.name) for kind in known.values() if kind.fuzz.get("alias") == name]
    problem = f"only `kvpoll fuzz` has the fault {name!r}"
    if counterparts:
        raise source.error(place, f"{problem}; in a scenario, use {' or '.join(counterparts)}")
    if name in known:
        raise source.error(place, f"{problem}; `kvpoll list faults` shows those of a scenario")
