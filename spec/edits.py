"""Reads ``superseded.toml``, which declares each edit of a released row.

``migrations.rows`` applies the edits to a stored defect that has ``outdated_cells``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvpoll.spec.rows import Line, Row, read_lines
from kvpoll.spec.source import Place, Source
from kvpoll.spec.tables import PAIRS, Key, Role, always_matches, check_line, keys_of

_EDIT: Final = {"role": str, "fact": str, "was": list, "now": list}


class Edit(NamedTuple):
    """Holds adjacent rows of one cell of a role, before and after an edit.

    below: the row after them, which the edit has left alone, if its entry names one.
    """

    role: str
    cell: Key
    was: tuple[Row, ...]
    now: tuple[Row, ...]
    below: Row | None = None


def read_edits(
    source: Source, roles: Mapping[str, Role], actions: Iterable[str]
) -> tuple[Edit, ...]:
    """Parse ``superseded.toml``. Raises BadInput."""
    source.require_forms((), source.data, {"edit": tuple})
    edits = []
    for index, entry in enumerate(source.data.get("edit", ())):
        place = ("edit", index)
        source.require_forms(place, entry, _EDIT, needed=_EDIT, what="an edit")
        source.require_known((*place, "role"), [entry["role"]], roles, "role")
        role = roles[entry["role"]]
        source.require_known((*place, "fact"), [entry["fact"]], (*role.facts, PAIRS), "fact")
        was = _read_cells(source, place, "was", role, actions)
        now = _read_cells(source, place, "now", role, actions)
        for cell, rows in was.items():
            edit = _without_context(Edit(role.name, cell, rows, now.get(cell, ())))
            if problem := _describe_problem(edit, role):
                raise source.error(place, problem)
            edits.append(edit)
    return tuple(edits)


def _read_cells(
    source: Source, place: Place, key: str, role: Role, actions: Iterable[str]
) -> dict[Key, tuple[Row, ...]]:
    entry = source.table(place)
    cells: dict[Key, tuple[Row, ...]] = {}
    for line in read_lines(source, (*place, key), entry[key]):
        check_line(source, line, entry["fact"], role.states, role.leases, actions)
        for cell in keys_of(line, entry["fact"]):
            cells[cell] = (*cells.get(cell, ()), line.row)
    return cells


def _without_context(edit: Edit) -> Edit:
    """Drop the rows at either end that the edit has left alone."""
    while edit.was and edit.now and edit.was[-1].does(edit.now[-1]):
        edit = edit._replace(was=edit.was[:-1], now=edit.now[:-1], below=edit.now[-1])
    while edit.was and edit.now and edit.was[0].does(edit.now[0]):
        edit = edit._replace(was=edit.was[1:], now=edit.now[1:])
    return edit


def _describe_problem(edit: Edit, role: Role) -> str | None:
    """Describe why some defect could not be migrated with this edit. Returns None if all can."""
    state, trigger = edit.cell
    if trigger not in role.facts:
        return None  # A pair of states needs no row.
    if not edit.now and edit.was and edit.below is None:
        return f"a removed row needs its place in {state}; add the row below it to `was` and `now`"
    if always_matches(edit.was) != always_matches(edit.now):
        return f"only one of `was` and `now` has the row without guards of {state}; add the other's"
    return None


def outdated_cells(lines: Sequence[tuple[str, Line]], role: Role) -> set[Key]:
    """Return the cells from which a defect's lines remove a row that is not there."""
    return {
        cell
        for trigger, line in lines
        for cell in keys_of(line, trigger)
        if line.sign == "-" and not has_row(role.cells.get(cell, ()), line.row)
    }


def has_row(rows: Iterable[Row], wanted: Row) -> bool:
    """Return whether one of the rows does the same as ``wanted``."""
    return any(row.does(wanted) for row in rows)
