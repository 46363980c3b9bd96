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
been edited since is migrated (``migrations.rows``). ``declarations.py`` reads the substates,
timers, variables and messages that a defect may add to the sender and the receiver.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvpoll.spec import declarations
from kvpoll.spec.declarations import NOTHING, SENDS_DECLARED, Declarations, Message
from kvpoll.spec.declared_rows import problems_with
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

FORMATS: Final = (1, 2, 3)
"""The values of the optional key ``format``. The second adds ``needs``, the third declarations."""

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
    "messages": dict,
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
    declared: per role, the words that it declares, if any.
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
    declared: Mapping[str, Declarations] = field(default_factory=dict)

    @property
    def durations_s(self) -> dict[str, float]:
        """Return how long each declared timer lasts, by the name of its setting."""
        return {
            timer.lasts: self.entry[role]["timers"][name]["lasts_s"]
            for role, declared in self.declared.items()
            for name, timer in declared.timers.items()
        }

    @property
    def messages(self) -> dict[str, Message]:
        """Return the declared messages by name."""
        return {
            name: message
            for declared in self.declared.values()
            for name, message in declared.received.items()
        }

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
            f"unknown defect format {entry['format']!r}; this kvpoll reads format = 1 to 3",
        )
    source.require_known(place, entry, (*_KEYS, *roles), "key or role")
    forms = _KEYS | dict.fromkeys(roles, dict)
    source.require_forms(place, entry, forms, needed=("title",), what=f"defect {name!r}")
    source.require_known((*place, "breaks"), entry.get("breaks", ()), INVARIANTS, "invariant")

    messages = declarations.read_messages(source, (*place, "messages"), entry.get("messages", {}))
    tables = {key: table for key, table in entry.items() if key in roles}
    if messages:
        tables |= {role: entry.get(role, {}) for role in declarations.ROLES}
    lines: dict[str, list[tuple[str, Line]]] = {}
    added_states = {}
    declared = {}
    for role, table in tables.items():
        words = _read_declarations(source, (*place, role), table, roles[role], messages)
        if words:
            declared[role] = words
        added_states[role] = tuple(table.get("states", ())), tuple(table.get("leases", ()))
        extended = _extended(roles[role], *added_states[role], words)
        if rows := list(_read_rows(source, (*place, role), table, extended, actions, name)):
            lines[role] = rows

    places = {key: source.where((*place, key)) for key in ("title", "hooks", *tables)}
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
        declared=declared,
    )


def _read_declarations(
    source: Source,
    place: Place,
    table: Mapping[str, Any],
    role: Role,
    messages: Mapping[str, Message],
) -> Declarations:
    """Check the keys under one role, and return what they and the messages declare for it."""
    forms: dict[str, type] = dict.fromkeys(("states", "leases", PAIRS, *role.facts), list)
    if role.name not in declarations.ROLES:
        for key in sorted(declarations.FORMS.keys() & table.keys()):
            problem = f"only the sender and the receiver can have {key}; move them there"
            raise source.error((*place, key), problem)
        source.require_forms(place, table, forms)
        return NOTHING

    words = declarations.of_messages(role.name, messages)
    for name, message in words.sent.items():
        if (fact := declarations.fact_of(name)) in table:
            problem = f"{name} goes to the {message.to}; move these rows there, or change its `to`"
            raise source.error((*place, fact), problem)
    forms |= declarations.FORMS | dict.fromkeys(words.facts, list)
    source.require_forms(place, table, forms)
    states = (*role.states, *role.leases, *table.get("states", ()), *table.get("leases", ()))
    facts = (*role.facts, *words.facts)
    return words | declarations.read_declarations(source, place, table, states, facts)


def _extended(
    role: Role, states: tuple[str, ...], leases: tuple[str, ...], declared: Declarations
) -> Role:
    """Return a role with more states, leases and words, but no rows for them."""
    role = dataclasses.replace(role, states=role.states + states, leases=role.leases + leases)
    if not declared:
        return role
    facts = {fact: f"{name} has come; detail: index" for fact, name in declared.facts.items()}
    return dataclasses.replace(
        role,
        facts={**role.facts, **facts},
        optional=(*role.optional, *facts),
        declared=role.declared | declared,
    )


def _read_rows(
    source: Source,
    place: Place,
    table: Mapping[str, Any],
    role: Role,
    actions: Iterable[str],
    defect: str,
) -> Iterator[tuple[str, Line]]:
    """Yield the rows under one role, each with its fact. The role has the defect's words."""
    states = (*role.states, *role.declared.substates)
    known_actions = (*actions, *SENDS_DECLARED)
    for fact in [key for key in table if key == PAIRS or key in role.facts]:
        for line in read_lines(source, (*place, fact), table[fact], defect):
            if not line.sign:
                raise source.error(line.place, "a defect row must begin with + or -")
            for problem in problems_with(role.name, fact, line, role.declared):
                raise source.error(line.place, problem)
            check_line(source, line, fact, states, role.leases, known_actions)
            yield fact, line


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
    declared = defect.declared.get(role.name, NOTHING)
    for earlier in before if declared else ():
        if shared := declared.names & earlier.declared.get(role.name, NOTHING).names:
            problem = f"defect {earlier.name!r} declares {min(shared)!r} too; rename one of them"
            raise BadInput(f"{place}: {problem}")
    result = _extended(role, states, leases, declared)
    for fact in result.declared.facts:
        # The lease needs rows for a fact only if one of its states has any.
        moves_lease = any((lease, fact) in cells for lease in result.leases)
        everywhere = result.states + result.leases if moves_lease else result.states
        cells |= complete_by_ignoring(cells, everywhere, fact, place)
    result = dataclasses.replace(result, cells=cells)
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
