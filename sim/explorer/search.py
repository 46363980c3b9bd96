"""Breadth-first search of every interleaving, many states at a time.

A state is a row of value numbers, one for each cell. Expanding a block of rows means: for every
group of moves, look up what they do to the values in their scope (``tables.py``), apply the effects
on other cells, and add up the new hash from the cells that changed. Only rows whose hash is new are
ever written out. Breadth first, so the path to anything that is found is as short as any. Where
``_search.c`` is installed, it computes the successors (``native.py``).
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from kvpoll.sim.explorer import budget, native
from kvpoll.sim.explorer.judges import Judge, cell_of
from kvpoll.sim.explorer.system import Move, Outcome, System
from kvpoll.sim.explorer.tables import (
    EffectEncoder,
    Effects,
    Group,
    Growing,
    Hashes,
    Ints,
    Learned,
    Numbers,
    Rows,
    Values,
)
from kvpoll.sim.explorer.visited import Visited
from kvpoll.sim.inputs.order import Survey
from kvpoll.sim.simulator.collector import collecting_rarely
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.trace import Surveyed

BLOCK: Final = 1 << 15
"""States expanded at a time: large enough for numpy, small enough for the processor's cache."""

PATIENCE: Final = {"retry": 1, "deadline": 2, "memory": 3}
"""The level of each kind of move; the other kinds have level 0.

A move is not tried while one of a lower level is enabled that ``Move.is_waited_for``.
"""

GROUP_BITS: Final = 16
"""Low bits of a stored step that hold its group's number. The others hold its outcome's."""

SURVEY: Final = Move("step", (), lambda: ())
"""A move that changes nothing. It ends the path to a violation that was found by inspecting an idle
node.
"""

_ANY_SURVEY: Final = Surveyed(0.0, "", (), (), 0)


class Progress(NamedTuple):
    """The progress of a search: distinct states, edges, depth, states still to expand, seconds and
    bytes so far.
    """

    states: int
    edges: int
    depth: int
    frontier: int
    seconds: float
    bytes: int


class Taken(NamedTuple):
    """One step of a path: the move, what it led to, and the state number afterwards."""

    move: Move
    outcome: Outcome
    state: int


@dataclass(frozen=True)
class Broken:
    """A violation: the shortest path to a state from which it is unavoidable, and the cycle that
    follows, if any.

    awaits_retry: a retry would end it, so it is a violation only if that comes too late.
    """

    invariant: str
    evidence: Evidence
    prefix: list[Taken]
    cycle: list[Taken] = field(default_factory=list)
    awaits_retry: bool = False

    @property
    def text(self) -> str:
        """The sentence of its evidence."""
        return self.evidence.text

    @property
    def is_storm(self) -> bool:
        """Whether the two sides exchange messages on its cycle, in which no time passes."""
        moves = [taken.move for taken in self.cycle]
        takes_no_time = all(move.kind == "step" for move in moves)
        return takes_no_time and any(move.crosses_sides for move in moves)

    @property
    def depth(self) -> int:
        """The number of moves until the violation is unavoidable."""
        return len(self.prefix)


class Witnessed:
    """The marks and event types that occurred in some explored behaviour."""

    def __init__(self) -> None:
        self.marks: set[str] = set()
        self.kinds: set[type[Any]] = set()

    def add(self, marks: Iterable[str], kinds: Iterable[type[Any]]) -> None:
        """Record the marks and event types of one outcome."""
        self.marks.update(marks)
        self.kinds.update(kinds)


class _Batch(NamedTuple):
    """The successors of one block by one group.

    For each it has the parent's index in the block, the outcome's number, its row and its hash.
    """

    group: int
    parent: Ints
    outcome: Ints
    rows: Rows
    hashes: Hashes

    def only(self, wanted: npt.NDArray[np.bool_]) -> _Batch | None:
        """The successors that the mask selects, or None if it selects none."""
        if not wanted.any():
            return None
        return _Batch(
            group=self.group,
            parent=self.parent[wanted],
            outcome=self.outcome[wanted],
            rows=self.rows[wanted],
            hashes=self.hashes[wanted],
        )


