"""Infers an inductive invariant of a table, and checks a claim on every step from it.

The invariant maps each reachable template to the lemmas that hold there. A template starts with
all lemmas, and loses those that some step into it does not establish. After each loss, the steps
from it are taken again. When nothing changes any more, the first situations satisfy the invariant
and every step preserves it, so it holds after any number of steps.

Every fact is tried in every situation, unless an assumption excludes it. That covers lost,
repeated and reordered messages, and timers that fire at any time.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, Final

from kvpoll.proof.claims.claim import Claim, Lemma, Property, Situation, Transition
from kvpoll.proof.steps import RecordingMachine
from kvpoll.proof.symbolic.paths import Path, every_path, formula_of
from kvpoll.proof.symbolic.solver import Term, Undecided, substituted
from kvpoll.proof.symbolic.templates import symbolic, terms_in
from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput

TEMPLATES_MAX: Final = 2_000
"""With more templates than this, the state probably has an unbounded field without a variable."""


class Induction:
    """Proves one claim under one profile.

    invariant: the lemmas that hold in each template.
    reached: the rows that some step has taken.
    """

    def __init__(self, claim: Claim, profile: Profile) -> None:
        self.claim = claim
        self.machine = RecordingMachine(claim.role, profile)
        self.invariant: dict[Situation, tuple[Lemma, ...]] = {}
        self.reached: set[Row] = set()
        self._pending: list[Situation] = []

    def doubts(self) -> Iterator[tuple[Property, tuple[Row, ...]]]:
        """Yield each property that a step may violate, with the rows of that step.

        The other properties are proved once the iterator is exhausted. Raises Undecided, or
        BadInput for a row that the interpreter rejects.
        """
        for start in self.claim.starts:
            path = Path(frozenset())
            self._include(symbolic(start, path), path)
        while self._pending:
            template = self._pending.pop(0)
            for fact in self.machine.role.facts:
                try:
                    yield from self._check(template, fact)
                except BadInput:
                    raise
                except Undecided as error:
                    raise Undecided(f"{fact} in {template.state[0]}: {error}") from error
                except Exception as error:  # A guard or an update can raise anything.
                    raise Undecided(f"{fact} in {template.state[0]} raises {error!r}") from error

    @property
    def reaches_goal(self) -> bool:
        """Return whether the table and the assumptions leave a way to the claim's goal."""
        return any(template.state[0] == self.claim.goal for template in self.invariant)

    def transitions(
        self, template: Situation, fact: str, detail: Any
    ) -> Iterator[tuple[Path, Transition]]:
        """Yield all that a fact can do in a template, given the invariant and the assumptions."""

        def advance(path: Path) -> Transition | None:
            situation = symbolic(template, path)
            return self.claim.advance(self.machine, situation, fact, symbolic(detail, path))

        known = _formulas(self.invariant[template], template)
        for path, transition in every_path(advance, known):
            if transition is not None:
                yield path, transition

    def _check(self, template: Situation, fact: str) -> Iterator[tuple[Property, tuple[Row, ...]]]:
        for detail in self.claim.details(template.history, fact):
            for path, transition in self.transitions(template, fact, detail):
                self.reached.update(transition.step.rows)
                for violated in transition.violated:
                    yield violated, transition.step.rows
                if transition.situation is not None:
                    self._include(transition.situation, path)

    def _include(self, situation: Situation, path: Path) -> None:
        """Weaken the invariant until it covers a situation."""
        template = self.claim.template_of(situation)
        values = tuple(terms_in(template, situation).items())
        lemmas = self.invariant.get(template, self.claim.lemmas)
        formulas = zip(lemmas, _instances(lemmas, template, values), strict=True)
        kept = tuple(lemma for lemma, formula in formulas if path.implies(formula))
        if self.invariant.get(template) == kept:
            return
        self.invariant[template] = kept
        if template not in self._pending:
            self._pending.append(template)
        if len(self.invariant) > TEMPLATES_MAX:
            raise Undecided(f"the table has more than {TEMPLATES_MAX} kinds of state")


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
