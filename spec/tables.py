"""The tables of one role, read from text: for each state and each fact the rows that are tried, in order.

A role that holds pages is two machines side by side, poll and lease. Their states have different names, so one mapping
of cells holds both, and the rows of pairs too: (poll, fact), (lease, fact) and (poll, lease).
"""

from __future__ import annotations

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
"""Where the rows stand that a pair of states triggers by itself, after every step."""

_ROLE = {"title": str, "states": list, "terminal": list, "leases": list, PAIRS: list}
_FACT = {"says": str, "rows": list, "stale": str, "otherwise": str}


@dataclass(frozen=True)
class Role:
    """One role of the protocol under one profile.

    states, leases: the first of each is where a machine begins; no leases where no pages are held. facts: what each
    means. stale: what is answered to a fact that was meant for an incarnation that is over. optional: facts that are
    ignored wherever no row matches, also in states that a defect adds; a defect written before the fact existed loads.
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

    def rows(self, state: str, heard: str) -> tuple[Row, ...]:
        """The rows of a cell that can be taken: none below one without guards."""
        rows = self.cells.get((state, heard), ())
        ends = [number for number, row in enumerate(rows, start=1) if not row.guards]
        return rows[: ends[0]] if ends else rows

    def lines(self) -> Iterator[tuple[str, tuple[str, ...], Row]]:
        """Every row once: the fact (or lease) that it answers, the states in which it does, and the row."""
        found: dict[tuple[str, Row], list[str]] = {}
        for state, heard in self.cells:
            for row in self.rows(state, heard):
                found.setdefault((heard, row), []).append(state)
        yield from ((heard, tuple(states), row) for (heard, row), states in found.items())


def keys_of(line: Line, heard: str) -> Iterable[Key]:
    """The cells in which a line stands."""
    return itertools.product(line.states, line.leases or (heard,))


def read_role(source: Source, name: str, actions: Mapping[str, str]) -> Role:
    """One [role.*] section, complete and without contradiction. Raises BadInput."""
    place = ("role", name)
    entry = source.table(place)
    facts = {fact: told for fact, told in entry.items() if fact[:1].isupper()}
    source.require_forms(place, entry, _ROLE | dict.fromkeys(facts, dict), ("title", "states"), f"role {name!r}")
    for fact, told in facts.items():
        source.require_forms((*place, fact), told, _FACT, ("says", "rows"), f"fact {fact!r}")
    states, leases = tuple(entry["states"]), tuple(entry.get("leases", ()))
    source.require_known((*place, "terminal"), entry.get("terminal", ()), states, "state")
    cells: dict[Key, tuple[Row, ...]] = {}
    written: dict[str, tuple[Place, list[str]]] = {
        fact: ((*place, fact, "rows"), told["rows"]) for fact, told in facts.items()
    }
    written[PAIRS] = ((*place, PAIRS), entry.get(PAIRS, []))
    for heard, (where, texts) in written.items():
        for line in read_lines(source, where, texts):
            check_line(source, line, heard, states, leases, actions)
            for key in keys_of(line, heard):
                if closed(cells.get(key, ())):
                    raise source.error(line.place, f"unreachable in {key[0]}: a row above it has no guards")
                cells[key] = (*cells.get(key, ()), line.row)
    stale = {fact: read_effects(told["stale"])[1] for fact, told in facts.items() if "stale" in told}
    for fact, answers in stale.items():
        source.require_known((*place, fact, "stale"), (action for action, _ in answers), actions, "action")
    says = {fact: told["says"] for fact, told in facts.items()}
    terminal = tuple(entry.get("terminal", ()))
    optional = tuple(fact for fact, told in facts.items() if "otherwise" in told)
    for fact in optional:
        source.require_known((*place, fact, "otherwise"), [facts[fact]["otherwise"]], (IGNORED,), "default")
        cells |= ignoring(cells, states, fact, source.where((*place, fact, "otherwise")))
    role = Role(name, entry["title"], states, leases, terminal, says, stale, cells, optional)
    _check_ways(source, role)
    return role


def ignoring(cells: Cells, states: Iterable[str], fact: str, place: str) -> Cells:
    """The cells of a fact that lack a row without guards, each completed by one that ignores the fact."""
    last = Row((), "", IGNORED, "", (), (), place=place)
    rows = {(state, fact): cells.get((state, fact), ()) for state in states}
    return {key: (*each, last) for key, each in rows.items() if not closed(each)}


def closed(rows: tuple[Row, ...]) -> bool:
    """Is one of the rows taken whatever the guards say?"""
    return any(not row.guards for row in rows)


def check_line(
    source: Source, line: Line, heard: str, states: tuple[str, ...], leases: tuple[str, ...], actions: Iterable[str]
) -> None:
    """Every name in the line is declared, and the row leads to a state of its own machine. Raises BadInput."""
    own = leases if line.states[0] in leases and heard != PAIRS else states
    source.require_known(line.place, line.states, own, "state")
    if (heard == PAIRS) != bool(line.leases):
        raise source.error(line.place, f"'Poll with Lease' is a row of `{PAIRS}`, and only there")
    if line.leases and not line.row.to:
        raise source.error(line.place, "a row of pairs must lead to another state")
    source.require_known(line.place, line.leases, leases, "state")
    if line.row.to:
        source.require_known(line.place, [line.row.to], (*states, *leases) if line.leases else own, "state")
    source.require_known(line.place, (action for action, _ in line.row.actions), actions, "action")


def unsaid(role: Role) -> str | None:
    """The first cell of which nothing is said when no guard holds; None: every fact has an answer in every state."""
    in_lease = {heard for state, heard in role.cells if state in role.leases}
    for fact in role.facts:
        for state in (*role.states, *(role.leases if fact in in_lease else ())):
            rows = role.cells.get((state, fact), ())
            if not closed(rows):
                return f"role {role.name!r}: no row handles {fact} in {state}{' when no guard holds' if rows else ''}"
    return None


def _check_ways(source: Source, role: Role) -> None:
    """Nothing is left unsaid, no state is out of reach, and nothing leads on from a terminal state."""
    place: Place = ("role", role.name)
    if gap := unsaid(role):
        raise source.error(place, f"{gap}; add a row, or mark it ignored or illegal")
    reached = {role.states[0], *role.leases[:1], *(row.to for rows in role.cells.values() for row in rows)}
    for state in (*role.states, *role.leases):
        if state not in reached:
            raise source.error((*place, "states"), f"role {role.name!r}: no row ever leads to state {state!r}")
    for (state, _), rows in role.cells.items():
        for row in rows:
            if state in role.terminal and row.to in role.states and row.to not in (*UNPOLLED, state):
                raise source.error(place, f"terminal state {state!r} has an exit to {row.to!r} ({row.place})")
