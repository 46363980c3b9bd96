"""The warnings of the library, and the sentences that runs and explorations share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from kvpoll.spec.invariants.coverage import Coverage, never_called
from kvpoll.spec.protocol import Protocol

NO_REQUEST: Final = "there was no request, so no transfer was checked; add one to the workload"


class UncheckedWarning(UserWarning):
    """A fault never fired, a setting was not applied, or something else was left untested."""


class PartialDefectWarning(UserWarning):
    """A run holds with a known bug's decisions, but it lacks that bug's table rows."""


def idle_invariants(protocol: Protocol, coverage: Mapping[str, Coverage]) -> list[str]:
    """Describe each of the user's invariants that was never called, and should have been."""
    return [
        f"your invariant {name} was never called, so it checked nothing; use a scenario in which "
        "its events occur, or declare `forbids_event=True` if they must not"
        for name in never_called(coverage)
        if not protocol.invariants[name].forbids_event
    ]


def idle_rows(places: Iterable[str]) -> list[str]:
    """Describe the user's rows that never fired, given the "file:line" of each."""
    return [
        f"your row at {place} never fired; use a scenario that reaches it, "
        "or check its states and guards, and the rows above it"
        for place in places
    ]
