"""Searches the concrete code for a short sequence of facts that violates a property.

A failed induction shows no bug, because its lemmas may only be too weak. This search uses neither
Z3 nor the lemmas: it takes real steps on small integers, breadth first.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import (
    IDLE,
    NO_ILLEGAL_FACT,
    Claim,
    Property,
    Situation,
    Size,
    Transition,
)
from kvpoll.proof.claims.rooms import INDEX
from kvpoll.proof.fairness import Edge, fair_cycle, fair_edges
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable, filled, variables_of
from kvpoll.proof.symbolic.values import Count, Mask
from kvpoll.spec.rows import Row

SITUATIONS_MAX: Final = 1_500
"""The search visits this many situations for each size."""

CYCLE_CHECKS: Final = (100, 400)
"""After so many situations, and at its end, the search looks for runs that never end."""

MANY_RANKS: Final = (5, 9, 17, 65, 257)
"""A healthy run is also tried at these sizes, for a guard that is wrong only with many ranks."""

Input = tuple[str, Any]


class Counterexample(NamedTuple):
    """Lists concrete steps from a first situation to a last one.

    cycle_from: None if the last step violates the property. Otherwise the steps from this index on
        repeat for ever; if there are none, the run is stuck.
    """

    start: Situation
    steps: tuple[Step, ...]
    end: Situation | None = None
    cycle_from: int | None = None


def find(claim: Claim, wanted: Collection[Property]) -> dict[Property, Counterexample]:
    """Return counterexamples for as many of these properties as possible, with few ranks."""
    found: dict[Property, Counterexample] = {}
    if not wanted:
        return found
    *small_sizes, largest = claim.sizes
    searches = [_Search(claim, size).counterexamples(wanted) for size in small_sizes]
    _collect(found, itertools.chain(*searches), wanted)
    # The large runs take longest, so they are tried only for a first counterexample.
    if not found:
        long_runs = [_violations_when_healthy(claim, ranks) for ranks in MANY_RANKS]
        search = _Search(claim, largest).counterexamples(wanted)
        _collect(found, itertools.chain(search, *long_runs), wanted)
    return found


def _collect(
    found: dict[Property, Counterexample],
    candidates: Iterable[tuple[Property, Counterexample]],
    wanted: Collection[Property],
) -> None:
    """Keep the first counterexample of each property, until all wanted ones have one."""
    for violated, counterexample in candidates:
        found.setdefault(violated, counterexample)
        if found.keys() >= set(wanted):
            return


def reaches_goal(claim: Claim) -> bool:
    """Return whether a run without faults reaches the claim's goal, with one rank and with two."""
    for ranks in (1, 2):
        transitions = _replay(claim, ranks, claim.healthy_run(ranks))
        if not any(transition.step.after[0] == claim.goal for transition in transitions):
            return False
    return True


def untaken(claim: Claim, rows: Iterable[Row]) -> set[Row]:
    """Return those of these rows that no step of the search takes."""
    missing = set(rows)
    for size in claim.sizes:
        for _, transition in _Search(claim, size).transitions():
            missing.difference_update(transition.step.rows)
            if not missing:
                return missing
    return missing


