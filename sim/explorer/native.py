"""The Python side of ``_search.c``, which caches successors and calls back here on a miss.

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
from kvpoll.sim.explorer.tables import EffectEncoder, Effects, Group, Ints, Learned, Rows

try:
    compiled: Any = import_module("kvpoll.sim.explorer._search")
except ImportError:
    compiled = None

# The flags of an outcome, as in ``_search.c``. A state has the flags of its outcomes.
OWED: Final = 1  # The move is fair.
WAITED_FOR: Final = 2  # Moves of higher levels wait for it.
STEP: Final = 4  # It is fair, and of the kind "step".
SINGLE_STEP: Final = 8  # It is marked ``AT_ONCE``. Of a state: no other outcome was taken.

_CHANGE: Final = (0, 0)
"""The part of an outcome that the C code fills in."""


class Model(ABC):
    """The callbacks by which the C code queries a system.

    levels: the groups of moves, by patience.
    tables: the C code's cache of the answers.
    """

    def __init__(
        self, levels: Sequence[Sequence[Group]], effects: Sequence[Effects], encoder: EffectEncoder
    ) -> None:
        self.groups = [group for level in levels for group in level]
        self.effects = effects
        self.encoder = encoder
        self.cells = [each.values for each in effects]
        self._flags = {
            number: _flags_of(move) for group in self.groups for number, move in group.moves
        }
        self._budget = encoder.places[budget.CELL]
        layout: list[int] = []
        for patience, level in enumerate(levels):
            for group in level:
                needed = -1 if group.needed is None else group.needed
                layout += [patience, needed, group.delivers, len(group.scope), *group.scope]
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
        """Return a group's outcomes for these value numbers: their count, and a row for each.

        ``_search.c`` declares the fields of a row.
        """
        group = self.groups[number]
        cells = self.cells
        values = [
            cells[cell].values[value] for cell, value in zip(group.scope, combination, strict=True)
        ]
        count = 0
        rows: list[int] = []
        for move_number, move in group.moves:
            for index, outcome in enumerate(move.act(*values)):
                writes: list[int] = []
                for cell, before, after in zip(group.scope, values, outcome.after, strict=True):
                    if after is not before:
                        writes += (cell, cells[cell].number(after))
                effects = self.encoder.of(outcome, group.scope)
                flags = self._flags[move_number]
                if AT_ONCE in outcome.marks:
                    flags |= SINGLE_STEP
                witness = self.witness(move_number, outcome)
                rows += (move_number, index, flags, witness, len(writes) // 2, len(effects) // 2)
                rows += (*_CHANGE, *writes, *effects)
                count += 1
        return [count, *rows]

    @abstractmethod
    def witness(self, move: int, outcome: Outcome) -> int:
        """The number by which the C code reports that it has taken this outcome."""

    @abstractmethod
    def applied(self, cell: int, value: int, operation: int) -> int:
        """The number of a cell's value after an operation. Returning ``~number`` stops a
        depth-first search.
        """


def _flags_of(move: Move) -> int:
    if not move.fair:
        return 0
    flags = OWED
    if move.is_waited_for:
        flags |= WAITED_FOR
    if move.kind == "step":
        flags |= STEP
    return flags


class Expander(Model):
    """Computes the successors of many states at a time, for the breadth-first search.

    learned: the outcomes of all groups.
    """

    def __init__(
        self, levels: Sequence[Sequence[Group]], effects: Sequence[Effects], encoder: EffectEncoder
    ) -> None:
        super().__init__(levels, effects, encoder)
        self.learned = Learned()
        self._closed: set[int] = set()
        self._moves: list[int] = []

    def witness(self, move: int, outcome: Outcome) -> int:
        self.learned.outcomes.append(outcome)
        self._moves.append(move)
        return len(self._moves) - 1

    def applied(self, cell: int, value: int, operation: int) -> int:
        return value if cell in self._closed else self.effects[cell].after(value, operation)

    def expand(self, block: Rows, closed: set[int]) -> tuple[Ints, Ints, Rows, Ints]:
        """Return the parent, outcome and row of each successor, and the flags of each state.

        closed: the cells of monitors that receive no more events.
        """
        is_cache_stale = closed != self._closed
        self._closed = set(closed)
        buffers = compiled.expand(self.tables, self, block.tobytes(), is_cache_stale)
        links, rows, flags = (np.frombuffer(buffer, np.int32) for buffer in buffers)
        self.learned.move.extend(self._moves[self.learned.move.size :])
        parent, outcome, group = links.reshape(-1, 3).T.astype(np.int64)
        # This is the order of the search in numpy, so that both find the same counterexamples.
        order = np.lexsort((group, (flags[parent] & SINGLE_STEP) == 0))
        return parent[order], outcome[order], rows.reshape(-1, block.shape[1])[order], flags
