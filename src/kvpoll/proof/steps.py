"""Takes steps with the shipped interpreter, and records the rows that it chooses."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvpoll.proof.symbolic.solver import Undecided
from kvpoll.spec.rows import Row
from kvpoll.statemachine.machine import Actions, IllegalFact, Machine


class Step(NamedTuple):
    """Records one step. After an illegal fact the state is the same, and there are no actions."""

    before: Any
    fact: str
    detail: Any
    after: Any
    actions: Actions
    rows: tuple[Row, ...]
    is_legal: bool

    def times(self, action: str) -> int:
        """Return how often the step has ordered this action."""
        return [name for name, _ in self.actions].count(action)

    def accepts(self, fact: str) -> bool:
        """Return whether this is a legal step with that fact."""
        return self.is_legal and self.fact == fact


class RecordingMachine(Machine):
    """Steps without the memo, whose keys cannot be symbolic."""

    _rows: list[Row]

    def record(self, state: Any, fact: str, detail: Any) -> Step:
        """Take one step."""
        self._rows = []
        try:
            after, actions = self._step(state, fact, detail)
        except IllegalFact:
            return Step(state, fact, detail, state, (), tuple(self._rows), is_legal=False)
        return Step(state, fact, detail, after, actions, tuple(self._rows), is_legal=True)

    def _row(self, key: tuple[str, str], state: Any, detail: Any) -> Row | None:
        row = super()._row(key, state, detail)
        if row is not None:
            self._rows.append(row)
        return row

    def _apply(self, row: Row, state: Any, fact: str, detail: Any) -> tuple[Any, Actions]:
        try:
            return super()._apply(row, state, fact, detail)
        except Undecided as error:
            advice = f"check that the updates of {row.place} fit the fact's detail"
            raise Undecided(f"{error}; {advice}") from error
