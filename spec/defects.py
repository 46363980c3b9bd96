"""A defect: a named deviation from the reference protocol, as an engine shipped it. Its file reads
like a diff.

    title = "the end of a failed set-up stores WaitingForInput over Failed"
    source = "sgl-project/sglang#24772"
    breaks = ["S3"]
    [receiver]
    SetupFinished = ["+ Failed -> WaitingForInput"]

A row with ``-`` must exist in the tables and is removed. A row with ``+`` replaces the row that was
removed just before it, or else goes first in its cell; without guards it overrides the whole cell.
``decisions`` and ``numbers`` override the reference's values. A role's ``states`` and ``leases``,
and the top-level ``causes``, declare states and failure causes that only this defect has. ``hooks``
names Python classes (``sim/hooks``), which only the user can load.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.rows import Line, Row, read_lines
from kvpoll.spec.source import BadInput, Place, Source
from kvpoll.spec.tables import PAIRS, Key, Role, check_line, closed, ignoring, keys_of, unsaid

SHIPPED: Final = Path(__file__).with_name("defects")

_KEYS = {
    "title": str,
    "source": str,
    "breaks": list,
    "causes": list,
    "decisions": dict,
    "numbers": dict,
    "hooks": list,
}


@dataclass(frozen=True)
class Defect:
    """One parsed defect.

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
        """The names of the hook classes that the defect needs."""
        return tuple(self.entry.get("hooks", ()))

    @property
    def has_only_hooks(self) -> bool:
        """Whether the defect consists only of hooks, and changes no table, decision, timeout or
        limit.
        """
        return bool(self.hooks) and not self.more and not self.values

    @property
    def is_shipped(self) -> bool:
        """Whether the defect is bundled with kvpoll."""
        return Path(self.file).parent == SHIPPED


def read_defect(
    source: Source, place: Place, roles: Mapping[str, Role], actions: Iterable[str]
) -> Defect:
    """Parse the defect at ``place`` in a file. With ``()`` the whole file is the defect, named
    after the file.

    ``values`` is left empty; ``Protocol.read_defect`` fills it. Raises BadInput.
    """
    entry = source.table(place)
    name = str(place[-1]) if place else Path(source.name).stem
    if not re.fullmatch(r"[\w.-]+", name):
        raise source.error(
            place, f"a defect name may contain only letters, digits, dots and dashes, got {name!r}"
        )
    own = {role: table for role, table in entry.items() if role in roles}
    source.require_known(place, entry, (*_KEYS, *roles), "key or role")
    source.require_forms(
        place, entry, _KEYS | dict.fromkeys(roles, dict), ("title",), f"defect {name!r}"
    )
    source.require_known((*place, "breaks"), entry.get("breaks", ()), INVARIANTS, "invariant")
    lines: dict[str, list[tuple[str, Line]]] = {}
    more = {}
    for role, table in own.items():
        forms = dict.fromkeys(("states", "leases", PAIRS, *roles[role].facts), list)
        source.require_forms((*place, role), table, forms)
        more[role] = tuple(table.get("states", ())), tuple(table.get("leases", ()))
        states, leases = (
            (*roles[role].states, *more[role][0]),
            (*roles[role].leases, *more[role][1]),
        )
        for fact in (fact for fact in table if fact not in ("states", "leases")):
            for line in read_lines(source, (*place, role, fact), table[fact], name):
                if not line.sign:
                    raise source.error(line.place, "a defect row must begin with + or -")
                check_line(source, line, fact, states, leases, actions)
                lines.setdefault(role, []).append((fact, line))
    breaks = tuple(entry.get("breaks", ()))
    file = f"{source.name}#{name}" if place else source.name
    inner = (
        (section, key) for section in ("decisions", "numbers") for key in entry.get(section, ())
    )
    places = {
        key[-1]: source.where((*place, *key))
        for key in (("title",), ("hooks",), *((role,) for role in own), *inner)
    }
    return Defect(
        name, entry["title"], entry.get("source", ""), breaks, lines, more, {}, places, entry, file
    )


def patched(role: Role, defect: Defect, before: Sequence[Defect]) -> Role:
    """The tables of a role with ``defect`` applied. Raises BadInput if it contradicts one of
    ``before``.
    """
    cells, places = dict(role.cells), dict[Key, int]()
    for trigger, line in defect.lines.get(role.name, ()):
        for key in keys_of(line, trigger):
            rows = list(cells.get(key, ()))
            if line.sign == "-":
                index = next((index for index, row in enumerate(rows) if row.does(line.row)), None)
                if index is None:
                    raise BadInput(
                        f"{line.row.place}: {key[0]} has no such row on "
                        f"{trigger}{_other(role, key, line.row, before)}"
                    )
                del rows[index]
            else:
                rival = next(
                    (row for row in rows if row.defect not in ("", defect.name) and not row.guards),
                    None,
                )
                if rival is not None and not line.row.guards:
                    raise BadInput(
                        f"{line.row.place}: contradicts defect {rival.defect!r} ({rival.place})"
                    )
                first = (
                    0 if line.row.guards else sum(1 for row in rows if row.defect and row.guards)
                )
                index = places.get(key, first)
                if closed(tuple(rows[:index])):
                    raise BadInput(
                        f"{line.row.place}: unreachable in {key[0]}: a row above it has no guards"
                    )
                rows.insert(index, line.row)
                index += 1
            places[key] = index
            cells[key] = tuple(rows)
    states, leases = defect.more[role.name]
    for fact in role.optional:
        cells |= ignoring(cells, states, fact, defect.places[role.name])
    after = dataclasses.replace(
        role, states=(*role.states, *states), leases=(*role.leases, *leases), cells=cells
    )
    if gap := unsaid(after):
        raise BadInput(
            f"{defect.places[role.name]}: {gap}; add a row, or mark it ignored or illegal"
        )
    return after


def _other(role: Role, key: Key, row: Row, before: Sequence[Defect]) -> str:
    """The end of an error message that names the earlier defect which removed this row, or ""."""
    for defect in before:
        for fact, line in defect.lines.get(role.name, ()):
            if line.sign == "-" and line.row.does(row) and key in keys_of(line, fact):
                return f" any more: contradicts defect {defect.name!r} ({line.row.place})"
    return ""
