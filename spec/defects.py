"""A defect: a named deviation from the reference protocol, as an engine shipped it. Its file reads like a diff.

    title = "the end of a failed set-up stores WaitingForInput over Failed"
    source = "sgl-project/sglang#24772"
    breaks = ["S3"]
    [receiver]
    SetupFinished = ["+ Failed -> WaitingForInput"]

A row with ``-`` must stand in the tables and is taken out. A row with ``+`` stands where the row before it was taken
out, else before all others of its cell; one without guards replaces what the protocol says there. ``decisions`` and
``numbers`` are chosen otherwise; ``states`` and ``leases`` of a role are those that only the defect knows, and so
are the failure causes in ``causes``. ``hooks`` names Python classes (``sim/hooks``), which only the user can load.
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

_KEYS = {"title": str, "source": str, "breaks": list, "causes": list, "decisions": dict, "numbers": dict, "hooks": list}


@dataclass(frozen=True)
class Defect:
    """What one file says. lines: per role, what each row answers, and the row. more: per role, states and leases.

    values: decisions and numbers. places: where they, each role and the title stand. entry: the file as it was read.
    file: its path, and "#NAME" if it holds more.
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
        """The names of its classes of hooks."""
        return tuple(self.entry.get("hooks", ()))

    @property
    def has_only_hooks(self) -> bool:
        """Does it consist of hooks, and leave the tables, decisions and numbers alone?"""
        return bool(self.hooks) and not self.more and not self.values

    @property
    def is_shipped(self) -> bool:
        """Does it come with kvpoll?"""
        return Path(self.file).parent == SHIPPED


def read_defect(source: Source, place: Place, roles: Mapping[str, Role], actions: Iterable[str]) -> Defect:
    """The defect that stands at ``place`` of a file; () is the whole file, which then has its name.

    Its decisions and numbers are still to be read. Raises BadInput.
    """
    entry = source.table(place)
    name = str(place[-1]) if place else Path(source.name).stem
    if not re.fullmatch(r"[\w.-]+", name):
        raise source.error(place, f"a defect name may contain only letters, digits, dots and dashes, got {name!r}")
    own = {role: table for role, table in entry.items() if role in roles}
    source.require_known(place, entry, (*_KEYS, *roles), "key or role")
    source.require_forms(place, entry, _KEYS | dict.fromkeys(roles, dict), ("title",), f"defect {name!r}")
    source.require_known((*place, "breaks"), entry.get("breaks", ()), INVARIANTS, "invariant")
    lines: dict[str, list[tuple[str, Line]]] = {}
    more = {}
    for role, table in own.items():
        forms = dict.fromkeys(("states", "leases", PAIRS, *roles[role].facts), list)
        source.require_forms((*place, role), table, forms)
        more[role] = tuple(table.get("states", ())), tuple(table.get("leases", ()))
        states, leases = (*roles[role].states, *more[role][0]), (*roles[role].leases, *more[role][1])
        for heard in (heard for heard in table if heard not in ("states", "leases")):
            for line in read_lines(source, (*place, role, heard), table[heard], name):
                if not line.sign:
                    raise source.error(line.place, "a defect row must begin with + or -")
                check_line(source, line, heard, states, leases, actions)
                lines.setdefault(role, []).append((heard, line))
    breaks = tuple(entry.get("breaks", ()))
    file = f"{source.name}#{name}" if place else source.name
    inner = ((section, key) for section in ("decisions", "numbers") for key in entry.get(section, ()))
    places = {
        key[-1]: source.where((*place, *key)) for key in (("title",), ("hooks",), *((role,) for role in own), *inner)
    }
    return Defect(name, entry["title"], entry.get("source", ""), breaks, lines, more, {}, places, entry, file)


def patched(role: Role, defect: Defect, before: Sequence[Defect]) -> Role:
    """The tables of a role with one more defect in them. Raises BadInput where it contradicts one that is there."""
    cells, places = dict(role.cells), dict[Key, int]()
    for heard, line in defect.lines.get(role.name, ()):
        for key in keys_of(line, heard):
            rows = list(cells.get(key, ()))
            if line.sign == "-":
                index = next((index for index, row in enumerate(rows) if row.does(line.row)), None)
                if index is None:
                    raise BadInput(
                        f"{line.row.place}: {key[0]} has no such row on {heard}{_other(role, key, line.row, before)}"
                    )
                del rows[index]
            else:
                rival = next((row for row in rows if row.defect not in ("", defect.name) and not row.guards), None)
                if rival is not None and not line.row.guards:
                    raise BadInput(f"{line.row.place}: contradicts defect {rival.defect!r} ({rival.place})")
                first = 0 if line.row.guards else sum(1 for row in rows if row.defect and row.guards)
                index = places.get(key, first)
                if closed(tuple(rows[:index])):
                    raise BadInput(f"{line.row.place}: unreachable in {key[0]}: a row above it has no guards")
                rows.insert(index, line.row)
                index += 1
            places[key] = index
            cells[key] = tuple(rows)
    states, leases = defect.more[role.name]
    for fact in role.optional:
        cells |= ignoring(cells, states, fact, defect.places[role.name])
    after = dataclasses.replace(role, states=(*role.states, *states), leases=(*role.leases, *leases), cells=cells)
    if gap := unsaid(after):
        raise BadInput(f"{defect.places[role.name]}: {gap}; add a row, or mark it ignored or illegal")
    return after


def _other(role: Role, key: Key, row: Row, before: Sequence[Defect]) -> str:
    """Which defect has taken the row out already."""
    for defect in before:
        for heard, line in defect.lines.get(role.name, ()):
            if line.sign == "-" and line.row.does(row) and key in keys_of(line, heard):
                return f" any more: contradicts defect {defect.name!r} ({line.row.place})"
    return ""
