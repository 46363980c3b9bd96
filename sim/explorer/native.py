"""The Python side of ``_search.c``, which computes successors from its own tables and calls back
here on a miss.

Without a compiler the breadth-first search uses the numpy tables of ``tables.py``, and there is no
depth-first search.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from importlib import import_module
from typing import Any, Final

import numpy as np

from kvpoll.sim.explorer import budget
from kvpoll.sim.explorer.system import AT_ONCE, Move, Outcome
from kvpoll.sim.explorer.tables import Effects, Group, Learned, Orders

try:
    compiled: Any = import_module("kvpoll.sim.explorer._search")
except ImportError:
    compiled = None

OWED, WAITED_FOR, STEP, HASTY = 1, 2, 4, 8
"""The flags of outcomes and states, as in ``_search.c``."""

_CHANGE: Final = (0, 0)
"""The part of an outcome that the C code fills in."""


class Model(ABC):
    """The callbacks by which the C code queries a system.

    levels: the groups of moves, by patience. tables: the C code's cache of the answers.
    """

    def __init__(
        self, levels: Sequence[Sequence[Group]], effects: Sequence[Effects], orders: Orders
    ) -> None:
        self.groups = [group for level in levels for group in level]
        self.effects, self.orders = effects, orders
        self.cells = [each.values for each in effects]
        self._flags = {
            number: _flags_of(move) for group in self.groups for number, move in group.moves
        }
        self._budget = orders.places[budget.CELL]
        layout = list[int]()
        for patience, level in enumerate(levels):
            for group in level:
                needed = -1 if group.needed is None else group.needed
                layout += [patience, needed, group.hears, len(group.scope), *group.scope]
        self.tables = compiled.tables(
            np.array(layout, np.int32).tobytes(), len(effects), self._budget
        )

    def passes(self, number: int, value: int) -> bool:
        """Whether a cell value meets the precondition of group ``number``.

        For the number after the last group: whether this value of the fault budget is spent.
        """
        if number == len(self.groups):
            return budget.is_spent(self.cells[self._budget].values[value])
        return self.groups[number].is_possible(value)

    def outcomes(self, number: int, combination: tuple[int, ...]) -> list[int]:
        """The outcomes of a group's moves for these cell values: their count, then each in
        ``_search.c``'s layout.
        """
        group, cells, numbers = self.groups[number], self.cells, [0]
        values = [
            cells[cell].values[part] for cell, part in zip(group.scope, combination, strict=True)
        ]
        for move_number, move in group.moves:
            for index, outcome in enumerate(move.act(*values)):
                writes = list[int]()
                for cell, before, after in zip(group.scope, values, outcome.after, strict=True):
                    if after is not before:
                        writes += (cell, cells[cell].number(after))
                effects = self.orders.of(outcome, group.scope)
                flags = self._flags[move_number] | HASTY * (AT_ONCE in outcome.marks)
                witness = self.witness(move_number, outcome)
                numbers += (move_number, index, flags, witness, len(writes) // 2, len(effects) // 2)
                numbers += (*_CHANGE, *writes, *effects)
                numbers[0] += 1
        return numbers

    @abstractmethod
    def witness(self, move: int, outcome: Outcome) -> int:
        """The number by which the C code reports that it has taken this outcome."""

    @abstractmethod
    def applied(self, cell: int, value: int, operation: int) -> int:
        """The number of a cell's value after an operation. Returning ``~number`` stops a
        depth-first search.
        """


def _flags_of(move: Move) -> int:
    return (
        OWED * move.fair
        | WAITED_FOR * move.is_waited_for
        | STEP * (move.fair and move.kind == "step")
    )


class Expander(Model):
    """The successors of many states at a time, for the breadth-first search. learned: the outcomes
    of all groups.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.learned = Learned()
        self._closed: set[int] = set()
        self._moves: list[int] = []

    def witness(self, move: int, outcome: Outcome) -> int:
        self.learned.outcomes.append(outcome)
        self._moves.append(move)
        return len(self._moves) - 1

    def applied(self, cell: int, value: int, operation: int) -> int:
        return value if cell in self._closed else self.effects[cell].after(value, operation)

    def expand(self, block: Any, closed: set[int]) -> tuple[Any, Any, Any, Any]:
        """The parent, outcome and row of each successor, in the order of their groups, and the
        flags of each state.

        closed: the cells of monitors that receive no more events.
        """
        has_closed, self._closed = closed != self._closed, set(closed)
        links, rows, flags = (
            np.frombuffer(each, np.int32)
            for each in compiled.expand(self.tables, self, block.tobytes(), has_closed)
        )
        self.learned.move.extend(self._moves[self.learned.move.size :])
        parent, outcome, group = links.reshape(-1, 3).T.astype(np.int64)
        order = np.lexsort((group, flags[parent] & HASTY == 0))
        return parent[order], outcome[order], rows.reshape(-1, block.shape[1])[order], flags
