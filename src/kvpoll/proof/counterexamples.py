"""Searches the concrete machine for a short sequence of facts that violates a property.

A failed induction shows no bug, because its lemmas may only be too weak. This search uses neither
Z3 nor the lemmas: it takes real steps on small integers, breadth first.
"""

from __future__ import annotations

import functools
import itertools
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import Claim, Property, Situation, Transition
from kvpoll.proof.claims.rooms import INDEX
from kvpoll.proof.steps import RecordingMachine, Step
from kvpoll.proof.symbolic.templates import Variable, filled, variables_of
from kvpoll.proof.symbolic.values import Count, Mask

RANKS_MAX: Final = 3
SITUATIONS_MAX: Final = 1_500
"""The search visits this many situations for each number of ranks."""


class Counterexample(NamedTuple):
    """Lists concrete steps from a first situation. The last one violates the property."""

    start: Situation
    steps: tuple[Step, ...]


def find(
    claim: Claim, machine: RecordingMachine, wanted: Collection[Property]
) -> dict[Property, Counterexample]:
    """Return counterexamples for as many of these properties as possible, with few ranks."""
    found: dict[Property, Counterexample] = {}
    if not wanted:
        return found
    for ranks in range(1, RANKS_MAX + 1):
        for violated, counterexample in _search(claim, machine, ranks):
            found.setdefault(violated, counterexample)
            if found.keys() >= set(wanted):
                return found
    return found


def _search(
    claim: Claim, machine: RecordingMachine, ranks: int
) -> Iterator[tuple[Property, Counterexample]]:
    all_ranks = (1 << ranks) - 1
    starts = [filled(start, lambda _: all_ranks) for start in claim.starts]
    queue = deque((start, Counterexample(start, ())) for start in starts)
    seen = set(starts)
    for _ in range(SITUATIONS_MAX):
        if not queue:
            return
        situation, way = queue.popleft()
        for transition in _transitions(claim, machine, situation, ranks):
            longer = Counterexample(way.start, (*way.steps, transition.step))
            for violated in transition.violated:
                yield violated, longer
            if transition.situation is None:
                continue
            key = _without_cause(transition.situation)
            if key not in seen:
                seen.add(key)
                queue.append((transition.situation, longer))


def _without_cause(situation: Situation) -> Situation:
    """Merge the situations that differ only in why they have failed, to search deeper."""
    if getattr(situation.state, "cause", None) is None:
        return situation
    return Situation(situation.state._replace(cause=""), situation.history)


def _transitions(
    claim: Claim, machine: RecordingMachine, situation: Situation, ranks: int
) -> Iterator[Transition]:
    """Yield the legal steps. After an illegal fact, a real rank would abort the request."""
    for fact in machine.role.facts:
        for template in claim.details(situation.history, fact):
            for detail in _small_details(template, ranks):
                transition = claim.advance(machine, situation, fact, detail)
                if transition is not None and transition.step.is_legal:
                    yield transition


@functools.cache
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
