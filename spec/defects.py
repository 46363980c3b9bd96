"""A defect is a named deviation from the reference protocol. Its file reads like a diff.

    title = "the end of a failed set-up stores WaitingForInput over Failed"
    source = "sgl-project/sglang#24772"
    breaks = ["S3"]
    [receiver]
    SetupFinished = ["+ Failed -> WaitingForInput"]

A row with ``-`` must exist in the tables and is removed. A row with ``+`` replaces the row that was
removed just before it, or else goes first in its cell; without guards it overrides the whole cell.
``decisions`` and ``numbers`` override the reference's values. A role's ``states`` and ``leases``,
and the top-level ``causes``, declare states and failure causes that only this defect has. ``hooks``
names Python classes (``sim/hooks``), which only the user can load. A quoted row that has
been edited since is migrated (``migrations.rows``).
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.rows import POSITION, Line, Row, read_lines
from kvpoll.spec.source import BadInput, Place, Source
from kvpoll.spec.tables import (
    PAIRS,
    Key,
    Role,
    always_matches,
    check_line,
    complete_by_ignoring,
    describe_gap,
    keys_of,
)

SHIPPED: Final = Path(__file__).with_name("defects")

FORMATS: Final = (1, 2)
"""The values of the optional key ``format``. The second format adds ``needs``."""

_KEYS = {
    "format": int,
    "title": str,
    "source": str,
    "breaks": list,
    "needs": list,
    "causes": list,
    "decisions": dict,
    "numbers": dict,
    "hooks": list,
}


@dataclass(frozen=True)
class Defect:
    """Holds the rows and values by which one defect changes the reference protocol.

    lines: per role, its rows, each with the fact that it handles.
    more: per role, the states and leases that it adds.
    values: the decisions, timeouts and limits that it overrides.
    places: "file:line" of each value, each role and the title.
    entry: the raw TOML table.
    file: its path, with "#NAME" if the file holds several defects.
    """

    name: str
    title: str
    source: str
    breaks: tuple[str, ...]
    lines: Mapping[str, Sequence[tuple[str, Line]]]
    more: Mapping[str, tuple[tuple[str, ...], tuple[str, ...]]]
    values: Mapping[str, Any]
    places: Mapping[str, str]
    entry: Mapping[str, Any]
    file: str

    @property
    def hooks(self) -> tuple[str, ...]:
        """Return the names of the hook classes that the defect needs."""
        return tuple(self.entry.get("hooks", ()))

    @property
    def needs(self) -> tuple[str, ...]:
        """Return the names of the defects without which it does not break all that it lists."""
        return tuple(self.entry.get("needs", ()))

    @property
    def has_only_hooks(self) -> bool:
        """Return whether the defect has hooks, and changes no table, decision, timeout or limit."""
        return bool(self.hooks) and not self.more and not self.values

    @property
    def is_shipped(self) -> bool:
        """Return whether the defect is bundled with kvpoll."""
        return Path(self.file).parent == SHIPPED


def read_defect(
    source: Source, place: Place, roles: Mapping[str, Role], actions: Iterable[str]
) -> Defect:
    """Parse the defect at ``place`` in a file. Raises BadInput.

    With ``()`` the whole file is the defect, named after the file. ``values`` is left empty, and
    ``Protocol.read_defect`` fills it.
    """
    entry = source.table(place)
    name = str(place[-1]) if place else Path(source.name).stem
    if not re.fullmatch(r"[\w.-]+", name):
        raise source.error(
            place, f"a defect name may contain only letters, digits, dots and dashes, got {name!r}"
        )
    if entry.get("format", 1) not in FORMATS:
        raise source.error(
            (*place, "format"),
            f"unknown defect format {entry['format']!r}; this kvpoll reads format = 1 or 2",
        )
    source.require_known(place, entry, (*_KEYS, *roles), "key or role")
    forms = _KEYS | dict.fromkeys(roles, dict)
    source.require_forms(place, entry, forms, needed=("title",), what=f"defect {name!r}")
    source.require_known((*place, "breaks"), entry.get("breaks", ()), INVARIANTS, "invariant")

    changed_roles = [key for key in entry if key in roles]
    lines: dict[str, list[tuple[str, Line]]] = {}
    added_states = {}
    for role in changed_roles:
        table = entry[role]
        forms = dict.fromkeys(("states", "leases", PAIRS, *roles[role].facts), list)
        source.require_forms((*place, role), table, forms)
        new_states = tuple(table.get("states", ()))
        new_leases = tuple(table.get("leases", ()))
        added_states[role] = new_states, new_leases
        states = roles[role].states + new_states
        leases = roles[role].leases + new_leases
        facts = [key for key in table if key not in ("states", "leases")]
        for fact in facts:
            for line in read_lines(source, (*place, role, fact), table[fact], defect=name):
                if not line.sign:
                    raise source.error(line.place, "a defect row must begin with + or -")
                check_line(source, line, fact, states, leases, actions)
                lines.setdefault(role, []).append((fact, line))

    places = {key: source.where((*place, key)) for key in ("title", "hooks", *changed_roles)}
    for section in ("decisions", "numbers"):
        for key in entry.get(section, ()):
            places[key] = source.where((*place, section, key))
    return Defect(
        name=name,
        title=entry["title"],
        source=entry.get("source", ""),
        breaks=tuple(entry.get("breaks", ())),
        lines=lines,
        more=added_states,
        values={},
        places=places,
        entry=entry,
        file=f"{source.name}#{name}" if place else source.name,
    )


def patched(role: Role, defect: Defect, before: Sequence[Defect]) -> Role:
    """Apply a defect to a role's tables. Raises BadInput if it contradicts one of ``before``."""
    cells = dict(role.cells)
    # As in a diff, a row is added where the last row of its cell was removed or added.
    cursors: dict[Key, int] = {}
    for trigger, line in defect.lines.get(role.name, ()):
        for key in keys_of(line, trigger):
            state, _ = key
            rows = list(cells.get(key, ()))
            if line.sign == "-":
                matches = [index for index, row in enumerate(rows) if row.does(line.row)]
                if not matches:
                    reason = _who_removed(role, key, line.row, before)
                    if defect.is_shipped and not reason:
                        reason = "; if you have edited it, add an [[edit]] to spec/superseded.toml"
                    raise BadInput(
                        f"{line.row.place}: {state} has no such row on {trigger}{reason}"
                    )
                del rows[matches[0]]
                cursors[key] = matches[0]
            elif line.sign == POSITION:
                cursors[key] = _index_above(rows, line.row)
            else:
                index = _insertion_index(rows, line.row, state, cursors.get(key))
                rows.insert(index, line.row)
                cursors[key] = index + 1
            cells[key] = tuple(rows)

    states, leases = defect.more[role.name]
    place = defect.places[role.name]
    for fact in role.optional:
        cells |= complete_by_ignoring(cells, states, fact, place)
    result = dataclasses.replace(
        role, states=(*role.states, *states), leases=(*role.leases, *leases), cells=cells
    )
    if gap := describe_gap(result):
        raise BadInput(f"{place}: {gap}; add a row, or mark it ignored or illegal")
    return result


