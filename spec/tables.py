"""Builds the transition tables of one role: for each state and fact, the rows that are tried in
order.

A role that holds pages has two machines, poll and lease. Their states have distinct names, so one
mapping holds all cells: (poll, fact), (lease, fact) and, for the rows of pairs, (poll, lease).
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from kvpoll.spec.declarations import NOTHING, Declarations
from kvpoll.spec.rows import IGNORED, Actions, Line, Row, read_effects, read_lines
from kvpoll.spec.source import Place, Source
from kvpoll.spec.timers import TIMERS, Timer
from kvpoll.spec.vocabulary import UNPOLLED

Key = tuple[str, str]
Cells = Mapping[Key, tuple[Row, ...]]

PAIRS: Final = "pairs"
"""This key holds the rows that a (poll, lease) pair triggers without a fact, after every step."""

_ROLE = {"title": str, "states": list, "terminal": list, "leases": list, PAIRS: list}
_FACT = {"says": str, "rows": list, "stale": str, "otherwise": str}


@dataclass(frozen=True)
class Role:
    """Holds the states, facts and rows of one role under one profile.

    states, leases: the first of each is the initial state. A role that holds no pages has no
        leases.
    facts: fact name -> description.
    stale: fact name -> the reply if the fact is addressed to an incarnation that has ended.
    optional: facts that are ignored wherever no row matches, even in states that a defect adds, so
        that a defect written before the fact existed still loads.
    declared: the words that defects have added. A substate has cells, but is not in ``states``.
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
    declared: Declarations = NOTHING

    @functools.cached_property
    def timers(self) -> Mapping[str, Timer]:
        """Return the timers of a room: the built-in ones, and then the declared ones."""
        return {**TIMERS.get(self.name, {}), **self.declared.timers}

    def poll_of(self, state: str) -> str:
        """Return the poll of a substate. Any other state stands for itself."""
        return self.declared.substates.get(state, state)

    @functools.cached_property
    def guard_names(self) -> frozenset[str]:
        """Return the guards that its rows name, whether negated or not."""
        guards = (guard for rows in self.cells.values() for row in rows for guard in row.guards)
        return frozenset(guard.removeprefix("not ") for guard in guards)

    @functools.cached_property
    def update_names(self) -> frozenset[str]:
        """Return the updates that its rows name."""
        return frozenset(
            update for rows in self.cells.values() for row in rows for update in row.updates
        )

    def rows(self, state: str, heard: str) -> tuple[Row, ...]:
        """Return the reachable rows of a cell, which end with the first one without guards.

        A substate's own rows are followed by those of its poll, which leave it only with the poll.
        """
        rows = self.cells.get((state, heard), ())
        if (poll := self.poll_of(state)) != state:
            inherited = self.cells.get((poll, heard), ())
            rows += tuple(row._replace(to="") if row.to == poll else row for row in inherited)
        for index, row in enumerate(rows):
            if not row.guards:
                return rows[: index + 1]
        return rows

    def lines(self) -> Iterator[tuple[str, tuple[str, ...], Row]]:
        """Yield each distinct row as (its fact or lease, the states that have it, the row)."""
        found: dict[tuple[str, Row], list[str]] = {}
        inherited = [
            (substate, trigger)
            for substate, poll in self.declared.substates.items()
            for state, trigger in self.cells
            if state == poll
        ]
        for state, trigger in dict.fromkeys((*self.cells, *inherited)):
            for row in self.rows(state, trigger):
                found.setdefault((trigger, row), []).append(state)
        yield from ((trigger, tuple(states), row) for (trigger, row), states in found.items())


def keys_of(line: Line, trigger: str) -> Iterable[Key]:
    """Return the cells that a line belongs to."""
    return itertools.product(line.states, line.leases or (trigger,))


