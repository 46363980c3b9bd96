"""Local steps as integers: what each move does to each combination of local values, learned once.

Every cell numbers the values that it has ever had, from 0. A *group* holds all moves of one scope:
for each combination of value numbers in that scope, which outcomes there are, and for each outcome
the new numbers and the operations on other cells. An *effect table* holds, for (value, operation)
of a cell, the value that results.

The functions behind the tables are the step functions of ``statemachine/`` and the monitors of
``spec/``; they are called for a combination that has not been seen before, and never again.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence, Sized
from functools import cached_property
from operator import gt
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from kvpoll.sim.explorer.judges import Judge
from kvpoll.sim.explorer.system import AT_ONCE, Cell, Move, Outcome

Ints = npt.NDArray[np.signedinteger[Any]]
Hashes = npt.NDArray[np.uint64]

Rows = npt.NDArray[np.int32]
"""States as a table, with a row for each state and the number of a value for each cell."""

Numbers = npt.NDArray[np.integer[Any]]
"""One such row or several, in any integer type."""

DENSE_LIMIT: Final = 1 << 24
"""Largest table that is indexed directly; above it, keys are sorted and searched."""

SPARSE_LIMIT: Final = 1 << 63
"""The most combinations that one index can have: keys are signed 64-bit integers, and more would
collide.
"""

_keys: Final = np.ravel_multi_index
"""Packs each combination of numbers into one mixed-radix integer."""


class Growing:
    """A numpy column that grows by doubling. Beyond ``size``, ``data`` holds ``fill``."""

    __slots__ = ("data", "fill", "size")

    def __init__(self, dtype: npt.DTypeLike, fill: int = 0) -> None:
        self.data: npt.NDArray[Any] = np.full(64, fill, dtype)
        self.fill = fill
        self.size = 0

    def extend(self, values: Sequence[Any], first: int | None = None) -> None:
        """Add values, after the last one or from a later place on."""
        first = self.size if first is None else first
        self.size = first + len(values)
        while self.size > len(self.data):
            self.data = np.concatenate(
                [self.data, np.full(len(self.data), self.fill, self.data.dtype)]
            )
        self.data[first : self.size] = values


class Values:
    """Numbers the values of one cell, and gives each a 64-bit hash.

    A state's hash is the sum of its cells' hashes, so it is cheap to update when one cell changes.
    """

    def __init__(self, cell: Cell) -> None:
        self.cell = cell
        self.values: list[Any] = []
        self.numbers: dict[Any, int] = {}
        self._hashes = Growing(np.uint64)

    def number(self, value: Any) -> int:
        """Return the number of a value, which gets the next one if it is new."""
        number = self.numbers.get(value)
        if number is None:
            number = len(self.values)
            self.numbers[value] = number
            self.values.append(value)
        return number

    def is_violated(self, number: int) -> bool:
        """Whether this value is the state of a monitor that has reported a violation."""
        return getattr(self.values[number], "violated", None) is not None

    @property
    def hashes(self) -> Hashes:
        """The 64 bits of each value, by its number."""
        if self._hashes.size < len(self.values):
            names = [
                f"{self.cell.name}={number}".encode()
                for number in range(self._hashes.size, len(self.values))
            ]
            self._hashes.extend(
                [int.from_bytes(hashlib.blake2b(name, digest_size=8).digest()) for name in names]
            )
        return self._hashes.data


class _Dense(NamedTuple):
    """An index with a slot for every combination, updated in place."""

    capacities: tuple[int, ...]
    rows: npt.NDArray[np.int32]

    def find(self, keys: Ints) -> npt.NDArray[np.int32]:
        return self.rows[keys]

    def with_rows(self, keys: Ints, rows: npt.NDArray[np.int32]) -> _Dense:
        self.rows[keys] = rows
        return self


class _Sparse(NamedTuple):
    """Combinations in order of their keys, and the row of each."""

    capacities: tuple[int, ...]
    keys: Ints
    rows: npt.NDArray[np.int32]

    def find(self, keys: Ints) -> npt.NDArray[np.int32]:
        if not len(self.keys):
            return np.full(len(keys), -1, np.int32)
        places = np.minimum(np.searchsorted(self.keys, keys), len(self.keys) - 1)
        return np.where(self.keys[places] == keys, self.rows[places], np.int32(-1))

    def with_rows(self, keys: Ints, rows: npt.NDArray[np.int32]) -> _Sparse:
        keys = np.concatenate([self.keys, keys])
        order = np.argsort(keys, kind="stable")
        return _Sparse(self.capacities, keys[order], np.concatenate([self.rows, rows])[order])


class KeyIndex:
    """Maps combinations of numbers to rows, and computes the missing rows on demand.

    * numbered: for each position of a combination, the list that its number indexes.
    * learn: called with the combinations that are new. They get the next rows, in order.
    """

    def __init__(
        self, numbered: Sequence[Sized], learn: Callable[[list[tuple[int, ...]]], None]
    ) -> None:
        self.numbered = numbered
        self.known: list[tuple[int, ...]] = []
        self._learn = learn
        self._index = self._build((4,) * len(numbered))

    def find(self, parts: Sequence[Ints]) -> npt.NDArray[np.int32]:
        """Return the rows of many combinations, given an array of numbers for each position."""
        self._grow()
        rows = self._index.find(_keys(tuple(parts), self._index.capacities))
        (unknown,) = (rows < 0).nonzero()
        if len(unknown):
            missing = sorted(set(zip(*[part[unknown].tolist() for part in parts], strict=True)))
            self._learn(missing)
            self._grow()  # Learning may have numbered new values.
            new = np.arange(len(self.known), len(self.known) + len(missing), dtype=np.int32)
            self.known += missing
            keys = _keys(self._columns(missing), self._index.capacities)
            self._index = self._index.with_rows(keys, new)
            rows = self._index.find(_keys(tuple(parts), self._index.capacities))
        return rows

    def _grow(self) -> None:
        """Rebuild the index with larger capacities if a list has outgrown its own."""
        capacities = self._index.capacities
        has_outgrown = any(map(gt, map(len, self.numbered), capacities))
        if has_outgrown:
            sizes = [1 << len(values).bit_length() for values in self.numbered]
            self._index = self._build(tuple(map(max, sizes, capacities)))

    def _build(self, capacities: tuple[int, ...]) -> _Dense | _Sparse:
        """Build an index of all known combinations: dense, unless that would be too large."""
        size = math.prod(capacities)
        if size > SPARSE_LIMIT:
            raise OverflowError(
                f"{size} combinations of local values in one move: "
                "more than have a key of their own"
            )
        index: _Dense | _Sparse
        if size <= DENSE_LIMIT:
            index = _Dense(capacities, np.full(size, -1, np.int32))
        else:
            index = _Sparse(capacities, np.empty(0, np.int64), np.empty(0, np.int32))
        keys = _keys(self._columns(self.known), capacities)
        return index.with_rows(keys, np.arange(len(self.known), dtype=np.int32))

    def _columns(self, combinations: Sequence[tuple[int, ...]]) -> tuple[Ints, ...]:
        return tuple(np.array(combinations, np.int64).reshape(-1, len(self.numbered)).T)


class Effects:
    """One cell's operations, numbered from 1 (0: none), and what each makes of each value."""

    def __init__(self, values: Values) -> None:
        self.values = values
        self.operations: list[Any] = [None]
        self._numbers: dict[Any, int] = {}
        self._after = Growing(np.int32)

    @cached_property
    def _index(self) -> KeyIndex:
        return KeyIndex((self.values.values, self.operations), self._learn)

    def number(self, operation: Any) -> int:
        """The number of an operation. One that cannot be hashed is identified by its ``repr``."""
        return _numbered(self._numbers, self.operations, operation)

    def after(self, value: int, operation: int) -> int:
        """The number of the value that results from one operation."""
        values = self.values
        result = values.cell.apply(values.values[value], self.operations[operation])
        return values.number(result)

    def apply(self, numbers: Ints, operations: Ints) -> Ints:
        """Return ``after`` for many pairs of a value and an operation."""
        # The lookup may replace ``_after.data``, so it has to be a statement of its own.
        rows = self._index.find((numbers, operations))
        after: Ints = self._after.data[rows]
        return after

    def _learn(self, pairs: list[tuple[int, ...]]) -> None:
        self._after.extend([self.after(*pair) for pair in pairs])


