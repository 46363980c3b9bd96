"""Finds the table rows behind each recorded step, by replaying it on the profile's machines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvpoll.judge.rooms import StepChecker
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.rows import Row
from kvpoll.spec.tables import Key
from kvpoll.spec.trace import Stepped
from kvpoll.statemachine.machine import RoomMachine

Rows = tuple[tuple[Key, Row], ...]
"""The rows of one step in the order taken, each with its cell: (state, fact), or (poll, lease)."""


class _Recording(RoomMachine):
    """A room machine that appends each row it takes to ``taken``."""

    def __init__(self, role: str, profile: Profile, taken: list[tuple[Key, Row]]) -> None:
        super().__init__(role, profile)
        self.taken = taken

    def _row(self, key: Key, state: Any, detail: Any) -> Row | None:
        row = super()._row(key, state, detail)
        if row is not None:
            self.taken.append((key, row))
        return row

    def take(self, *step: Any, **named: Any) -> Any:
        self._memo.clear()  # A memoised step would look up no row.
        return super().take(*step, **named)


def rows_taken(
    events: Sequence[Any], protocol: Protocol, profile: Profile
) -> tuple[dict[int, Rows], dict[int, str]]:
    """Return the rows of each explained step, and the reason for each unexplained one, by index.

    A step of a room that has already diverged, or that predates the events, is in neither.
    """
    taken: list[tuple[Key, Row]] = []
    checker = StepChecker(protocol, profile, lambda role, profile: _Recording(role, profile, taken))
    rows: dict[int, Rows] = {}
    unexplained: dict[int, str] = {}
    for index, event in enumerate(events):
        taken.clear()
        explained_before = checker.explained
        finding = checker(event)
        if finding is not None:
            unexplained[index] = f"{finding.why}; it allows: {finding.allowed[0]}"
        elif isinstance(event, Stepped) and checker.explained > explained_before:
            rows[index] = tuple(taken)
    return rows, unexplained
