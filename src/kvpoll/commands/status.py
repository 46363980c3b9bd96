"""Ends a checking command: prints what it has left unchecked, and returns its exit status."""

from __future__ import annotations

from kvpoll.commands.screen import Screen
from kvpoll.spec.conclusion import Conclusion, Status


def exit_status(conclusion: Conclusion, screen: Screen, *, require_checked: bool = False) -> int:
    """Print what is missing for a verdict and the warnings, on standard error."""
    if conclusion.status() is Status.INCONCLUSIVE:
        screen.error(*(f"no verdict: {text}" for text in conclusion.missing))
    else:
        screen.warn(*conclusion.missing)
    if require_checked:
        screen.error(*(f"--require-checked: {text}" for text in conclusion.warnings))
    else:
        screen.warn(*conclusion.warnings)
    return conclusion.status(require_checked=require_checked)
