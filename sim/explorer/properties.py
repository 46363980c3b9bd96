"""Checks the invariants that have a time bound, without a clock.

A violation is *pending* for a timed monitor (``judges.py``) if the monitor would report it when
time passed and nothing else happened. If the same violation stays pending for ever in some fair
behaviour, no bound can be met: the invariant is violated, and that behaviour is the counterexample.
Invariants with a bound of seconds (``PROMPT``) must not depend on a timeout, so they are checked
without the deadline moves, unless the search has a clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from kvpoll.sim.explorer.liveness import FairGraph, Graph
from kvpoll.sim.explorer.moves import HEAL
from kvpoll.sim.explorer.search import PATIENCE, Broken, Search, Taken
from kvpoll.sim.explorer.system import Move

PROMPT: Final = ("L2", "S6", "L9")
"""The invariants with a bound of seconds. They must hold without any deadline passing, and without
another fault.
"""

STALL: Final = "L9"
"""The invariant in ``PROMPT`` whose bound exceeds the pause between two lookups, so retries are
allowed for it.
"""

RECOVER: Final = "L4"


class Promise(NamedTuple):
    """An obligation that must not stay open for ever: the states in which it is open, and the text
    of its violation.
    """

    invariant: str
    owing: npt.NDArray[np.bool_]
    text: str


def broken_promises(search: Search, only: tuple[str, ...] | None = None) -> dict[str, Broken]:
    """Invariants that some fair behaviour breaks for ever. The search must have kept its whole
    graph.
    """
    assert search.keep_graph and not search.stopped, "liveness needs the whole graph"
    return broken_in(search, graph_of(search), np.concatenate(search.rows), only, lambda state: [])


def broken_in(
    search: Search,
    graph: Graph,
    rows: Any,
    only: tuple[str, ...] | None,
    path_to: Callable[[int], list[Taken]],
) -> dict[str, Broken]:
    """Like ``broken_promises``, for a subgraph.

    States beyond the last row have no open obligation. path_to: returns the path to an initial
    state of the subgraph.
    """
    fair = FairGraph(graph)
    found: dict[str, Broken] = {}
    for promise in (*_pending(search, rows), *_recovery(search, rows), *_holdings(search, rows)):
        if promise.invariant in search.found or (
            only is not None and promise.invariant not in only
        ):
            continue
        broken = _break(search, fair, rows, promise, path_to) if promise.owing.any() else None
        if broken is not None and (
            promise.invariant not in found or broken.depth < found[promise.invariant].depth
        ):
            found[promise.invariant] = broken
    return found


def _pending(search: Search, rows: Any) -> Iterator[Promise]:
    """What the timed monitors would report if time went by."""
    for place, judge in enumerate(search.judges, len(search.system.cells)):
        values = search.values[place].values
        for expected in sorted(
            {expected for value in values for expected in value.pending}, key=repr
        ):
            texts = [
                value.pending[expected].text if expected in value.pending else None
                for value in values
            ]
            owing = np.array([text is not None for text in texts], np.bool_)[rows[:, place]]
            yield Promise(judge.invariant, owing, next(text for text in texts if text is not None))


def _recovery(search: Search, rows: Any) -> Iterator[Promise]:
    """The obligation to reach the heal, since L4 checks only what comes after it."""
    if RECOVER not in search.places or not any(move.name == HEAL for move in search.system.moves):
        return
    place = search.places[RECOVER]
    healed = np.array(
        [
            value.violated is not None or value.thaw()["_healed"]
            for value in search.values[place].values
        ],
        np.bool_,
    )
    yield Promise(
        RECOVER, ~healed[rows[:, place]], "the faults have stopped, but the restarts are never done"
    )


def _holdings(search: Search, rows: Any) -> Iterator[Promise]:
    """The obligations of R1, which is checked on idle nodes: a node must not stay busy and
    non-empty for ever.
    """
    for place, cell in enumerate(search.system.cells):
        held = np.zeros(len(search.values[place].values), np.bool_)
        for value in np.unique(rows[:, place]).tolist():
            held[value] = any(
                entries for event in search.survey(place, value) for _, entries in event.tables
            )
        if held.any():
            yield Promise(
                "R1",
                held[rows[:, place]],
                f"{cell.name} never comes to rest, and holds something for ever",
            )


def _is_retry(move: Move) -> bool:
    return move.kind == "retry" or move.name.endswith(" tries again")


def _break(
    search: Search,
    fair: FairGraph,
    rows: Any,
    promise: Promise,
    path_to: Callable[[int], list[Taken]],
) -> Broken | None:
    allowed = None
    if promise.invariant in PROMPT and not search.system.has_clock:
        retries = promise.invariant == STALL
        steps_only = [
            move.kind == "step" or (retries and _is_retry(move)) for move in search.system.moves
        ]
        allowed = np.array(steps_only, np.bool_)
    owing = np.concatenate([promise.owing, np.zeros(fair.graph.states - len(rows), np.bool_)])
    lasso = fair.leads_to(owing, ~owing, allowed)
    if lasso is None:
        return None
    steps = (
        path_to(lasso.start) + _taken(search, rows, lasso.prefix),
        _taken(search, rows, lasso.cycle),
    )
    text, place = promise.text, search.places.get(promise.invariant)
    if place is not None:
        pending = search.values[place].values[rows[lasso.knot, place]].pending
        text = next((violated.text for violated in pending.values()), text)
    return Broken(promise.invariant, text, *steps)


def graph_of(search: Search) -> Graph:
    """Everything that the search has explored, as arrays."""
    source, target, move = np.concatenate(
        [np.stack(edge) for edge in search.edges] or [np.zeros((3, 0), np.int32)], axis=1
    )
    start, hasty = np.zeros(1, np.int64), np.concatenate(search.hasty)
    return with_moves(search, search.visited.count, start, (source, target, move), hasty)


def with_moves(
    search: Search, states: int, initial: Any, edges: tuple[Any, Any, Any], hasty: Any
) -> Graph:
    """A graph of these edges (sources, targets, moves). Every fair move is a fairness class of its
    own.
    """
    moves = search.system.moves
    classes = np.array([number if each.fair else -1 for number, each in enumerate(moves)], np.int16)
    patience = np.array([PATIENCE.get(each.kind, 0) for each in moves], np.int8)
    return Graph(states, initial, *edges, classes, hasty, patience, search.is_waited_for)


def _taken(search: Search, rows: Any, steps: list[tuple[int, int, int]]) -> list[Taken]:
    """The outcomes behind the edges of a path."""
    return [
        search.taken_between(rows[source], move, rows[target], target)
        for source, move, target in steps
    ]
