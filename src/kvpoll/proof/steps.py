"""Takes steps with the shipped interpreter, and records the rows that it chooses."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvpoll.proof.symbolic.solver import Undecided
from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import ILLEGAL, Row
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.machine import Actions, IllegalFact, Machine


class Step(NamedTuple):
    """Records one step. After an illegal fact the state is the same, and there are no actions.

    declared: the declared fact that has come, if ``fact`` only has the same meaning.
    """

    before: Any
    fact: str
    detail: Any
    after: Any
    actions: Actions = ()
    rows: tuple[Row, ...] = ()
    is_legal: bool = True
    declared: str = ""

    def times(self, action: str) -> int:
        """Return how often the step has ordered this action."""
        return [name for name, _ in self.actions].count(action)

    def arguments(self, *actions: str) -> list[Any]:
        """Return the argument of each of these actions that the step has ordered."""
        return [argument for name, argument in self.actions if name in actions]

    def accepts(self, fact: str) -> bool:
        """Return whether this is a legal step with that fact."""
        return self.is_legal and self.fact == fact


class RecordingMachine(Machine):
    """Steps without the memo, whose keys cannot be symbolic."""

    def __init__(self, role: str, profile: Profile) -> None:
        super().__init__(role, profile)
        self.rows: list[Row] = []

    def step(self, state: Any, fact: str, detail: Any = None) -> tuple[Any, Actions]:
        """Return the next state and the actions, and add to ``rows``. Raises IllegalFact."""
        try:
            return self._step(state, fact, detail)
        except BadInput as error:
            # A smaller machine blames a user's file for an illegal fact. Here it is a finding.
            if self.rows and self.rows[-1].end == ILLEGAL:
                raise IllegalFact(self.role.name, state[0], fact) from error
            raise

    def record(self, state: Any, fact: str, detail: Any) -> Step:
        """Take one step."""
        self.rows = []
        try:
            after, actions = self.step(state, fact, detail)
        except IllegalFact:
            return Step(state, fact, detail, state, (), tuple(self.rows), is_legal=False)
        return Step(state, fact, detail, after, actions, tuple(self.rows))

    def _row(self, key: tuple[str, str], state: Any, detail: Any) -> Row | None:
        row = super()._row(key, state, detail)
        if row is not None:
            self.rows.append(row)
        return row

    def _apply(self, row: Row, state: Any, fact: str, detail: Any) -> tuple[Any, Actions]:
        try:
            return super()._apply(row, state, fact, detail)
        except Undecided as error:
            advice = f"check that the updates of {row.place} fit the fact's detail"
            raise Undecided(f"{error}; {advice}") from error
