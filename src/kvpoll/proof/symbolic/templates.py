"""Describes many states or details at once, as nested tuples with variables in some places."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from kvpoll.proof.symbolic.paths import Path
from kvpoll.proof.symbolic.solver import Term
from kvpoll.proof.symbolic.values import Unknown


@dataclass(frozen=True)
class Variable:
    """Marks a place that may hold any value of its kind."""

    name: str
    kind: type[Unknown]

    @property
    def term(self) -> Term:
        """Return the variable as a part of a formula."""
        return (self.kind.declare, self.name)


def filled(template: Any, value_of: Callable[[Variable], object]) -> Any:
    """Replace each variable of a template with a value."""
    if isinstance(template, Variable):
        return value_of(template)
    if isinstance(template, tuple):
        # This builds plain and named tuples alike.
        return tuple.__new__(type(template), [filled(part, value_of) for part in template])
    return template


def symbolic(template: Any, path: Path) -> Any:
    """Replace each variable of a template with an unknown value."""
    return filled(template, lambda variable: variable.kind(path, variable.term))


def bindings(template: Any, value: Any) -> Iterator[tuple[Variable, Any]]:
    """Yield each variable of a template, with what a value of the same shape has in its place."""
    if isinstance(template, Variable):
        yield template, value
    elif isinstance(template, tuple):
        for template_part, part in zip(template, value, strict=True):
            yield from bindings(template_part, part)


def variables_of(template: Any) -> list[Variable]:
    """List the variables of a template."""
    return [variable for variable, _ in bindings(template, template)]


def terms_in(template: Any, value: Any) -> dict[Term, Term]:
    """Return ``bindings`` as terms. Raises Undecided if a value is not of its variable's kind."""
    return {
        variable.term: variable.kind.term_of(part) for variable, part in bindings(template, value)
    }