def _numbered(numbers: dict[Any, int], known: list[Any], things: tuple[Any, ...]) -> int:
    """Return the index of a tuple in a list, to which it is added if it is new."""
    # Without the types, named tuples of two classes with equal fields would count as one.
    key = (things, *map(type, things))
    try:
        number = numbers.setdefault(key, len(known))
    except TypeError:
        number = numbers.setdefault(repr(things), len(known))
    if number == len(known):
        known.append(things)
    return number


class EffectEncoder:
    """Numbers what an outcome does outside its scope: its effects, and its events for the monitors.

    judges: (cell index, ``Judge``) of every monitor.
    """

    def __init__(self, effects: Sequence[Effects], judges: Sequence[tuple[int, Judge]]) -> None:
        self.places = {each.values.cell.name: place for place, each in enumerate(effects)}
        self._effects = effects
        self._judges = judges
        self._numbers: dict[Any, int] = {}
        self._events: list[tuple[Any, ...]] = []
        self._operations_of_events: list[list[int]] = []

    def of(self, outcome: Outcome, scope: tuple[int, ...]) -> list[int]:
        """The outcome's operations as a flat list of (cell index, operation number) pairs."""
        by_cell: dict[int, list[Any]] = {}
        for name, operation in outcome.effects:
            place = self.places[name]
            assert place not in scope, (
                f"{outcome.label}: {name} is in the move's scope; write it there"
            )
            by_cell.setdefault(place, []).append(operation)
        pairs: list[int] = []
        for place, operations in by_cell.items():
            pairs += (place, self._effects[place].number(tuple(operations)))
        if outcome.events:
            pairs += self._for_judges(outcome.events)
        return pairs

    def _for_judges(self, events: tuple[Any, ...]) -> list[int]:
        number = _numbered(self._numbers, self._events, events)
        if number == len(self._operations_of_events):
            self._operations_of_events.append([])
            for place, judge in self._judges:
                if handled := tuple(filter(judge.hears, events)):
                    self._operations_of_events[number] += (
                        place,
                        self._effects[place].number(handled),
                    )
        return self._operations_of_events[number]


