"""Puts a switch on each row and each guard of the protocol's tables.

Without a row, the next one of its cell applies. If there is none, the fact is ignored: to make it
illegal would catch every such mutant, whatever the row is for. Without a guard, its row applies
more often. A row without guards that only says ``ignored`` or ``illegal`` has no effect to remove.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from tools.mutation.switches import Switches

from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.rows import IGNORED, Row
from kvpoll.spec.tables import Key, Role

IGNORE = Row(guards=(), to="", end=IGNORED, cause="", updates=(), actions=())

Rows = tuple[Row, ...]


def _written_rows(role: Role) -> Iterator[tuple[str, Row, list[Key]]]:
    """Yield each row that decides something, with its name and its cells."""
    cells_of: dict[Row, list[Key]] = {}
    for key, rows in role.cells.items():
        for row in rows:
            if row.guards or not row.end:
                cells_of.setdefault(row, []).append(key)
    for row, keys in cells_of.items():
        states = ", ".join(dict.fromkeys(state for state, _ in keys))
        triggers = ", ".join(dict.fromkeys(trigger for _, trigger in keys))
        guards = f" if {', '.join(row.guards)}" if row.guards else ""
        if triggers in role.facts:
            yield f"{role.name} {triggers}: {states}{guards}", row, keys
        else:
            yield f"{role.name} pairs: {states} with {triggers}{guards}", row, keys


def _without(role: Role, key: Key, changed: Row, guard: str | None) -> Rows:
    """Return a cell without a row, or without one guard of it."""
    rows = list(role.cells[key])
    if guard is None:
        rows.remove(changed)
    else:
        guards = tuple(other for other in changed.guards if other != guard)
        rows[rows.index(changed)] = changed._replace(guards=guards)
    _, trigger = key
    return (*rows, IGNORE) if trigger in role.facts else tuple(rows)


class TableSwitches:
    """Registers the mutants of the reference's tables.

    cells: (role, cell) -> mutant -> the rows that the cell has under it.
    stale: (role, fact) -> the mutant that removes its answer to an incarnation that has ended.
    """

    def __init__(self, switches: Switches) -> None:
        self.switches = switches
        self.roles = load().profile(REFERENCE).roles
        self.cells: dict[tuple[str, Key], dict[int, Rows]] = {}
        self.stale: dict[tuple[str, str], int] = {}
        for role in self.roles.values():
            for name, row, keys in _written_rows(role):
                changes = ("removed", *(f"without {guard}" for guard in row.guards))
                first = switches.add(name, 0, changes)
                for mutant, guard in enumerate((None, *row.guards), first):
                    for key in keys:
                        variants = self.cells.setdefault((role.name, key), {})
                        variants[mutant] = _without(role, key, row, guard)
            for fact in role.stale:
                name = f"{role.name} {fact}: stale"
                self.stale[role.name, fact] = switches.add(name, 0, ("removed",))

    def _variants(self, role: Role, key: Key) -> dict[int, Rows]:
        """Return the mutants of a cell. It has none if a defect has changed it."""
        if role.cells.get(key) != self.roles[role.name].cells.get(key):
            return {}
        return self.cells.get((role.name, key), {})

    def mutated(self, role: Role) -> Role:
        """Return a table with the active mutant applied."""
        active = self.switches.active
        if active is None:
            return role
        cells = {
            key: self._variants(role, key).get(active, rows) for key, rows in role.cells.items()
        }
        stale = {
            fact: answer
            for fact, answer in role.stale.items()
            if self.stale.get((role.name, fact)) != active
        }
        return replace(role, cells=cells, stale=stale)

    def note_reach(self, role: Role, key: Key, holds: Callable[[Row], bool]) -> None:
        """Record the mutants under which this step would take another row."""

        def effect_of(rows: Rows) -> object:
            try:
                row = next(filter(holds, rows), IGNORE)
            except Exception as error:  # A guard may rely on the ones before it.
                return error
            return row._replace(guards=()).behaviour

        if self.switches.active is not None:
            return
        variants = self._variants(role, key)
        if unreached := variants.keys() - self.switches.reached:
            effect = effect_of(role.cells[key])
            changed = [mutant for mutant in unreached if effect_of(variants[mutant]) != effect]
            self.switches.reached.update(changed)

    def install(self) -> None:
        """Apply the switches to every machine that is built from now on."""
        from kvpoll.statemachine.machine import Machine, RoomMachine
        from kvpoll.statemachine.words import holds

        def mutate(machine: Machine, *_: Any) -> None:
            machine.role = self.mutated(machine.role)

        def note_row(machine: Machine, key: Key, state: Any, detail: Any) -> None:
            self.note_reach(
                machine.role, key, lambda row: holds(row, state, detail, machine.profile)
            )

        def note_decision(machine: Machine, state: Any, fact: str, seen: object) -> None:
            note_row(machine, (state[0], fact), state, seen)

        def note_stale(machine: Machine, room: Any, fact: str, *_: Any) -> None:
            if (machine.role.name, fact) in self.stale:
                self.switches.reached.add(self.stale[machine.role.name, fact])

        _follow(Machine, "__init__", mutate)
        _follow(Machine, "_row", note_row)
        _follow(Machine, "decide", note_decision)
        _follow(RoomMachine, "_take_foreign", note_stale)


def _follow(cls: type, name: str, follower: Callable[..., None]) -> None:
    """Call ``follower`` after each call of a method, with the same arguments."""
    method = getattr(cls, name)

    def both(*arguments: Any) -> Any:
        result = method(*arguments)
        follower(*arguments)
        return result

    setattr(cls, name, both)
