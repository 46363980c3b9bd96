"""Checks the invariants in every state, by a depth-first search in C (``_search.c``).

It is many times faster than the breadth-first search, and keeps eight bytes of each state. It has
fewer states, because it gets more reductions (``DEPTH_FIRST_ONLY``). It ends at the first
violation, and its path there is long; ``explore.py`` then lets the breadth-first search find the
shortest.

Liveness needs no complete graph. A behaviour that violates a liveness property stays for ever in a
cycle, or in a state in which no step is possible. Only these states, the *core*, are kept with
their edges and checked by ``properties.py``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.sim.explorer import native
from kvpoll.sim.explorer.properties import broken_in, with_moves
from kvpoll.sim.explorer.search import Broken, Progress, Search, Taken, Witnessed
from kvpoll.sim.explorer.system import Outcome
from kvpoll.sim.simulator.collector import collecting_rarely

FOUND: Final = "found"
"""Why the C code stops at a state that breaks an invariant, or that it was asked to find."""

NO_STATE: Final = 1
"""A hash that no state has in the C code, because it is odd."""


class Pass(NamedTuple):
    """What one call of the C code returns.

    * ended: why it has stopped early, or "".
    * held: the bytes of its memory.
    * path: (row, move, which of its outcomes) of each step to where it has stopped.
    * witnessed: for each number that ``DepthFirstSearch.witness`` has given, whether it was taken.
    * rows, flagged, links: the core's states, their (hash, flags), and their edges.
    """

    ended: str
    states: int
    edges: int
    depth: int
    held: int
    path: list[tuple[bytes, int, int]]
    witnessed: bytes
    rows: bytes
    flagged: bytes
    links: bytes


class DepthFirstSearch(native.Model):
    """One depth-first search of a ``Search``'s system. The ``Search`` only numbers values and
    operations for it.

    * reached: the final progress; its depth is that of the longest path followed.
    * stopped: as in ``Search``, or FOUND.
    * found: the violations, with paths that need not be the shortest.
    """

    def __init__(
        self, search: Search, progress: Callable[[Progress, Search], None], max_states: float
    ) -> None:
        super().__init__(search.levels, search.effects, search.encoder)
        self.search = search
        self.found: dict[str, Broken] = {}
        self.stopped = ""
        self.reached = Progress(0, 0, 0, 0, 0.0, 0)
        self.witnessed = Witnessed()
        self._progress = progress
        self._max_states = max_states
        self._began = time.monotonic()
        self._witnesses: dict[tuple[Any, ...], int] = {}

    @collecting_rarely()
    def run(self, only: tuple[str, ...] | None = None) -> None:
        """Search, then check idle nodes and liveness: all invariants, or those in ``only``."""
        done = self._pass()
        self.stopped = self.stopped or done.ended
        self.reached = Progress(
            done.states, done.edges, done.depth, frontier=0, seconds=0.0, bytes=done.held
        )
        for (marks, kinds), is_seen in zip(self._witnesses, done.witnessed, strict=False):
            if is_seen:
                self.witnessed.add(marks, kinds)
        if done.ended == FOUND:
            self.found = self.search.broken_by(self._steps(done))
        elif not done.ended:
            self._check_core(done, only)

    def _pass(self, wanted: int = NO_STATE) -> Pass:
        """Run the C search once, up to the state with the hash ``wanted``."""
        search = self.search
        fields = native.compiled.search(
            self.tables, self, search.keep_graph, search.memory_bytes, wanted
        )
        return Pass(*fields)

    # -- callbacks of the C code

    def witness(self, move: int, outcome: Outcome) -> int:
        key = (outcome.marks, tuple(map(type, outcome.events)))
        return self._witnesses.setdefault(key, len(self._witnesses))

    def applied(self, cell: int, value: int, operation: int) -> int:
        after = self.effects[cell].after(value, operation)
        return ~after if self.cells[cell].is_violated(after) else after

    def goes_on(self, states: int, edges: int, depth: int, held: int) -> bool:
        """Report progress, and check the limits."""
        # A later pass only finds the path to a known state, and must not be cut short.
        is_first_pass = self.reached.states == 0
        if is_first_pass:
            seconds = time.monotonic() - self._began
            progress = Progress(states, edges, depth, frontier=0, seconds=seconds, bytes=held)
            self._progress(progress, self.search)
            if self.search.stop:
                self.stopped = "interrupted"
            elif states >= self._max_states:
                self.stopped = "limit"
            elif held > self.search.memory_bytes:
                self.stopped = "memory"
        return not self.stopped

    # -- the core

    def _check_core(self, done: Pass, only: tuple[str, ...] | None) -> None:
        search = self.search
        rows = np.frombuffer(done.rows, np.int32).reshape(-1, len(search.values))
        hashes, flags = np.frombuffer(done.flagged, np.uint64).reshape(-1, 2).T

        def path_to(state: int) -> list[Taken]:
            # No paths were kept, so the search is repeated up to that state.
            return self._steps(self._pass(int(hashes[state])))

        quiet = np.flatnonzero((flags & np.uint64(native.OWED)) == 0)
        self.found = search.broken_when_idle(rows, quiet, path_to)
        if search.keep_graph and len(rows):
            source, target, move = np.frombuffer(done.links, np.int32).reshape(-1, 3).T
            # One extra state stands for all those outside the core.
            target = np.where(target < 0, len(rows), target)
            single_step = np.flatnonzero(flags & np.uint64(native.SINGLE_STEP))
            graph = with_moves(
                search, len(rows) + 1, np.arange(len(rows)), (source, target, move), single_step
            )
            self.found = broken_in(search, graph, rows, only, path_to) | self.found
        self.stopped = FOUND if self.found else ""

    def _steps(self, done: Pass) -> list[Taken]:
        """The moves and outcomes of a path."""
        steps = []
        for row, number, index in done.path:
            move = self.search.system.moves[number]
            cells = self.search.cells_of(np.frombuffer(row, np.int32))
            outcomes = list(move.act(*[cells[name] for name in move.scope]))
            steps.append(Taken(move, outcomes[index], state=-1))
        return steps