class Learned:
    """Outcomes by number.

    move: the number of each one's move.
    used: whether some behaviour has taken it.
    """

    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []
        self.move = Growing(np.int16)
        self.used: npt.NDArray[np.bool_] = np.zeros(64, np.bool_)

    def use(self, outcomes: Ints) -> None:
        """Note that these outcomes have been witnessed."""
        if len(self.used) < len(self.outcomes):
            self.used = np.concatenate([self.used, np.zeros(len(self.outcomes), np.bool_)])
        self.used[outcomes] = True


class Group(Learned):
    """The moves of one scope, and their outcomes so far.

    * needed: the cell that all their ``needs`` test, or None.
    * possible: for each value of that cell, whether it passes a test.
    * starts, counts: for each combination of values, its first outcome and how many it has.
    * after: for each cell of the scope, its value after each outcome.
    * operations: for each other cell, its operation in each outcome.
    * at_once: whether each outcome has the mark ``AT_ONCE``.
    """

    def __init__(
        self,
        scope: tuple[int, ...],
        moves: Sequence[tuple[int, Move]],
        cells: Sequence[Values],
        encoder: EffectEncoder,
    ) -> None:
        super().__init__()
        self.scope = scope
        self.moves = moves
        self.delivers = any(move.delivers for _, move in moves)
        self.at_once = Growing(np.bool_)
        self.possible = Growing(np.bool_)
        self.after = [Growing(np.int32) for _ in scope]
        self.operations: dict[int, Growing] = {}
        self.starts = Growing(np.int32)
        self.counts = Growing(np.int32)
        self._cells = cells
        self._encoder = encoder
        needs = [move.needs for _, move in moves if move.needs]
        self.needed = encoder.places[needs[0][0]] if len(needs) == len(moves) else None
        self._tests = [test for _, test in needs]

    @cached_property
    def index(self) -> KeyIndex:
        """The row of each combination of values in the scope."""
        return KeyIndex([self._cells[place].values for place in self.scope], self._learn)

    def is_possible(self, value: int) -> bool:
        """Whether this value of the ``needed`` cell meets the precondition of at least one move."""
        if self.needed is None:
            return True
        tested = self._cells[self.needed].values[value]
        return any(test(tested) for test in self._tests)

    def where_possible(self, block: npt.NDArray[np.int32], rows: Ints) -> Ints:
        """The ``rows`` of a block that meet the precondition of at least one move."""
        if self.needed is None:
            return rows
        count = len(self._cells[self.needed].values)
        if self.possible.size < count:
            self.possible.extend(
                [self.is_possible(value) for value in range(self.possible.size, count)]
            )
        possible: Ints = rows[self.possible.data[block[rows, self.needed]]]
        return possible

    def find(self, parts: Sequence[Ints]) -> npt.NDArray[np.int32]:
        """Rows of (starts, counts) for many combinations, learning those that are new."""
        return self.index.find(parts)

    def _learn(self, combinations: list[tuple[int, ...]]) -> None:
        """Run the moves on new combinations of values, and extend all columns by their outcomes."""
        first = len(self.outcomes)
        moves: list[int] = []
        starts = [len(self.outcomes)]
        for combination in combinations:
            values = [
                self._cells[cell].values[part]
                for cell, part in zip(self.scope, combination, strict=True)
            ]
            for number, move in self.moves:
                found = list(move.act(*values))
                self.outcomes += found
                moves += [number] * len(found)
            starts.append(len(self.outcomes))
        fresh = self.outcomes[first:]
        self.starts.extend(starts[:-1])
        self.counts.extend(np.diff(starts).tolist())
        self.move.extend(moves)
        self.at_once.extend([AT_ONCE in outcome.marks for outcome in fresh])
        for place, (column, cell) in enumerate(zip(self.after, self.scope, strict=True)):
            column.extend([self._cells[cell].number(outcome.after[place]) for outcome in fresh])
        pairs = [self._encoder.of(outcome, self.scope) for outcome in fresh]
        by_cell = [dict(zip(each[::2], each[1::2], strict=True)) for each in pairs]
        for place in {place for each in by_cell for place in each}:
            column = self.operations.setdefault(place, Growing(np.int32))
            column.extend([each.get(place, 0) for each in by_cell], first)
        # The columns of cells that no new outcome touches must still cover those outcomes.
        for column in self.operations.values():
            column.extend((), len(self.outcomes))
