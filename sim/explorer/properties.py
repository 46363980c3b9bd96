"""Checks the invariants that have a time bound, without a clock.

A violation is *pending* for a timed monitor (``judges.py``) if the monitor would report it when
time passed and nothing else happened. If the same violation stays pending for ever in some fair
behaviour, no bound can be met: the invariant is violated, and that behaviour is the counterexample.
Invariants with a bound of seconds (``TimeTrait.PROMPT``) must not depend on a timeout, so they are
checked without the deadline moves, unless the search has a clock.

A rate needs a clock too. But a cycle of messages that waits for no timer breaks any limit on it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from kvpoll.sim.explorer.liveness import FairGraph, Graph
from kvpoll.sim.explorer.search import PATIENCE, Broken, Search, Taken
from kvpoll.sim.explorer.system import Move, ends_of
from kvpoll.sim.explorer.tables import Ints, Numbers
from kvpoll.spec.evidence.liveness import NeverHealed
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.evidence.upkeep import EndlessExchange, NeverIdle
from kvpoll.spec.invariants.catalogue import TimeTrait, with_trait

STALL: Final = "L9"
"""This prompt invariant allows retries, since its bound exceeds the pause between two lookups."""

RECOVER: Final = "L4"

STORM: Final = "R3"


class Obligation(NamedTuple):
    """Something that must not stay open for ever.

    owing: for each state, whether it is open there.
    evidence: that of its violation.
    """

    invariant: str
    owing: npt.NDArray[np.bool_]
    evidence: Evidence


def liveness_violations(search: Search, only: tuple[str, ...] | None = None) -> dict[str, Broken]:
    """Return the invariants that some fair behaviour violates for ever."""
    assert search.keep_graph and not search.stopped, "liveness needs the whole graph"
    return broken_in(search, graph_of(search), np.concatenate(search.rows), only, lambda state: [])


def broken_in(
    search: Search,
    graph: Graph,
    rows: Numbers,
    only: tuple[str, ...] | None,
    path_to: Callable[[int], list[Taken]],
) -> dict[str, Broken]:
    """Like ``liveness_violations``, for a subgraph.

    States beyond the last row have no open obligation. path_to: returns the path to an initial
    state of the subgraph.
    """
    fair = FairGraph(graph)
    found: dict[str, Broken] = {}
    for obligation in (*_pending(search, rows), *_recovery(search, rows), *_holdings(search, rows)):
        name = obligation.invariant
        is_wanted = only is None or name in only
        if not is_wanted or name in search.found or not obligation.owing.any():
            continue
        broken = _find_lasso(search, fair, rows, obligation, path_to)
        if broken is None:
            continue
        if name not in found or _preference(broken) < _preference(found[name]):
            found[name] = broken
    if (only is None or STORM in only) and (storm := _storm(search, fair, rows, path_to)):
        found[STORM] = storm
    return found


def _storm(
    search: Search, fair: FairGraph, rows: Numbers, path_to: Callable[[int], list[Taken]]
) -> Broken | None:
    """Return a behaviour in which the two sides exchange messages for ever, and no time passes."""
    moves = search.system.moves
    takes_no_time = np.array([move.kind == "step" for move in moves], np.bool_)
    lasso = fair.cycle_through(np.array([move.crosses_sides for move in moves]), takes_no_time)
    if lasso is None:
        return None
    prefix = path_to(lasso.start) + _taken(search, rows, lasso.prefix)
    cycle = _taken(search, rows, lasso.cycle)
    evidence = EndlessExchange(*ends_of(cycle[0].move.scope[-1]))
    return Broken(STORM, evidence, prefix, cycle)


def _preference(broken: Broken) -> tuple[bool, int]:
    return broken.awaits_retry, broken.depth


def _pending(search: Search, rows: Numbers) -> Iterator[Obligation]:
    """Yield an obligation for each violation that a timed monitor would report if time passed."""
    for place, judge in enumerate(search.judges, len(search.system.cells)):
        values = search.values[place].values
        keys = {key for value in values for key in value.pending}
        for key in sorted(keys, key=repr):
            is_pending = np.array([key in value.pending for value in values], np.bool_)
            first = values[int(is_pending.argmax())].pending[key]
            yield Obligation(judge.invariant, is_pending[rows[:, place]], first.evidence)


def _recovery(search: Search, rows: Numbers) -> Iterator[Obligation]:
    """The obligation to reach the heal, since L4 checks only what comes after it."""
    if RECOVER not in search.places or not search.system.has_heal:
        return
    place = search.places[RECOVER]
    values = search.values[place].values
    healed = [value.violated is not None or value.thaw()["_healed"] for value in values]
    owing = ~np.array(healed, np.bool_)[rows[:, place]]
    yield Obligation(RECOVER, owing, NeverHealed())


def _holdings(search: Search, rows: Numbers) -> Iterator[Obligation]:
    """Yield for each node the obligation to become empty.

    R1 is checked only on idle nodes, so it would miss a leak on one that stays busy for ever.
    """
    for place, cell in enumerate(search.system.cells):
        held = np.zeros(len(search.values[place].values), np.bool_)
        for value in np.unique(rows[:, place]).tolist():
            held[value] = any(
                entries for event in search.survey(place, value) for _, entries in event.tables
            )
        if held.any():
            yield Obligation("R1", held[rows[:, place]], NeverIdle(cell.name))


def _is_retry(move: Move) -> bool:
    return move.kind == "retry" or move.retries_again


def _prompt_moves(search: Search, with_retries: bool) -> npt.NDArray[np.bool_]:
    """Flag the moves that happen within seconds."""
    flags = [
        move.kind == "step" or move.ends_outage or (with_retries and _is_retry(move))
        for move in search.system.moves
    ]
    return np.array(flags, np.bool_)


def _is_retrying(search: Search, row: Numbers) -> bool:
    """Return whether a process of this state waits to repeat a retry."""
    return any(getattr(value, "again", ()) for value in search.cells_of(row).values())


def _find_lasso(
    search: Search,
    fair: FairGraph,
    rows: Numbers,
    obligation: Obligation,
    path_to: Callable[[int], list[Taken]],
) -> Broken | None:
    """Return a fair behaviour in which an obligation stays open for ever, if there is one."""
    owing = np.concatenate([obligation.owing, np.zeros(fair.graph.states - len(rows), np.bool_)])
    is_prompt = obligation.invariant in with_trait(TimeTrait.PROMPT) and not search.system.has_clock
    allows_retries = obligation.invariant == STALL
    allowed = _prompt_moves(search, allows_retries) if is_prompt else None
    lasso = fair.leads_to(owing, ~owing, allowed)
    if lasso is None:
        return None
    awaits_retry = False
    if is_prompt and not allows_retries and _is_retrying(search, rows[lasso.knot]):
        in_spite_of_retries = fair.leads_to(owing, ~owing, _prompt_moves(search, with_retries=True))
        awaits_retry = in_spite_of_retries is None
        lasso = in_spite_of_retries or lasso
    prefix = path_to(lasso.start) + _taken(search, rows, lasso.prefix)
    cycle = _taken(search, rows, lasso.cycle)
    evidence = obligation.evidence
    place = search.places.get(obligation.invariant)
    if place is not None:
        pending = search.values[place].values[rows[lasso.knot, place]].pending
        evidence = next((violated.evidence for violated in pending.values()), evidence)
    return Broken(obligation.invariant, evidence, prefix, cycle, awaits_retry)


def graph_of(search: Search) -> Graph:
    """Everything that the search has explored, as arrays."""
    blocks = [np.stack(edges) for edges in search.edges] or [np.zeros((3, 0), np.int32)]
    source, target, move = np.concatenate(blocks, axis=1)
    start = np.zeros(1, np.int64)
    single_step = np.concatenate(search.single_step)
    return with_moves(search, search.visited.count, start, (source, target, move), single_step)


def with_moves(
    search: Search, states: int, initial: Ints, edges: tuple[Ints, Ints, Ints], single_step: Ints
) -> Graph:
    """Return the graph of these edges, in which each fair move is a fairness class of its own."""
    source, target, move = edges
    moves = search.system.moves
    classes = np.array([number if each.fair else -1 for number, each in enumerate(moves)], np.int16)
    patience = np.array([PATIENCE.get(each.kind, 0) for each in moves], np.int8)
    return Graph(
        states=states,
        initial=initial,
        source=source,
        target=target,
        move=move,
        fair_class=classes,
        single_step=single_step,
        patience=patience,
        is_waited_for=search.is_waited_for,
        is_fault=np.array([each.kind == "fault" for each in moves], np.bool_),
    )


def _taken(search: Search, rows: Numbers, steps: list[tuple[int, int, int]]) -> list[Taken]:
    """The outcomes behind the edges of a path."""
    return [
        search.taken_between(rows[source], move, rows[target], target)
        for source, move, target in steps
    ]
