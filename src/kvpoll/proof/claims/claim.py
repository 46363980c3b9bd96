"""Defines the form of a claim about one table.

A claim keeps a *history* beside the table's state: what has really happened, such as the number of
writes that are running. Properties are checked against that, and not against the table's own
counters. The same methods run on symbolic values in the proof, and on integers in the search for
counterexamples and in the tests of the assumptions.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from kvpoll.proof.steps import RecordingMachine, Step

Lemma = Callable[[Any, Any], bool]
"""A guess at part of the invariant, given a state and its history. A wrong one is discarded."""


class Property(NamedTuple):
    """Names something that must hold after every step."""

    name: str
    sentence: str


class Assumption(NamedTuple):
    """Names something that the code around the tables must ensure.

    checked_by: the ids of the invariants, and the paths of the tests, that check it.
    """

    name: str
    sentence: str
    checked_by: tuple[str, ...]


class Situation(NamedTuple):
    """Pairs a table's state with its history."""

    state: Any
    history: Any


class Transition(NamedTuple):
    """Holds a checked step. ``situation`` is the next one, or None if no step can follow."""

    step: Step
    violated: tuple[Property, ...]
    situation: Situation | None


class Claim(ABC):
    """States the properties of one role's table.

    scope: for which sizes they are proved.
    goal: a state that must be reached. A table that does nothing would have every property.
    relies_on: for some properties, the property of an earlier claim that their proof assumes.
    starts: templates of the first situations.
    """

    role: str
    scope: str
    goal: str
    properties: tuple[Property, ...]
    assumptions: tuple[Assumption, ...]
    relies_on: tuple[tuple[Property, Property], ...] = ()
    starts: tuple[Situation, ...]
    lemmas: tuple[Lemma, ...] = ()

    def advance(
        self, machine: RecordingMachine, situation: Situation, fact: str, detail: Any
    ) -> Transition | None:
        """Take a step and check it. Returns None if the assumptions exclude the fact."""
        if not self.can_happen(situation.history, fact, detail):
            return None
        step = machine.record(situation.state, fact, detail)
        history = self.remember(situation.history, step)
        violated = tuple(self.violations(history, step))
        return Transition(step, violated, self.next_situation(history, step))

    @abstractmethod
    def details(self, history: Any, fact: str) -> Sequence[Any]:
        """Return templates of all details that a fact can have. Raises KeyError for a new fact."""

    def can_happen(self, history: Any, fact: str, detail: Any) -> bool:
        """Return whether the assumptions allow a fact now."""
        return True

    @abstractmethod
    def remember(self, history: Any, step: Step) -> Any:
        """Return the history with a step added."""

    @abstractmethod
    def violations(self, history: Any, step: Step) -> Iterator[Property]:
        """Yield the properties that do not hold after a step, which the history includes."""

    def next_situation(self, history: Any, step: Step) -> Situation | None:
        """Return the situation that the next fact meets."""
        return Situation(step.after, history)

    @abstractmethod
    def template_of(self, situation: Situation) -> Situation:
        """Put a variable into each unbounded field, so that only finitely many templates exist."""

    @abstractmethod
    def describe(self, history: Any) -> str:
        """Describe the ranks of a concrete history, for a counterexample."""