def read_role(source: Source, name: str, actions: Mapping[str, str]) -> Role:
    """Parse one [role.*] section. Raises BadInput if it is incomplete or contradictory."""
    place = ("role", name)
    entry = source.table(place)
    facts = {fact: table for fact, table in entry.items() if fact[:1].isupper()}
    forms = _ROLE | dict.fromkeys(facts, dict)
    source.require_forms(place, entry, forms, needed=("title", "states"), what=f"role {name!r}")
    for fact, table in facts.items():
        source.require_forms(
            (*place, fact), table, _FACT, needed=("says", "rows"), what=f"fact {fact!r}"
        )
    states = tuple(entry["states"])
    leases = tuple(entry.get("leases", ()))
    terminal = tuple(entry.get("terminal", ()))
    source.require_known((*place, "terminal"), terminal, states, "state")

    lines = {
        fact: read_lines(source, (*place, fact, "rows"), table["rows"])
        for fact, table in facts.items()
    }
    lines[PAIRS] = read_lines(source, (*place, PAIRS), entry.get(PAIRS, []))
    cells: dict[Key, tuple[Row, ...]] = {}
    for trigger, own_lines in lines.items():
        for line in own_lines:
            check_line(source, line, trigger, states, leases, actions)
            _append_row(source, cells, line, trigger)

    stale: dict[str, Actions] = {}
    for fact, table in facts.items():
        if "stale" in table:
            _, replies = read_effects(table["stale"])
            names = [action for action, _ in replies]
            source.require_known((*place, fact, "stale"), names, actions, "action")
            stale[fact] = replies

    optional = tuple(fact for fact, table in facts.items() if "otherwise" in table)
    for fact in optional:
        default_place = (*place, fact, "otherwise")
        source.require_known(default_place, [facts[fact]["otherwise"]], (IGNORED,), "default")
        cells |= complete_by_ignoring(cells, states, fact, source.where(default_place))

    role = Role(
        name=name,
        title=entry["title"],
        states=states,
        leases=leases,
        terminal=terminal,
        facts={fact: table["says"] for fact, table in facts.items()},
        stale=stale,
        cells=cells,
        optional=optional,
    )
    _check_graph(source, role)
    return role


def _append_row(
    source: Source, cells: dict[Key, tuple[Row, ...]], line: Line, trigger: str
) -> None:
    """Add a line's row to the end of its cells. Raises BadInput if it could never be taken."""
    for key in keys_of(line, trigger):
        rows = cells.get(key, ())
        if always_matches(rows):
            state, _ = key
            raise source.error(line.place, f"unreachable in {state}: a row above it has no guards")
        cells[key] = (*rows, line.row)


def complete_by_ignoring(cells: Cells, states: Iterable[str], fact: str, place: str) -> Cells:
    """Return the incomplete cells of a fact, each with a last row that ignores the fact."""
    ignore = Row(guards=(), to="", end=IGNORED, cause="", updates=(), actions=(), place=place)
    completed = {}
    for state in states:
        rows = cells.get((state, fact), ())
        if not always_matches(rows):
            completed[state, fact] = (*rows, ignore)
    return completed


def always_matches(rows: tuple[Row, ...]) -> bool:
    """Return whether one of the rows has no guards, so that the cell always matches."""
    return any(not row.guards for row in rows)


def check_line(
    source: Source,
    line: Line,
    trigger: str,
    states: tuple[str, ...],
    leases: tuple[str, ...],
    actions: Iterable[str],
) -> None:
    """Raise BadInput for an undeclared name, or a row that leads into the other machine."""
    is_pair_row = trigger == PAIRS
    is_lease_row = line.states[0] in leases and not is_pair_row
    own_states = leases if is_lease_row else states
    source.require_known(line.place, line.states, own_states, "state")
    if is_pair_row != bool(line.leases):
        raise source.error(line.place, f"'Poll with Lease' is a row of `{PAIRS}`, and only there")
    if is_pair_row and not line.row.to:
        raise source.error(line.place, "a row of pairs must lead to another state")
    source.require_known(line.place, line.leases, leases, "state")
    if line.row.to:
        targets = states + leases if is_pair_row else own_states
        source.require_known(line.place, [line.row.to], targets, "state")
    source.require_known(line.place, (action for action, _ in line.row.actions), actions, "action")


def describe_gap(role: Role) -> str | None:
    """Describe the first cell in which no row may match. Returns None if all are complete."""
    lease_facts = {trigger for state, trigger in role.cells if state in role.leases}
    for fact in role.facts:
        states = role.states + role.leases if fact in lease_facts else role.states
        for state in states:
            rows = role.cells.get((state, fact), ())
            if not always_matches(rows):
                condition = " when no guard holds" if rows else ""
                return f"role {role.name!r}: no row handles {fact} in {state}{condition}"
    return None


def _check_graph(source: Source, role: Role) -> None:
    """Raise BadInput for an incomplete cell, an unreachable state or a terminal state's exit."""
    place: Place = ("role", role.name)
    if gap := describe_gap(role):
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
            # A room that has ended may still be cleared, which leads to a state without a poll.
            changes_poll = row.to in role.states and row.to not in (*UNPOLLED, state)
            if state in role.terminal and changes_poll:
                raise source.error(
                    place, f"terminal state {state!r} has an exit to {row.to!r} ({row.place})"
                )