class _Search:
    """Visits the concrete situations of a claim at one size. They are numbered in order."""

    def __init__(self, claim: Claim, size: Size) -> None:
        self._claim = claim
        self._ranks = size.ranks
        self._inputs = [
            (fact, detail)
            for fact, template in claim.inputs()
            for detail in _small_details(template, size.named)
        ]
        start = claim.first_situation(size.ranks)
        self._situations = [start]
        self._numbers = {start: 0}
        self._ways: list[tuple[Step, ...]] = [()]
        self._edges: list[Edge] = []

    def transitions(self) -> Iterator[tuple[int, Transition]]:
        """Yield each transition, with the number of the situation that it leaves."""
        for number, situation in enumerate(itertools.islice(self._situations, SITUATIONS_MAX)):
            for fact, detail in self._inputs:
                transition = self._claim.advance(situation, fact, detail)
                if transition is not None:
                    self._follow(number, transition)
                    yield number, transition

    def _follow(self, source: int, transition: Transition) -> None:
        """Record where a step leads. After an illegal fact, a real rank would abort the request."""
        situation = transition.situation
        if situation is None or not transition.step.is_legal or not self._claim.is_small(situation):
            return
        target = self._numbers.setdefault(_without_cause(situation), len(self._situations))
        if target == len(self._situations):
            self._situations.append(situation)
            self._ways.append((*self._ways[source], transition.step))
        if transition.awaited:
            self._edges.append(Edge(source, target, transition))

    def counterexamples(
        self, wanted: Collection[Property]
    ) -> Iterator[tuple[Property, Counterexample]]:
        """Yield each violating step, and endless runs for the wanted properties."""
        start = self._situations[0]
        checks = list(CYCLE_CHECKS)
        for number, transition in self.transitions():
            for violated in _violated_by(transition):
                yield violated, Counterexample(start, (*self._ways[number], transition.step))
            if number in checks:
                checks.remove(number)
                yield from self._endless_runs(wanted)
        yield from self._endless_runs(wanted)

    def _endless_runs(
        self, wanted: Collection[Property]
    ) -> Iterator[tuple[Property, Counterexample]]:
        for awaited in wanted:
            edges = fair_edges(self._edges, awaited)
            if not edges:
                continue
            # Waiting owes least, so a cycle that starts with it has only the steps that it needs.
            waiting = next(edge for edge in edges if edge.transition.step.fact == IDLE)
            way = self._ways[waiting.source]
            cycle = [edge.transition.step for edge in fair_cycle(edges, waiting)]
            inputs = [(step.fact, step.detail) for step in (*way, *cycle) if step.fact != IDLE]
            # The search has merged causes, so the steps that are shown come from a replay.
            replayed = list(_replay(self._claim, self._ranks, inputs))
            steps = tuple(transition.step for transition in replayed)
            end = replayed[-1].situation
            yield awaited, Counterexample(self._situations[0], steps, end, cycle_from=len(way))


def _violations_when_healthy(claim: Claim, ranks: int) -> Iterator[tuple[Property, Counterexample]]:
    start = claim.first_situation(ranks)
    steps = []
    for transition in _replay(claim, ranks, claim.healthy_run(ranks)):
        steps.append(transition.step)
        for violated in _violated_by(transition):
            yield violated, Counterexample(start, tuple(steps))


def _replay(claim: Claim, ranks: int, inputs: Iterable[Input]) -> Iterator[Transition]:
    """Take these facts in order, up to the first that is impossible or illegal."""
    situation = claim.first_situation(ranks)
    for fact, detail in inputs:
        transition = claim.advance(situation, fact, detail)
        if transition is None:
            return
        yield transition
        if transition.situation is None or not transition.step.is_legal:
            return
        situation = transition.situation


def _violated_by(transition: Transition) -> Sequence[Property]:
    """Return what a step shows. An illegal one has no effect that could break anything else."""
    if transition.step.is_legal:
        return transition.violated
    return [violated for violated in transition.violated if violated == NO_ILLEGAL_FACT]


def _without_cause(situation: Situation) -> Situation:
    """Merge the situations that differ only in why they have failed, to search deeper."""
    if getattr(situation.state, "cause", None) is None:
        return situation
    return Situation(situation.state._replace(cause=""), situation.history)


def _small_details(template: Any, ranks: int) -> list[Any]:
    variables = variables_of(template)
    details = []
    for values in itertools.product(*[_small_values(variable, ranks) for variable in variables]):
        chosen = dict(zip(variables, values, strict=True))
        details.append(filled(template, chosen.__getitem__))
    return details


def _small_values(variable: Variable, ranks: int) -> Sequence[object]:
    if variable.kind is Mask:
        return range(1, 1 << ranks)
    if variable.kind is Count:
        return range(ranks) if variable == INDEX else range(ranks + 1)
    return ["aborted"]
