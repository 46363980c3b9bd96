"""Finds the runs that go on for ever in a finite graph, although they neglect no duty.

An endless run repeats the edges of one strongly connected component. It is *fair* if some edge of
it does each duty that some edge owes. So an edge that owes what its whole component never does is
in no fair run, and is removed. That may split the component, so this is repeated. Whatever remains
has a fair run. This is the usual check of Streett conditions.

The proof applies it to its templates, and the search for counterexamples to concrete situations.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from scipy.sparse import coo_array  # type: ignore[import-untyped, unused-ignore]
from scipy.sparse.csgraph import connected_components  # type: ignore[import-untyped, unused-ignore]

from kvpoll.proof.claims.claim import Property, Transition


class Edge(NamedTuple):
    """Leads from one numbered node to another."""

    source: int
    target: int
    transition: Transition


def fair_edges(edges: Iterable[Edge], awaited: Property) -> list[Edge]:
    """Return the edges that a fair run can repeat for ever while it awaits a property."""
    remaining = [edge for edge in edges if awaited in edge.transition.awaited]
    while remaining:
        component = _components(remaining)
        inner = [edge for edge in remaining if component[edge.source] == component[edge.target]]
        done: dict[int, set[str]] = defaultdict(set)
        for edge in inner:
            done[component[edge.source]] |= edge.transition.done
        fair = [edge for edge in inner if edge.transition.owed <= done[component[edge.source]]]
        if len(fair) == len(remaining):
            break
        remaining = fair
    return remaining


def _components(edges: Sequence[Edge]) -> list[int]:
    """Return the number of each node's strongly connected component."""
    sources = [edge.source for edge in edges]
    targets = [edge.target for edge in edges]
    size = max(*sources, *targets) + 1
    graph = coo_array(([True] * len(edges), (sources, targets)), shape=(size, size))
    _, components = connected_components(graph, connection="strong")
    return [int(component) for component in components]


def fair_cycle(edges: Sequence[Edge], first: Edge) -> list[Edge]:
    """Extend one of the ``fair_edges`` to a short cycle that does all that it owes."""
    leaving: dict[int, list[Edge]] = defaultdict(list)
    for edge in edges:
        leaving[edge.source].append(edge)

    cycle = [first]
    while True:
        owed = {duty for edge in cycle for duty in edge.transition.owed}
        done = {duty for edge in cycle for duty in edge.transition.done}
        node = cycle[-1].target
        if owed - done:
            cycle += _way(leaving, node, _does(min(owed - done)))
        elif node != first.source:
            cycle += _way(leaving, node, lambda edge: edge.target == first.source)
        else:
            return cycle


def _does(duty: str) -> Callable[[Edge], bool]:
    return lambda edge: duty in edge.transition.done


def _way(leaving: dict[int, list[Edge]], start: int, is_last: Callable[[Edge], bool]) -> list[Edge]:
    """Return the shortest way that ends with a wanted edge. Its component always has one."""
    ways: dict[int, list[Edge]] = {start: []}
    queue = deque([start])
    while True:
        node = queue.popleft()
        for edge in leaving[node]:
            way = [*ways[node], edge]
            if is_last(edge):
                return way
            if edge.target not in ways:
                ways[edge.target] = way
                queue.append(edge.target)
