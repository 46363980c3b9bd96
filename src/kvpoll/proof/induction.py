"""Infers an inductive invariant for a claim, and checks the claim on every step from it.

The invariant maps each reachable template to the lemmas that hold there. A template starts with
all lemmas, and loses those that some step into it does not establish. After each loss, the steps
from it are taken again. When nothing changes any more, the first situations satisfy the invariant
and every step preserves it, so it holds after any number of steps.

Every fact is tried in every situation, unless an assumption excludes it. That covers lost,
repeated and reordered messages, and timers that fire at any time.

The templates and their steps also form a finite graph, in which every real run is a path. If no
fair run of that graph awaits a property for ever (``fairness``), then no real one does.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

from kvpoll.proof.claims.claim import Claim, Lemma, Property, Situation, Transition
from kvpoll.proof.fairness import Edge, fair_edges
from kvpoll.proof.symbolic.paths import Path, every_path, formula_of
from kvpoll.proof.symbolic.solver import Term, Undecided, substituted
from kvpoll.proof.symbolic.templates import Variable, symbolic, terms_in, variables_of
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput

TEMPLATES_MAX: Final = 2_000
"""With more templates than this, the state probably has an unbounded field without a variable."""


class Induction:
    """Proves one claim.

    invariant: the lemmas that hold in each template.
    reached: the rows that some step has taken.
    """

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.invariant: dict[Situation, tuple[Lemma, ...]] = {}
        self.reached: set[Row] = set()
        self._pending: dict[Situation, None] = {}
        self._numbers: dict[Situation, int] = {}
        self._edges: dict[Situation, list[Edge]] = {}

    def doubts(self) -> Iterator[tuple[Property, tuple[Row, ...]]]:
        """Yield each property that may be violated, with the rows of the step or cycle.

        The other properties are proved once the iterator is exhausted. Raises Undecided, or
        BadInput for a row that the interpreter rejects.
        """
        path = Path(frozenset())
        self._include(symbolic(self.claim.start, path), path)
        while self._pending:
            template = next(iter(self._pending))
            del self._pending[template]
            yield from self._visit(template)

        edges = [edge for leaving in self._edges.values() for edge in leaving]
        for awaited in self.claim.properties:
            if endless := fair_edges(edges, awaited):
                rows = [row for edge in endless for row in edge.transition.step.rows if row.defect]
                yield awaited, tuple(rows)

    def transitions(
        self, template: Situation, fact: str, detail: Any
    ) -> Iterator[tuple[Path, Transition]]:
        """Yield all that a fact can do in a template, given the invariant and the assumptions."""

        def advance(path: Path) -> Transition | None:
            return self.claim.advance(symbolic(template, path), fact, symbolic(detail, path))

        _require_distinct(variables_of((template, detail)))
        known = _formulas(self.invariant[template], template)
        for path, transition in every_path(advance, known):
            if transition is not None:
                yield path, transition

    def _visit(self, template: Situation) -> Iterator[tuple[Property, tuple[Row, ...]]]:
        """Take every step from a template. They replace those under its earlier lemmas."""
        self._edges[template] = []
        place = template.state[0]
        try:
            for fact, detail in self.claim.inputs():
                place = f"{fact} in {template.state[0]}"
                yield from self._check(template, fact, detail)
        except BadInput:
            raise
        except Undecided as error:
            raise Undecided(f"{place}: {error}") from error
        except Exception as error:  # A guard or an update can raise anything.
            raise Undecided(f"{place} raises {error!r}") from error

    def _check(
        self, template: Situation, fact: str, detail: Any
    ) -> Iterator[tuple[Property, tuple[Row, ...]]]:
        for path, transition in self.transitions(template, fact, detail):
            self.reached.update(transition.step.rows)
            for violated in transition.violated:
                yield violated, transition.step.rows
            if transition.situation is None:
                continue
            target = self._include(transition.situation, path)
            if transition.awaited:
                self._edges[template].append(Edge(self._numbers[template], target, transition))

    def _include(self, situation: Situation, path: Path) -> int:
        """Weaken the invariant until it covers a situation. Returns the number of its template."""
        template = self.claim.template_of(situation)
        values = tuple(terms_in(template, situation).items())
        lemmas = self.invariant.get(template, self.claim.lemmas)
        formulas = zip(lemmas, _instances(lemmas, template, values), strict=True)
        kept = tuple(lemma for lemma, formula in formulas if path.implies(formula))
        if self.invariant.get(template) != kept:
            self.invariant[template] = kept
            self._pending[template] = None
        if len(self.invariant) > TEMPLATES_MAX:
            raise Undecided(f"there are more than {TEMPLATES_MAX} kinds of state")
        return self._numbers.setdefault(template, len(self._numbers))


def _require_distinct(variables: Sequence[Variable]) -> None:
    """Raise Undecided if two places share a variable, which would assume that they are equal."""
    if len(set(variables)) < len(variables):
        [(shared, _)] = Counter(variables).most_common(1)
        raise Undecided(f"the claim uses the variable {shared.name} twice")


@functools.cache
def _formulas(lemmas: tuple[Lemma, ...], template: Situation) -> list[Term]:
    """Return lemmas as formulas over the variables of a template."""

    def holds(lemma: Lemma, path: Path) -> bool:
        return lemma(*symbolic(template, path))

    return [formula_of(functools.partial(holds, lemma)) for lemma in lemmas]


@functools.lru_cache(maxsize=10_000)
def _instances(
    lemmas: tuple[Lemma, ...], template: Situation, values: tuple[tuple[Term, Term], ...]
) -> list[Term]:
    """Return those formulas with a value in place of each variable."""
    replacements = dict(values)
    return [substituted(formula, replacements) for formula in _formulas(lemmas, template)]