def _index_above(rows: list[Row], marked: Row) -> int:
    """Return the index of a row, or else the last one at which an added row can be reached."""
    for index, row in enumerate(rows):
        if row.does(marked) or not row.guards:
            return index
    return len(rows)


def _insertion_index(rows: list[Row], added: Row, state: str, cursor: int | None) -> int:
    """Return where a defect's row goes in a cell. Raises BadInput if it cannot take effect."""
    if not added.guards:
        for row in rows:
            if row.defect not in ("", added.defect) and not row.guards:
                raise BadInput(f"{added.place}: contradicts defect {row.defect!r} ({row.place})")
    if cursor is not None:
        index = cursor
    elif added.guards:
        index = 0
    else:
        # A row without guards always matches, so it must not hide the rows of other defects.
        index = sum(1 for row in rows if row.defect and row.guards)
    if always_matches(tuple(rows[:index])):
        raise BadInput(f"{added.place}: unreachable in {state}: a row above it has no guards")
    return index


def _who_removed(role: Role, key: Key, row: Row, before: Sequence[Defect]) -> str:
    """Name the earlier defect that removed a row, as the end of an error message."""
    for defect in before:
        for fact, line in defect.lines.get(role.name, ()):
            if line.sign == "-" and line.row.does(row) and key in keys_of(line, fact):
                return f" any more: contradicts defect {defect.name!r} ({line.row.place})"
    return ""
