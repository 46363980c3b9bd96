"""Defines the form of a claim about one part of the protocol.

A claim keeps a *history* beside that part's state: what has really happened, such as the number of
writes that are running. Properties are checked against that, and not against the table's own
counters. The same methods run on symbolic values in the proof, and on integers in the search for
counterexamples and in the tests of the assumptions.

A property is broken either by one step (``violations``), or by a run that waits for it for ever
(``awaited``) although everybody does their ``duties``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.steps import RecordingMachine, Step
from kvpoll.proof.symbolic.templates import filled
from kvpoll.spec.protocol import Profile

Lemma = Callable[[Any, Any], bool]
"""A guess at part of the invariant, given a state and its history. A wrong one is discarded."""

IDLE: Final = "NothingHappens"
"""This fact changes nothing. A run that is stuck repeats it for ever."""


class Property(NamedTuple):
    """Names something that must hold in every run."""

    name: str
    sentence: str


NO_ILLEGAL_FACT: Final = Property(
    "no-illegal-fact", "The table declares no fact illegal that can really come."
)


class Assumption(NamedTuple):
    """Names something that the code around the tables must ensure.

    checked_by: the ids of the invariants, and the paths of the tests, that check it.
    """

    name: str
    sentence: str
    checked_by: tuple[str, ...]


class Situation(NamedTuple):
    """Pairs a state with its history."""

    state: Any
    history: Any


class Move(NamedTuple):
    """Holds a step, with the history before it and the one that includes it."""

    earlier: Any
    step: Step
    history: Any


Test = Callable[[Move], bool]


class Duty(NamedTuple):
    """States a fairness assumption: a run that owes this again and again also does it."""

    name: str
    is_owed: Test
    is_done: Test


def eventually(name: str, *, happens: Test, once: Test) -> Duty:
    """Assume that something happens in the end, if the condition ``once`` keeps holding."""
    return Duty(name, is_owed=once, is_done=happens)


def finitely_often(name: str, happens: Test, *, unless: Test = lambda move: False) -> Duty:
    """Assume that something stops happening, unless something else goes on for ever too."""
    return Duty(name, is_owed=happens, is_done=unless)


class Size(NamedTuple):
    """Sizes a concrete run: how many ranks take part, and how many a fact can name."""

    ranks: int
    named: int


class Transition(NamedTuple):
    """Holds a checked step.

    situation: the next one, or None if no step can follow.
    awaited: the properties that were outstanding before the step.
    owed, done: the names of those duties, if any property was outstanding.
    """

    step: Step
    violated: tuple[Property, ...]
    situation: Situation | None
    awaited: frozenset[Property] = frozenset()
    owed: frozenset[str] = frozenset()
    done: frozenset[str] = frozenset()


class Claim(ABC):
    """States the properties of one part of the protocol, under one profile.

    role: the name of the part. By default it is a table, whose machine takes the steps.
    scope: for which sizes the properties are proved.
    goal: a state that ``healthy_run`` must reach. A table that does nothing would be safe.
    relies_on: for some properties, the role and property that their proof assumes.
    start: the template of the first situation.
    sizes: those that the search for counterexamples tries, in order.
    """

    role: str
    scope: str
    goal: str
    properties: tuple[Property, ...]
    assumptions: tuple[Assumption, ...]
    relies_on: tuple[tuple[Property, str, Property], ...] = ()
    start: Situation
    lemmas: tuple[Lemma, ...] = ()
    duties: Sequence[Duty] = ()
    sizes: tuple[Size, ...] = (Size(1, 1),)

    def __init__(self, profile: Profile) -> None:
        self.profile = profile
        self.machines = {name: RecordingMachine(name, profile) for name in self.tables()}

    @classmethod
    def tables(cls) -> tuple[str, ...]:
        """Return the tables whose rows the claim runs."""
        return (cls.role,)

    def facts(self) -> Iterable[str]:
        """Return everything that can happen."""
        return self.profile.roles[self.role].facts

    def take(self, state: Any, fact: str, detail: Any) -> Step:
        """Run the shipped code."""
        return self.machines[self.role].record(state, fact, detail)

    def inputs(self) -> Iterator[tuple[str, Any]]:
        """Yield each fact with each template of its detail."""
        for fact in self.facts():
            for detail in self.details(fact):
                yield fact, detail
        if self.duties:
            yield IDLE, None

    def advance(self, situation: Situation, fact: str, detail: Any) -> Transition | None:
        """Take a step and check it. Returns None if the assumptions exclude the fact."""
        state, earlier = situation
        if fact == IDLE:
            move = Move(earlier, Step(state, fact, detail, state), earlier)
            transition = Transition(move.step, (), situation)
        elif self.can_happen(situation, fact, detail):
            step = self.take(state, fact, detail)
            meant = self.meaning_of(step)
            move = Move(earlier, meant, self.remember(earlier, meant))
            transition = Transition(step, self._broken_by(move), self.next_situation(move))
        else:
            return None

        awaited = frozenset(self.awaited(situation))
        if not awaited:
            return transition
        return transition._replace(
            awaited=awaited,
            owed=frozenset([duty.name for duty in self.duties if duty.is_owed(move)]),
            done=frozenset([duty.name for duty in self.duties if duty.is_done(move)]),
        )

    def _broken_by(self, move: Move) -> tuple[Property, ...]:
        if not move.step.is_legal and NO_ILLEGAL_FACT in self.properties:
            return (NO_ILLEGAL_FACT,)
        return tuple(self.violations(move))

    @abstractmethod
    def details(self, fact: str) -> Sequence[Any]:
        """Return templates of all details that a fact can have. Raises KeyError for a new fact."""

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        """Return whether the assumptions allow a fact now."""
        return True

    def meaning_of(self, step: Step) -> Step:
        """Return a step in the built-in words, which are all that the properties know."""
        return step

    def remember(self, history: Any, step: Step) -> Any:
        """Return the history with a step added."""
        return history

    @abstractmethod
    def violations(self, move: Move) -> Iterator[Property]:
        """Yield the properties that a step breaks."""

    def awaited(self, situation: Situation) -> Iterator[Property]:
        """Yield the properties that a run breaks by staying in such situations for ever."""
        yield from ()

    def next_situation(self, move: Move) -> Situation | None:
        """Return the situation that the next fact meets."""
        return Situation(move.step.after, move.history)

    def template_of(self, situation: Situation) -> Situation:
        """Put a variable into each unbounded field, so that only finitely many templates exist."""
        return situation

    # -- concrete runs

    def first_situation(self, ranks: int) -> Situation:
        """Return the concrete situation in which a run with so many ranks starts."""
        all_ranks = (1 << ranks) - 1
        situation: Situation = filled(self.start, lambda _: all_ranks)
        return situation

    @abstractmethod
    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        """Yield the facts and details of a run without faults."""

    def objection(self, broken: Property, start: Situation, steps: Sequence[Step]) -> str:
        """Return why a counterexample may show no bug, or "".

        steps: those that repeat for ever, or else the last one.
        """
        return ""

    def is_small(self, situation: Situation) -> bool:
        """Return whether the search for counterexamples should go on from a situation."""
        return True

    @abstractmethod
    def describe(self, history: Any) -> str:
        """Describe the ranks of a concrete history, for a counterexample."""

    def describe_state(self, state: Any) -> str:
        """Name a concrete state, for a counterexample."""
        return str(state[0])

    def describe_wait(self, situation: Situation) -> str:
        """Describe what is left in a concrete situation that a run never leaves."""
        return f"it stays in {self.describe_state(situation.state)}"


def comes(*facts: str) -> Test:
    """Build a test of whether a step takes one of these facts."""
    return lambda move: move.step.fact in facts