class Search:
    """One breadth-first search. After it has stopped, another call of ``run`` resumes it.

    * keep_graph: keep all rows and edges, which the check of liveness needs.
    * found: the violation of each invariant, by its id.
    * stopped: why the last ``run`` ended early, or "".
    * stop: set it to interrupt ``run``.
    * places: the *place* of each cell, which is its column in a row. The monitors come last.
    * closed: the places of the monitors that have found their violation, and get no more events.
    """

    def __init__(
        self,
        system: System,
        judges: Sequence[Judge] = (),
        keep_graph: bool = False,
        memory_bytes: int = 8 << 30,
    ) -> None:
        self.system = system
        self.judges = list(judges)
        cells = [*system.cells, *(cell_of(judge, system.start) for judge in judges)]
        self.values = [Values(cell) for cell in cells]
        self.effects = [Effects(values) for values in self.values]
        self.places = {cell.name: place for place, cell in enumerate(cells)}
        self.encoder = EffectEncoder(self.effects, list(enumerate(self.judges, len(system.cells))))
        self.groups = self._grouped()
        self.levels = [[self.groups[place] for place in level] for level in self.by_patience]
        self._expander = native.compiled and native.Expander(
            self.levels, self.effects, self.encoder
        )
        self.learned: Sequence[Learned] = (
            [self._expander.learned] if self._expander else self.groups
        )
        self.is_owed = np.array([move.fair for move in system.moves], np.bool_)
        self.is_waited_for = np.array([move.is_waited_for for move in system.moves], np.bool_)
        self.keep_graph = keep_graph
        self.memory_bytes = memory_bytes
        self.visited = Visited()
        self.closed: set[int] = set()
        self.found: dict[str, Broken] = {}
        self.edge_count = 0
        self.depth = 0
        self.seconds = 0.0
        self.stopped = ""
        self.stop = False

        # These have an array for each block. Joined, the first three are indexed by state.
        self.parents: list[npt.NDArray[np.int32]] = []
        self.taken: list[npt.NDArray[np.int64]] = []
        self.rows: list[Numbers] = []
        self.edges: list[tuple[Ints, Ints, Ints]] = []  # Sources, targets and moves.
        self.single_step: list[Ints] = []

        self._frontier, self._hashes = self._add_initial_state()
        self._first_number = 0  # The number of the frontier's first state.
        self._position = 0  # How many of its states are expanded.
        self._next_rows: list[Rows] = []
        self._next_hashes: list[Hashes] = []
        self._violations: dict[int, int] = {}  # This level's first violating state, by place.
        self._violated = [Growing(np.bool_) for _ in cells]
        self._surveys: dict[tuple[int, int], tuple[Any, ...]] = {}

    def _grouped(self) -> list[Group]:
        """Group the moves that have the same level, scope and tested cell."""
        together: dict[tuple[int, tuple[int, ...], str | None], list[tuple[int, Move]]] = {}
        for number, move in enumerate(self.system.moves):
            scope = tuple(self.places[name] for name in move.scope)
            tested_cell = move.needs[0] if move.needs else None
            key = (PATIENCE.get(move.kind, 0), scope, tested_cell)
            together.setdefault(key, []).append((number, move))
        groups = [
            Group(scope, moves, self.values, self.encoder)
            for (_, scope, _), moves in together.items()
        ]
        self.by_patience = [
            [place for place, (patience, *_) in enumerate(together) if patience == level]
            for level in range(1 + len(PATIENCE))
        ]
        self._delivering = [number for number, group in enumerate(groups) if group.delivers]
        return groups

    def _add_initial_state(self) -> tuple[Rows, Hashes]:
        """Record the initial state, and return it as the first frontier."""
        row = np.array([[values.number(values.cell.initial) for values in self.values]])
        total = sum(int(values.hashes[0]) for values in self.values)
        hashes = np.array([total % (1 << 64)], np.uint64)
        self.visited.add(hashes)
        self._remember(np.array([-1], np.int32), np.array([-1], np.int64), row)
        return row.astype(np.int32), hashes

    def _remember(
        self, parents: npt.NDArray[np.int32], taken: npt.NDArray[np.int64], rows: Numbers
    ) -> None:
        self.parents.append(parents)
        self.taken.append(taken)
        if self.keep_graph:
            self.rows.append(_compact(rows))

    # -- the search

    @collecting_rarely()
    def run(
        self,
        progress: Callable[[Progress], None] = lambda progress: None,
        max_states: float = math.inf,
        max_depth: float = math.inf,
        until_first: bool = False,
    ) -> None:
        """Explore level by level until nothing is left, a limit is reached, memory is full, or
        ``stop`` is set.
        """
        self.stopped = ""
        began = time.monotonic() - self.seconds
        while len(self._frontier) and not self.stopped:
            if self.visited.count >= max_states:
                self.stopped = "limit"
                break
            if self.depth >= max_depth or (until_first and self.found):
                self.stopped = "depth"
                break
            self._expand_frontier(lambda left: progress(self._progress(began, left)))
            if len(self._frontier) and (self.stop or self.bytes() > self.memory_bytes):
                self.stopped = "interrupted" if self.stop else "memory"
        self.seconds = time.monotonic() - began

    def witnessed(self) -> Witnessed:
        """The marks and event types of all explored steps."""
        seen = Witnessed()
        for group in self.learned:
            for number in np.flatnonzero(group.used).tolist():
                seen.add(group.outcomes[number].marks, map(type, group.outcomes[number].events))
        return seen

    def _progress(self, began: float, left: int) -> Progress:
        seconds = time.monotonic() - began
        return Progress(
            states=self.visited.count,
            edges=self.edge_count,
            depth=self.depth,
            frontier=left,
            seconds=seconds,
            bytes=self.bytes(),
        )

    def bytes(self) -> int:
        """The memory that the search holds, in bytes."""
        kept = sum(
            array.nbytes for column in (self.parents, self.taken, self.rows) for array in column
        )
        edges = sum(array.nbytes for edge in self.edges for array in edge)
        frontier = self._frontier.nbytes + self._hashes.nbytes
        return self.visited.bytes() + kept + edges + 2 * frontier

    def _expand_frontier(self, report: Callable[[int], None]) -> None:
        """Expand the rest of the frontier, block by block, unless the search is stopped."""
        frontier = self._frontier
        for first in range(self._position, len(frontier), BLOCK):
            block, batches, quiet = self._expand(first)
            offset = self._first_number + first
            self.found |= self.broken_when_idle(
                block, quiet, partial(self._path_from_block, offset)
            )
            rows, hashes = self._merge(block, batches, offset)
            self._next_rows.append(rows)
            self._next_hashes.append(hashes)
            self._position = first + len(block)
            left = len(frontier) - self._position + sum(map(len, self._next_rows))
            report(left)
            if self.stop or self.bytes() > self.memory_bytes:
                break
        if self._position >= len(frontier):
            self._finish_depth()

    def _finish_depth(self) -> None:
        """Finish a level: its new states become the next frontier."""
        self._frontier = np.concatenate(self._next_rows)
        self._hashes = np.concatenate(self._next_hashes)
        self._first_number = self.visited.count - len(self._frontier)
        self._position = 0
        self._next_rows = []
        self._next_hashes = []
        self.depth += 1
        self._report_violations()

    def _expand(self, first: int) -> tuple[Rows, list[_Batch], Ints]:
        """Return the block that begins here, its successors, and its rows without a fair move."""
        block = self._frontier[first : first + BLOCK]
        hashes = self._hashes[first : first + BLOCK]
        if self._expander:
            return self._expand_natively(block, first)
        batches, left = self._at_once(block, hashes)
        if self.keep_graph:
            self.single_step.append(
                np.setdiff1d(np.arange(len(block)), left) + self._first_number + first
            )
        must_wait = np.zeros(len(block), np.bool_)
        has_fair_move = np.zeros(len(block), np.bool_)
        for level in self.by_patience:
            ready = left[~must_wait[left]]
            if len(ready) == 0:
                break
            for group_number in level:
                batch = self._successors_of(group_number, block, hashes, ready)
                if batch:
                    batches.append(batch)
                    moves = self.groups[group_number].move.data[batch.outcome]
                    must_wait[batch.parent[self.is_waited_for[moves]]] = True
                    has_fair_move[batch.parent[self.is_owed[moves]]] = True
        return block, batches, left[~has_fair_move[left]]

    def _expand_natively(self, block: Rows, first: int) -> tuple[Rows, list[_Batch], Ints]:
        """Like ``_expand``, but computed by ``_search.c`` as one batch."""
        parent, outcome, rows, flags = self._expander.expand(block, self.closed)
        hashes = np.zeros(len(rows), np.uint64)
        for place, values in enumerate(self.values):
            hashes += values.hashes[rows[:, place]]
        if self.keep_graph:
            self.single_step.append(
                np.flatnonzero(flags & native.SINGLE_STEP) + self._first_number + first
            )
        batches = [_Batch(0, parent, outcome, rows, hashes)] if len(rows) else []
        return block, batches, np.flatnonzero((flags & native.OWED) == 0)

    def _at_once(self, block: Rows, hashes: Hashes) -> tuple[list[_Batch], Ints]:
        """Take one ``system.AT_ONCE`` step in each state that has one. Returns the batches and the
        remaining rows.

        This applies only once the fault budget is spent, since a fault could disable the step.
        """
        place = self.places[budget.CELL]
        left = np.ones(len(block), np.bool_)
        is_spent = [budget.is_spent(each) for each in self.values[place].values]
        spent = np.array(is_spent, np.bool_)[block[:, place]]
        batches = []
        for number in self._delivering:
            rows = np.flatnonzero(left & spent)
            if len(rows) == 0:
                break
            batch = self._successors_of(
                number, block, hashes, rows, only=self.groups[number].at_once
            )
            if batch:
                is_first_of_parent = np.concatenate([[True], batch.parent[1:] != batch.parent[:-1]])
                batch = batch.only(is_first_of_parent)
            if batch:
                batches.append(batch)
                left[batch.parent] = False
        return batches, np.flatnonzero(left)

    def _merge(self, block: Rows, batches: list[_Batch], offset: int) -> tuple[Rows, Hashes]:
        """Number the successors that are new, and write them out with their hashes."""
        if not batches:
            return block[:0], self._hashes[:0]
        hashes = np.concatenate([batch.hashes for batch in batches])
        distinct, first, inverse = np.unique(hashes, return_index=True, return_inverse=True)
        # States are numbered in the order in which they were found, and not in that of their hash.
        order = np.argsort(first, kind="stable")
        numbers, fresh = self.visited.add(distinct[order])
        for batch in batches:
            self.learned[batch.group].use(batch.outcome)
        if self.keep_graph:
            self._keep_edges(batches, offset, order, numbers, inverse)
        self.edge_count += len(hashes)
        chosen = first[order][fresh]
        rows: Rows = np.concatenate([batch.rows for batch in batches])[chosen]
        parents = np.concatenate([batch.parent for batch in batches])[chosen] + offset
        steps = [(batch.outcome << GROUP_BITS) | batch.group for batch in batches]
        taken = np.concatenate(steps)[chosen]
        self._note_violations(rows)
        self._remember(parents.astype(np.int32), taken, rows)
        return rows, hashes[chosen]

    def _successors_of(
        self,
        group_number: int,
        block: Rows,
        hashes: Hashes,
        which: Ints,
        only: Growing | None = None,
    ) -> _Batch | None:
        """Return the successors by one group of some rows of a block."""
        which = self.groups[group_number].where_possible(block, which)
        if len(which) == 0:
            return None
        batch = self._successors(group_number, block[which], hashes[which], only)
        return None if batch is None else batch._replace(parent=which[batch.parent])

    def _successors(
        self, group_number: int, block: Rows, hashes: Hashes, only: Growing | None
    ) -> _Batch | None:
        """Return what a group's moves lead to. ``only`` marks the outcomes that count."""
        group = self.groups[group_number]
        found = group.find([block[:, cell] for cell in group.scope])
        # Each state has ``counts`` consecutive outcomes from ``starts`` on. This lists them all.
        counts = group.counts.data[found]
        ends = counts.cumsum()
        parent = np.arange(len(block)).repeat(counts)
        outcome = np.arange(ends[-1]) + (group.starts.data[found] - (ends - counts)).repeat(counts)
        if only:
            is_counted = only.data[outcome]
            parent = parent[is_counted]
            outcome = outcome[is_counted]
        if not len(outcome):
            return None
        rows = block[parent]
        new_hashes = hashes[parent]
        for cell, column in zip(group.scope, group.after, strict=True):
            self._set_cell(rows, new_hashes, cell, slice(None), column.data[outcome])
        for cell, operations in group.operations.items():
            numbers = operations.data[outcome]
            (where,) = numbers.nonzero()
            if len(where) and cell not in self.closed:
                after = self.effects[cell].apply(rows[where, cell], numbers[where])
                self._set_cell(rows, new_hashes, cell, where, after)
        has_changed = new_hashes != hashes[parent]
        return _Batch(group_number, parent, outcome, rows, new_hashes).only(has_changed)

    def _set_cell(
        self, rows: Rows, hashes: Hashes, cell: int, where: Ints | slice, after: Ints | int
    ) -> None:
        """Set one cell in the rows ``where``, and update their hashes."""
        parts = self.values[cell].hashes
        hashes[where] += parts[after] - parts[rows[where, cell]]
        rows[where, cell] = after

    def _note_violations(self, rows: Rows) -> None:
        """Record the first of these new states in which a monitor reports a violation."""
        first = self.visited.count - len(rows)
        for place in range(len(self.system.cells), len(self.values)):
            if place in self.closed or place in self._violations:
                continue
            values = self.values[place]
            known = self._violated[place]
            known.extend(
                [values.is_violated(number) for number in range(known.size, len(values.values))]
            )
            bad = np.flatnonzero(known.data[rows[:, place]])
            if len(bad):
                self._violations[place] = first + int(bad[0])

    def _report_violations(self) -> None:
        """Record each violation with its shortest path, and stop checking its invariant."""
        for place, state in self._violations.items():
            judge = self.judges[place - len(self.system.cells)]
            path = self.path_to(state)
            self.found[judge.invariant] = self.broken_by(path, [judge])[judge.invariant]
            self.closed.add(place)
            # If the cell kept its values, it would go on multiplying the states.
            self._set_cell(self._frontier, self._hashes, place, slice(None), 0)
        self._violations = {}

    def broken_by(self, path: list[Taken], judges: Sequence[Judge] = ()) -> dict[str, Broken]:
        """The violations that these monitors, by default all, report for one path."""
        events = [*self.system.start, *(event for step in path for event in step.outcome.events)]
        reports = {judge.invariant: judge.hear(events).violated for judge in judges or self.judges}
        return {
            name: Broken(name, violated.evidence, path)
            for name, violated in reports.items()
            if violated is not None
        }

    # -- nodes at rest

    def survey(self, place: int, value: int) -> tuple[Any, ...]:
        """What the nodes of a cell report of themselves when it has this value."""
        if (place, value) not in self._surveys:
            values = self.values[place]
            self._surveys[place, value] = tuple(
                self.system.survey(values.cell.name, values.values[value])
            )
        return self._surveys[place, value]

    def broken_when_idle(
        self, rows: Numbers, quiet: Ints, path_to: Callable[[int], list[Taken]]
    ) -> dict[str, Broken]:
        """Survey every node in the rows ``quiet``, and return the new violations (R1, O1).

        quiet: the rows in which no fair move is enabled.
        """
        found: dict[str, Broken] = {}
        judges = [
            (place, judge)
            for place, judge in enumerate(self.judges, len(self.system.cells))
            if judge.hears(_ANY_SURVEY) and judge.invariant not in self.found
        ]
        checked: set[tuple[int, ...]] = set()
        for state in quiet.tolist():
            row = rows[state].tolist()
            for cell, (place, judge) in itertools.product(range(len(self.system.cells)), judges):
                key = (cell, row[cell], place, row[place])
                if key in checked:
                    continue
                checked.add(key)
                name = judge.invariant
                monitor_state = self.values[place].values[row[place]]
                for event in self.survey(cell, row[cell]):
                    violated = judge.hear((event,), monitor_state).violated
                    if violated is not None and name not in found:
                        end = Outcome((), Survey(), events=(event,))
                        path = [*path_to(state), Taken(SURVEY, end, state)]
                        found[name] = Broken(name, violated.evidence, path)
        return found

    # -- paths and graph

    def _keep_edges(
        self, batches: list[_Batch], offset: int, order: Ints, numbers: Ints, inverse: Ints
    ) -> None:
        ranked = np.empty(len(order), np.int32)
        ranked[order] = numbers
        target = ranked[inverse]
        parents = np.concatenate([batch.parent for batch in batches])
        source = parents.astype(np.int32) + np.int32(offset)
        move = np.concatenate(
            [self.learned[batch.group].move.data[batch.outcome] for batch in batches]
        )
        self.edges.append((source, target, move))

    def path_to(self, state: int) -> list[Taken]:
        """The moves from the first state to this one."""
        parents, taken = self._history()
        path: list[Taken] = []
        while state > 0:
            outcome, group_number = divmod(int(taken[state]), 1 << GROUP_BITS)
            group = self.learned[group_number]
            move = self.system.moves[int(group.move.data[outcome])]
            path.append(Taken(move, group.outcomes[outcome], state))
            state = int(parents[state])
        return path[::-1]

    def _path_from_block(self, offset: int, row: int) -> list[Taken]:
        return self.path_to(offset + row)

    def taken_between(self, source: Numbers, number: int, target: Numbers, state: int) -> Taken:
        """The outcome of a move that leads from one row to another."""
        move = self.system.moves[number]
        before = self.cells_of(source)
        after = self.cells_of(target)
        for outcome in move.act(*[before[cell] for cell in move.scope]):
            if self._leads_to(outcome, move, before, after):
                return Taken(move, outcome, state)
        raise AssertionError(f"move {number} on {move.scope} does not lead to state {state}")

    def _leads_to(
        self, outcome: Outcome, move: Move, before: dict[str, Any], after: dict[str, Any]
    ) -> bool:
        cells = {**before, **dict(zip(move.scope, outcome.after, strict=True))}
        for name, operation in outcome.effects:
            cells[name] = self.values[self.places[name]].cell.apply(cells[name], (operation,))
        return all(cells[cell.name] == after[cell.name] for cell in self.system.cells)

    def _history(self) -> tuple[Ints, Ints]:
        if len(self.parents) > 1:
            self.parents = [np.concatenate(self.parents)]
            self.taken = [np.concatenate(self.taken)]
        return self.parents[0], self.taken[0]

    def cells_of(self, row: Numbers) -> dict[str, Any]:
        """The values of one state's row, by cell."""
        return {
            values.cell.name: values.values[number]
            for values, number in zip(self.values, row, strict=True)
        }


def _compact(rows: Numbers) -> Numbers:
    """Return rows in half the memory, if their numbers allow that."""
    if rows.max(initial=0) < 1 << 16:
        return rows.astype(np.uint16)
    return rows.astype(np.int32)
