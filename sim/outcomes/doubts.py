"""The warnings of the library, and the sentences that runs and explorations share."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Final

from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.invariants.coverage import Coverage, never_called
from kvpoll.spec.protocol import Protocol

NO_REQUEST: Final = "there was no request, so no transfer was checked; add one to the workload"


class UncheckedWarning(UserWarning):
    """A fault never fired, a setting was not applied, or something else was left untested."""


class PartialDefectWarning(UserWarning):
    """A run holds with a known bug's decisions, but it lacks that bug's table rows."""


def idle_invariant(name: str) -> str:
    """Say that this invariant of the user's was never called."""
    return (
        f"your invariant {name} was never called, so it checked nothing; use a scenario in which "
        "its events occur, or declare `forbids_event=True` if they must not"
    )


def idle_invariants(protocol: Protocol, coverage: Mapping[str, Coverage]) -> list[str]:
    """Describe each of the user's invariants that was never called, and should have been."""
    known = protocol.invariants
    return [
        idle_invariant(name) for name in never_called(coverage) if not known[name].forbids_event
    ]


def worth_a_warning(conclusion: Conclusion) -> list[str]:
    """Return what Python should warn of, besides what is missing for a verdict.

    A healthy run has misses, so they count only if a filter makes an error of this very category.
    """
    is_strict = any(rule[0] == "error" and rule[2] is UncheckedWarning for rule in warnings.filters)
    return [*conclusion.doubts, *(conclusion.misses if is_strict else ())]
