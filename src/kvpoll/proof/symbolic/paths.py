"""Calls a function again and again, until each of its conditions has gone every possible way."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

import z3

from kvpoll.proof.symbolic.solver import Term, Undecided, is_possible, negation

Result = TypeVar("Result")

BRANCHES_MAX: Final = 64
"""A call with more conditions than this probably loops over an unknown count."""


class Path:
    """Records the choices of one call.

    conditions: what is known of the unknown values, given those choices.
    alternatives: the conditions of the ways that this call has not taken.
    """

    def __init__(self, conditions: frozenset[Term]) -> None:
        self.conditions = conditions
        self.alternatives: list[frozenset[Term]] = []
        self._branches = 0

    def implies(self, condition: Term) -> bool:
        """Return whether the condition is certain on this path."""
        if condition in self.conditions:
            return True
        return not is_possible(self.conditions | {negation(condition)})

    def branch(self, condition: Term) -> bool:
        """Give a condition a truth value. If it can have both, leave False to a later call."""
        self._branches += 1
        if self._branches > BRANCHES_MAX:
            raise Undecided(f"one step tests more than {BRANCHES_MAX} conditions")
        if self.implies(condition):
            return True
        if not is_possible(self.conditions | {condition}):
            return False
        self.alternatives.append(self.conditions | {negation(condition)})
        self.conditions |= {condition}
        return True


def every_path(
    function: Callable[[Path], Result], given: Iterable[Term] = ()
) -> Iterator[tuple[Path, Result]]:
    """Yield each path through a pure function, with its result. The paths cover ``given``."""
    pending = [frozenset(given)]
    while pending:
        path = Path(pending.pop())
        yield path, function(path)
        pending += path.alternatives


def formula_of(predicate: Callable[[Path], bool]) -> Term:
    """Return the condition under which a predicate is true."""
    ways = [(z3.And, *path.conditions) for path, is_true in every_path(predicate) if is_true]
    return (z3.Or, *ways)
