"""The transition tables of one role: for each state and fact, the rows that are tried in order.

A role that holds pages has two machines, poll and lease. Their states have distinct names, so one
mapping holds all cells: (poll, fact), (lease, fact) and, for the rows of pairs, (poll, lease).
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from kvpoll.spec.rows import IGNORED, Actions, Line, Row, read_effects, read_lines
from kvpoll.spec.source import Place, Source
from kvpoll.spec.vocabulary import UNPOLLED

Key = tuple[str, str]
Cells = Mapping[Key, tuple[Row, ...]]

PAIRS: Final = "pairs"
"""The key of the rows that a (poll, lease) pair triggers without a fact, after every step."""

_ROLE = {"title": str, "states": list, "terminal": list, "leases": list, PAIRS: list}
_FACT = {"says": str, "rows": list, "stale": str, "otherwise": str}


@dataclass(frozen=True)
class Role:
    """One role of the protocol under one profile.

    states, leases: the first of each is the initial state. A role that holds no pages has no
        leases.
    facts: fact name -> description.
    stale: fact name -> the reply if the fact is addressed to an incarnation that has ended.
    optional: facts that are ignored wherever no row matches, even in states that a defect adds, so
        that a defect written before the fact existed still loads.
    """

    name: str
    title: str
    states: tuple[str, ...]
    leases: tuple[str, ...]
    terminal: tuple[str, ...]
    facts: Mapping[str, str]
    stale: Mapping[str, Actions]
    cells: Cells
    optional: tuple[str, ...] = ()

    @functools.cached_property
    def guard_names(self) -> frozenset[str]:
        """The guards that its rows name, whether negated or not."""
        guards = (guard for rows in self.cells.values() for row in rows for guard in row.guards)
        return frozenset(guard.removeprefix("not ") for guard in guards)

    @functools.cached_property
    def update_names(self) -> frozenset[str]:
        """The updates that its rows name."""
        return frozenset(
            update for rows in self.cells.values() for row in rows for update in row.updates
        )

    def rows(self, state: str, heard: str) -> tuple[Row, ...]:
        """The reachable rows of a cell: up to and including the first one without guards."""
        rows = self.cells.get((state, heard), ())
        ends = [number for number, row in enumerate(rows, start=1) if not row.guards]
        return rows[: ends[0]] if ends else rows

    def lines(self) -> Iterator[tuple[str, tuple[str, ...], Row]]:
        """Every distinct row, as (the fact or lease that triggers it, the states that have it, the
        row).
        """
        found: dict[tuple[str, Row], list[str]] = {}
        for state, trigger in self.cells:
            for row in self.rows(state, trigger):
                found.setdefault((trigger, row), []).append(state)
        yield from ((trigger, tuple(states), row) for (trigger, row), states in found.items())


def keys_of(line: Line, heard: str) -> Iterable[Key]:
    """The cells that a line belongs to."""
    return itertools.product(line.states, line.leases or (heard,))


def read_role(source: Source, name: str, actions: Mapping[str, str]) -> Role:
    """Parse one [role.*] section. Raises BadInput if it is incomplete or contradictory."""
    place = ("role", name)
    entry = source.table(place)
    facts = {fact: table for fact, table in entry.items() if fact[:1].isupper()}
    source.require_forms(
        place, entry, _ROLE | dict.fromkeys(facts, dict), ("title", "states"), f"role {name!r}"
    )
    for fact, table in facts.items():
        source.require_forms((*place, fact), table, _FACT, ("says", "rows"), f"fact {fact!r}")
    states, leases = tuple(entry["states"]), tuple(entry.get("leases", ()))
    source.require_known((*place, "terminal"), entry.get("terminal", ()), states, "state")
    cells: dict[Key, tuple[Row, ...]] = {}
    written: dict[str, tuple[Place, list[str]]] = {
        fact: ((*place, fact, "rows"), table["rows"]) for fact, table in facts.items()
    }
    written[PAIRS] = ((*place, PAIRS), entry.get(PAIRS, []))
    for trigger, (where, texts) in written.items():
        for line in read_lines(source, where, texts):
            check_line(source, line, trigger, states, leases, actions)
            for key in keys_of(line, trigger):
                if closed(cells.get(key, ())):
                    raise source.error(
                        line.place, f"unreachable in {key[0]}: a row above it has no guards"
                    )
                cells[key] = (*cells.get(key, ()), line.row)
    stale = {
        fact: read_effects(table["stale"])[1] for fact, table in facts.items() if "stale" in table
    }
    for fact, answers in stale.items():
        source.require_known(
            (*place, fact, "stale"), (action for action, _ in answers), actions, "action"
        )
    descriptions = {fact: table["says"] for fact, table in facts.items()}
    terminal = tuple(entry.get("terminal", ()))
    optional = tuple(fact for fact, table in facts.items() if "otherwise" in table)
    for fact in optional:
        source.require_known(
            (*place, fact, "otherwise"), [facts[fact]["otherwise"]], (IGNORED,), "default"
        )
        cells |= ignoring(cells, states, fact, source.where((*place, fact, "otherwise")))
    role = Role(
        name, entry["title"], states, leases, terminal, descriptions, stale, cells, optional
    )
    _check_ways(source, role)
    return role


def ignoring(cells: Cells, states: Iterable[str], fact: str, place: str) -> Cells:
    """The cells of a fact that lack a row without guards, each completed by one that ignores the
    fact.
    """
    last = Row((), "", IGNORED, "", (), (), place=place)
    rows = {(state, fact): cells.get((state, fact), ()) for state in states}
    return {key: (*each, last) for key, each in rows.items() if not closed(each)}


def closed(rows: tuple[Row, ...]) -> bool:
    """Whether one of the rows has no guards, so that the cell always matches."""
    return any(not row.guards for row in rows)


def check_line(
    source: Source,
    line: Line,
    heard: str,
    states: tuple[str, ...],
    leases: tuple[str, ...],
    actions: Iterable[str],
) -> None:
    """Raise BadInput unless every name in the line is declared and the row leads to a state of its
    own machine.
    """
    own = leases if line.states[0] in leases and heard != PAIRS else states
    source.require_known(line.place, line.states, own, "state")
    if (heard == PAIRS) != bool(line.leases):
        raise source.error(line.place, f"'Poll with Lease' is a row of `{PAIRS}`, and only there")
    if line.leases and not line.row.to:
        raise source.error(line.place, "a row of pairs must lead to another state")
    source.require_known(line.place, line.leases, leases, "state")
    if line.row.to:
        source.require_known(
            line.place, [line.row.to], (*states, *leases) if line.leases else own, "state"
        )
    source.require_known(line.place, (action for action, _ in line.row.actions), actions, "action")


def unsaid(role: Role) -> str | None:
    """Describe the first cell in which no row matches if no guard holds. None if every cell is
    complete.
    """
    in_lease = {trigger for state, trigger in role.cells if state in role.leases}
    for fact in role.facts:
        for state in (*role.states, *(role.leases if fact in in_lease else ())):
            rows = role.cells.get((state, fact), ())
            if not closed(rows):
                return (
                    f"role {role.name!r}: no row handles {fact} in "
                    f"{state}{' when no guard holds' if rows else ''}"
                )
    return None


def _check_ways(source: Source, role: Role) -> None:
    """Raise BadInput for an incomplete cell, an unreachable state, or an exit from a terminal
    state.
    """
    place: Place = ("role", role.name)
    if gap := unsaid(role):
        raise source.error(place, f"{gap}; add a row, or mark it ignored or illegal")
    reached = {
        role.states[0],
        *role.leases[:1],
        *(row.to for rows in role.cells.values() for row in rows),
    }
    for state in (*role.states, *role.leases):
        if state not in reached:
            raise source.error(
                (*place, "states"), f"role {role.name!r}: no row ever leads to state {state!r}"
            )
    for (state, _), rows in role.cells.items():
        for row in rows:
            if (
                state in role.terminal
                and row.to in role.states
                and row.to not in (*UNPOLLED, state)
            ):
                raise source.error(
                    place, f"terminal state {state!r} has an exit to {row.to!r} ({row.place})"
                )
