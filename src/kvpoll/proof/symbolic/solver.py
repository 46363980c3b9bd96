"""Decides formulas over integers and finite sets, with Z3."""

from __future__ import annotations

import functools
import itertools
import threading
from collections.abc import Iterator, Mapping
from typing import Any, Final

import z3

Term = tuple[Any, ...]
"""A function that builds a Z3 expression, followed by its arguments: ``(z3.Not, other_term)``.

A proof asks the same questions many times. Unlike Z3's objects, tuples are cheap keys of a cache.
"""

RESOURCE_LIMIT: Final = 10_000_000
"""Z3 gives a question up after this much work. A timeout would make the result depend on load."""

SET_SORT: Final = z3.SetSort(z3.IntSort())
EMPTY: Final[Term] = (z3.EmptySet, (z3.IntSort,))

_SIZE: Final = z3.Function("size", SET_SORT, z3.IntSort())
_SOLVER: Final = z3.SimpleSolver()
# Otherwise Z3 would take a Ctrl-C for itself, and answer "unknown".
_SOLVER.set(ctrl_c=False, rlimit=RESOURCE_LIMIT)
_LOCK: Final = threading.Lock()


class Undecided(BaseException):
    """The proof cannot go on. This is no ``Exception``, so that the proved code cannot catch it."""


def size(members: Any) -> Any:
    """Build the number of elements in a finite set."""
    return _SIZE(members)


def set_named(name: str) -> Any:
    """Build an unknown set."""
    return z3.Const(name, SET_SORT)


def negation(condition: Term) -> Term:
    """Return the opposite of a condition."""
    return (z3.Not, condition)


def substituted(term: Term, replacements: Mapping[Term, Term]) -> Term:
    """Replace parts of a term, all at the same time."""
    if term in replacements:
        return replacements[term]
    parts = [substituted(part, replacements) if type(part) is tuple else part for part in term]
    return tuple(parts)


@functools.lru_cache(maxsize=100_000)
def is_possible(conditions: frozenset[Term]) -> bool:
    """Return False only if the conditions cannot all hold. Raises Undecided if Z3 gives up."""
    counted = {members for condition in conditions for members in _counted_sets(condition)}
    with _LOCK:
        _SOLVER.push()
        try:
            _SOLVER.add(*map(_expression, conditions), _size_axioms(frozenset(counted)))
            answer = _SOLVER.check()
            if answer == z3.unknown:
                raise Undecided(f"Z3 answered 'unknown' ({_SOLVER.reason_unknown()})")
            return bool(answer == z3.sat)
        finally:
            _SOLVER.pop()


@functools.cache
def _expression(term: Term) -> Any:
    function, *arguments = term
    return function(*[_expression(part) if type(part) is tuple else part for part in arguments])


def _counted_sets(term: Term) -> Iterator[Term]:
    if term[0] is size:
        yield term[1]
    for part in term:
        if type(part) is tuple:
            yield from _counted_sets(part)


@functools.cache
def _size_axioms(counted: frozenset[Term]) -> Any:
    """State all that Z3 knows of sizes: the empty set has 0, and a proper subset is smaller.

    What is left out can make a proof fail, but never pass.
    """
    axioms = [size(_expression(EMPTY)) == 0]
    for part, whole in itertools.permutations(map(_expression, counted | {EMPTY}), 2):
        is_proper_subset = z3.And(z3.IsSubset(part, whole), part != whole)
        axioms.append(z3.Implies(is_proper_subset, size(part) < size(whole)))
    return z3.And(axioms)
