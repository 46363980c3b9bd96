"""Warnings about a run that holds but may have tested less than its author meant."""

from __future__ import annotations

from collections.abc import Mapping

from kvpoll.spec.invariants.coverage import Coverage, never_called


class UncheckedWarning(UserWarning):
    """One of your invariants was never called, so the result says nothing about it."""


class PartialDefectWarning(UserWarning):
    """A run holds with a known bug's decisions, but it lacks that bug's table rows."""


def never_called_messages(coverage: Mapping[str, Coverage]) -> list[str]:
    """Return one sentence for each of the user's invariants that was never called."""
    return [
        f"your invariant {name} was never called, so it checked nothing; "
        "use a scenario or a fault in which its events occur"
        for name in never_called(coverage)
    ]
