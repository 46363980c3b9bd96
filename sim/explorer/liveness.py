"""Checks liveness under weak fairness, on a graph that was explored completely.

The question is TLA+'s: is there a behaviour that starts in an initial state, comes to a state where
the premise holds, never reaches the goal, and is fair? Fair means that every fairness class takes a
step infinitely often, or is disabled infinitely often. Nothing obliges a behaviour to move at all:
where every class is disabled it may stutter for ever, and that is how a deadlock violates a
liveness property.

The states that such a behaviour visits for ever lie in one strongly connected component of the
states that are not goals. Fairness only gets easier with more states and more edges, so each whole
component is checked, not its parts: it holds a fair behaviour if every class is disabled in one of
its states or has an edge that stays inside.

The algorithms work on numpy arrays, a level or a column at a time; no Python loop runs over states
or edges.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.sparse import csr_matrix  # type: ignore[import-untyped, unused-ignore]
from scipy.sparse.csgraph import connected_components  # type: ignore[import-untyped, unused-ignore]

Ints = npt.NDArray[np.signedinteger]
Words = npt.NDArray[np.uint64]
Flags = npt.NDArray[np.bool_]
Step = tuple[int, int, int]
"""State before, number of the move, state after."""

WORD_BITS: Final = 64


class Graph(NamedTuple):
    """The explored state graph, as arrays. A move that changes nothing has no edge."""

    states: int
    initial: Ints
    source: Ints
    target: Ints
    move: Ints
    fair_class: Ints
    """For each move, its weak-fairness class; -1 for a move that need never happen, such as a
    fault.
    """
    single_step: Ints = np.zeros(0, np.int64)
    """States of which only one step was explored, since all others stay enabled after it. They
    disable no class.
    """
    patience: Ints = np.zeros(0, np.int64)
    """For each move, its level (``search.PATIENCE``), if any. It was not tried where a lower-level
    move is enabled.
    """
    is_waited_for: Flags = np.zeros(0, np.bool_)
    """For each move, whether moves of higher levels wait for it."""
    is_fault: Flags = np.zeros(0, np.bool_)
    """For each move, whether it is a fault. Faults stop in the end, so no cycle has one."""


class Lasso(NamedTuple):
    """A behaviour that violates a liveness property: ``prefix`` once, then ``cycle`` for ever.

    An empty cycle means stuttering: fairness requires no move in the last state of the prefix.
    """

    prefix: list[Step]
    cycle: list[Step]
    start: int
    """The initial state, stored separately because the prefix may be empty."""
    since: int
    """Steps of the prefix before the premise holds; from there on the goal is never reached."""

    @property
    def knot(self) -> int:
        """The state where the prefix ends, and where the cycle, if any, begins and ends."""
        return self.prefix[-1][2] if self.prefix else self.start


class Tree(NamedTuple):
    """Shortest paths to states. ``depth`` is -1 for an unreachable state; ``edge`` is the last
    edge, -1 at a root.
    """

    depth: Ints
    edge: Ints


class Region(NamedTuple):
    """The subgraph that a violating behaviour can stay in: its states, edges and strongly connected
    components.
    """

    members: Ints
    bounds: Ints
    """Edges of ``members[i]`` lie in ``edges`` from ``bounds[i]`` up to ``bounds[i + 1]``."""
    edges: Ints
    targets: Ints
    """For each of ``edges`` where it leads, as a position in ``members``."""
    labels: Ints
    """For each of ``members`` the number of its strongly connected component."""


class FairGraph:
    """A graph prepared for checking many properties: sorted edges, enabled classes, and shortest
    paths.
    """

    def __init__(self, graph: Graph) -> None:
        source = np.asarray(graph.source)
        target = np.asarray(graph.target)
        move = np.asarray(graph.move)
        if bool((source == target).any()):
            raise ValueError(
                "an edge leads back to its own state; "
                "such moves change nothing and must be left out"
            )
        if bool((source[1:] < source[:-1]).any()):
            order = np.argsort(source, kind="stable")
            source = source[order]
            target = target[order]
            move = move[order]
        self.graph = graph._replace(source=source, target=target, move=move)
        # The edges of state s are those from ``bounds[s]`` up to ``bounds[s + 1]``.
        self.bounds = np.concatenate([[0], np.cumsum(np.bincount(source, minlength=graph.states))])
        self.classes = int(graph.fair_class.max(initial=-1)) + 1
        # ``enabled[word, state]`` has a bit for each class that can take a step in that state.
        self.enabled = _classes_by_row(move, self.bounds, self._bits)
        self.enabled[:, graph.single_step] = ~np.uint64(0)

    @cached_property
    def _bits(self) -> Words:
        """For each word and move the bit of the move's class; no bit where it has none."""
        bits = np.zeros((self.classes // WORD_BITS + 1, len(self.graph.fair_class)), np.uint64)
        moves = np.flatnonzero(self.graph.fair_class >= 0)
        number = self.graph.fair_class[moves].astype(np.uint64)
        bits[number // WORD_BITS, moves] = np.uint64(1) << (number % WORD_BITS)
        return bits

    @cached_property
    def from_start(self) -> Tree:
        """Shortest paths from the initial states, over the whole graph."""
        roots = np.unique(self.graph.initial)
        everywhere = np.ones(self.graph.states, np.bool_)
        return self._tree(roots, np.zeros(len(roots), np.int64), everywhere, self._moves_of(None))

    def leads_to(self, premise: Flags, goal: Flags, allowed: Flags | None = None) -> Lasso | None:
        """The shortest found fair behaviour in which the premise once holds and the goal is not
        reached then or later.

        ``allowed`` flags the moves that the behaviour may still take once the premise holds. A
        class that has a move which is not allowed is exempt from fairness, with all its moves:
        otherwise forbidding deadlines would make all waiting unfair.
        """
        lasso = self._lasso_within(premise, ~np.asarray(goal), allowed)
        if lasso is None or not lasso.cycle or not self.graph.patience.any():
            return lasso
        # The cycle may look fair only because moves of higher levels were not tried on it.
        levels = range(int(self.graph.patience.max()) + 1)
        lassos = [
            self._up_to(level)._lasso_within(premise, ~np.asarray(goal), allowed, level)
            for level in levels
        ]
        return min(filter(None, lassos), key=lambda each: len(each.prefix), default=None)

    def cycle_through(self, wanted: Flags, allowed: Flags) -> Lasso | None:
        """A cycle of ``allowed`` moves that takes a ``wanted`` one, whether it is fair or not."""
        graph = self.graph
        region = self._region(np.ones(graph.states, np.bool_), allowed)
        edges = region.edges[wanted[graph.move[region.edges]]]
        # Every state is a member, so its position in the region is its number.
        edges = edges[region.labels[graph.source[edges]] == region.labels[graph.target[edges]]]
        if not edges.size:
            return None
        first = int(edges[np.argmin(self.from_start.depth[graph.source[edges]])])
        knot = int(graph.source[first])
        builder = _CycleBuilder(self, region.labels == region.labels[knot], allowed)
        cycle = [first, *builder.way(int(graph.target[first]), knot)]
        return self._lasso(knot, self.from_start, cycle)

    @cached_property
    def _levels(self) -> Ints:
        """For each state the highest level of moves that was tried in it."""
        graph = self.graph
        top = self.graph.patience.max()
        levels = np.full(graph.states, top)
        # A move that others wait for limits its state to its own level.
        limit_by_move = np.where(graph.is_waited_for, graph.patience, top)
        np.minimum.at(levels, graph.source, limit_by_move[graph.move])
        return levels

    def _up_to(self, level: int) -> FairGraph:
        """A copy of the graph for finding cycles whose states have at most this level.

        A timer that waits for a step is still running, so a class does not count as disabled where
        it was not tried. Otherwise one rank that retries for ever would excuse all other timers
        from firing. Classes of higher levels never run, and count as disabled.
        """
        graph = self.graph
        other = copy.copy(self)
        other.enabled = self.enabled.copy()
        for each in range(1, int(graph.patience.max()) + 1):
            bits_of_level = self._bits[:, graph.patience == each]
            words = np.bitwise_or.reduce(bits_of_level, axis=1, initial=0)[:, None]
            if each <= level:
                other.enabled[:, self._levels < each] |= words
            else:
                other.enabled &= ~words
        return other

    def _lasso_within(
        self, premise: Flags, outside: Flags, allowed: Flags | None, level: int | None = None
    ) -> Lasso | None:
        """Find a fair lasso that avoids the goal.

        outside: the states that are not goals.
        level: the highest level of a state on the cycle.
        """
        moves = self._moves_of(allowed)
        opened = np.flatnonzero((self.from_start.depth >= 0) & premise & outside)
        tree = self._tree(opened, self.from_start.depth[opened], outside, moves)
        is_member = tree.depth >= 0
        if level is not None:
            is_member &= self._levels <= level
        if self.graph.is_fault.size:
            moves = moves & ~self.graph.is_fault
        region = self._region(is_member, moves)
        obliged = self._obliged(allowed)
        fair = self._fair_components(region, obliged)[region.labels]
        if not fair.any():
            return None
        candidates = region.members[fair]
        knot = int(candidates[np.argmin(tree.depth[candidates])])
        component = region.labels[np.searchsorted(region.members, knot)]
        inside = np.zeros(self.graph.states, np.bool_)
        inside[region.members[region.labels == component]] = True
        cycle = _CycleBuilder(self, inside, moves).around(knot, obliged)
        return self._lasso(knot, tree, cycle)

    def _moves_of(self, allowed: Flags | None) -> Flags:
        if allowed is None:
            return np.ones(len(self.graph.fair_class), np.bool_)
        return np.asarray(allowed)

    def _obliged(self, allowed: Flags | None) -> Flags:
        """For each class, whether fairness applies to it. The extra last entry is for -1, the moves
        without a class.
        """
        obliged = np.ones(self.classes + 1, np.bool_)
        obliged[self.graph.fair_class[~self._moves_of(allowed)]] = False
        obliged[-1] = False
        return obliged

    def edges_of(self, states: Ints) -> tuple[Ints, Ints]:
        """The outgoing edges of these states, in order, and the offsets that delimit each state's
        edges.
        """
        first = self.bounds[states]
        count = self.bounds[states + 1] - first
        bounds = np.concatenate([[0], np.cumsum(count)])
        return np.arange(bounds[-1]) + np.repeat(first - bounds[:-1], count), bounds

    def _tree(self, roots: Ints, root_depths: Ints, inside: Flags, moves: Flags) -> Tree:
        """Return shortest paths within the states ``inside``, from roots at the given depths.

        A premise state joins at its distance from the start, so the depths found are lengths of
        whole prefixes.
        """
        tree = Tree(
            depth=np.full(self.graph.states, -1, np.int32),
            edge=np.full(self.graph.states, -1, np.int64),
        )
        order = np.argsort(root_depths, kind="stable")
        roots = roots[order]
        root_depths = root_depths[order]
        frontier = roots[:0]
        used = 0  # How many roots have had their turn to join.
        level = 0
        while frontier.size or used < len(roots):
            if not frontier.size:
                level = int(root_depths[used])
            until = int(np.searchsorted(root_depths, level, side="right"))
            joined = roots[used:until]
            joined = joined[tree.depth[joined] < 0]
            used = until
            tree.depth[joined] = level
            edges, _ = self.edges_of(np.concatenate([frontier, joined]))
            target = self.graph.target[edges]
            new = inside[target] & moves[self.graph.move[edges]] & (tree.depth[target] < 0)
            frontier = _claim(tree.edge, edges[new], target[new])
            level += 1
            tree.depth[frontier] = level
        return tree

    def _region(self, is_member: Flags, moves: Flags) -> Region:
        """The subgraph of the member states and allowed moves. Edges that leave it, such as to a
        goal, are dropped.
        """
        members = np.flatnonzero(is_member)
        place = np.full(self.graph.states, -1, np.int32)
        place[members] = np.arange(len(members), dtype=np.int32)
        edges, bounds = self.edges_of(members)
        kept = moves[self.graph.move[edges]] & (place[self.graph.target[edges]] >= 0)
        bounds = np.concatenate([[0], np.cumsum(kept)])[bounds]
        edges = edges[kept]
        targets = place[self.graph.target[edges]]
        return Region(members, bounds, edges, targets, _components(bounds, targets))

    def _fair_components(self, region: Region, obliged: Flags) -> Flags:
        """For each component, whether every obliged class is disabled in one of its states or has
        an edge inside it.
        """
        if not region.members.size:
            return np.zeros(0, np.bool_)
        stays = region.labels[region.targets] == np.repeat(region.labels, np.diff(region.bounds))
        bounds = np.concatenate([[0], np.cumsum(stays)])[region.bounds]
        taken = _classes_by_row(self.graph.move[region.edges[stays]], bounds, self._bits)
        order = np.argsort(region.labels, kind="stable")
        first = np.concatenate([[0], np.cumsum(np.bincount(region.labels))[:-1]])
        fair = np.ones(len(first), np.bool_)
        for word, wanted in enumerate(_words(obliged)):
            always_enabled = np.bitwise_and.reduceat(
                self.enabled[word, region.members[order]], first
            )
            ever_taken = np.bitwise_or.reduceat(taken[word, order], first)
            starved = always_enabled & ~ever_taken & wanted
            fair &= starved == 0
        return fair

    def _lasso(self, knot: int, tree: Tree, cycle: list[int]) -> Lasso:
        """Build the lasso: the shortest path to ``knot`` through the state where the premise holds,
        then the cycle.
        """
        after = self.way_back(knot, tree.edge)
        opened = int(self.graph.source[after[0]]) if after else knot
        before = self.way_back(opened, self.from_start.edge)
        prefix = self.steps(before + after)
        start = prefix[0][0] if prefix else knot
        return Lasso(prefix=prefix, cycle=self.steps(cycle), start=start, since=len(before))

    def way_back(self, state: int, last: Ints) -> list[int]:
        """The edges from a root to ``state``. last: for each state, the edge by which it was
        reached.
        """
        way: list[int] = []
        while (edge := int(last[state])) >= 0:
            way.append(edge)
            state = int(self.graph.source[edge])
        return way[::-1]

    def steps(self, edges: list[int]) -> list[Step]:
        """The edges as steps of (state before, move, state after)."""
        source = self.graph.source
        target = self.graph.target
        move = self.graph.move
        return [(int(source[edge]), int(move[edge]), int(target[edge])) for edge in edges]


class _CycleBuilder:
    """Builds a short fair cycle in one component.

    It goes to the nearest edge that takes or disables a pending class until none is left, and then
    back to its start.
    """

    def __init__(self, fair_graph: FairGraph, inside: Flags, moves: Flags) -> None:
        self.fair_graph = fair_graph
        self.inside = inside
        self.moves = moves

    def around(self, knot: int, obliged: Flags) -> list[int]:
        """The edges of the cycle; none if every obliged class is disabled at ``knot`` itself."""
        graph = self.fair_graph.graph
        pending = obliged.copy()
        pending[:-1] &= ~self._disabled(knot)
        cycle: list[int] = []
        here = knot
        while pending.any():
            part = self._nearest(here, self._satisfying(pending))
            for edge in part:
                here = int(graph.target[edge])
                pending[graph.fair_class[graph.move[edge]]] = False
                pending[:-1] &= ~self._disabled(here)
            cycle += part
        if here != knot:
            cycle += self.way(here, knot)
        return cycle

    def way(self, start: int, end: int) -> list[int]:
        """The edges of a shortest path between two different states of the component."""
        return self._nearest(start, lambda edges: self.fair_graph.graph.target[edges] == end)

    def _disabled(self, state: int) -> Flags:
        """Which classes a state has disabled, one flag for each."""
        numbers = np.arange(self.fair_graph.classes, dtype=np.uint64)
        words = self.fair_graph.enabled[numbers // WORD_BITS, state]
        return np.asarray((words >> (numbers % WORD_BITS)) & np.uint64(1) == 0)

    def _satisfying(self, pending: Flags) -> Callable[[Ints], Flags]:
        """A test for the edges that belong to a pending class, or lead to a state in which one is
        disabled.
        """
        graph = self.fair_graph.graph
        wanted = _words(pending)[:, None]

        def satisfies(edges: Ints) -> Flags:
            disabled = ((~self.fair_graph.enabled[:, graph.target[edges]] & wanted) != 0).any(
                axis=0
            )
            return np.asarray(disabled | pending[graph.fair_class[graph.move[edges]]])

        return satisfies

    def _nearest(self, start: int, wanted: Callable[[Ints], Flags]) -> list[int]:
        """The shortest path inside the component that ends with a wanted edge."""
        graph = self.fair_graph.graph
        last = np.full(graph.states, -1, np.int64)
        seen = np.zeros(graph.states, np.bool_)
        seen[start] = True
        frontier: Ints = np.array([start])
        while frontier.size:
            edges, _ = self.fair_graph.edges_of(frontier)
            edges = edges[self.inside[graph.target[edges]] & self.moves[graph.move[edges]]]
            hits = edges[wanted(edges)]
            if hits.size:
                return [*self.fair_graph.way_back(int(graph.source[hits[0]]), last), int(hits[0])]
            edges = edges[~seen[graph.target[edges]]]
            frontier = _claim(last, edges, graph.target[edges])
            seen[frontier] = True
        raise AssertionError(
            "a fair component has a way from each of its states to each of its edges"
        )


def _claim(last: Ints, edges: Ints, target: Ints) -> Ints:
    """Record in ``last`` one incoming edge for each target, and return the distinct targets."""
    last[target] = edges
    return np.asarray(target[last[target] == edges])


def _components(bounds: Ints, targets: Ints) -> Ints:
    """The strongly connected component of each state, for a graph in CSR form.

    Two moves with the same effect must count once: on a matrix with duplicate entries, scipy 1.17
    never returns.
    """
    rows = len(bounds) - 1
    matrix = csr_matrix((np.ones(len(targets)), targets, bounds), shape=(rows, rows), copy=True)
    matrix.sum_duplicates()
    labels: Ints = connected_components(matrix, directed=True, connection="strong")[1]
    return labels


def _classes_by_row(move: Ints, bounds: Ints, bits: Words) -> Words:
    """For each word and each row of edges, the classes that have an edge in it."""
    rows = np.flatnonzero(np.diff(bounds))
    masks = np.zeros((len(bits), len(bounds) - 1), np.uint64)
    if rows.size:
        for word, table in enumerate(bits):
            masks[word, rows] = np.bitwise_or.reduceat(table[move], bounds[rows])
    return masks


def _words(classes: Flags) -> Words:
    """Pack one flag per class into 64-bit words. The last flag, for "no class", is ignored."""
    words = np.zeros((len(classes) - 1) // WORD_BITS + 1, np.uint64)
    for number in np.flatnonzero(classes[:-1]).tolist():
        words[number // WORD_BITS] |= np.uint64(1 << (number % WORD_BITS))
    return words
