"""Marks an exception as raised by a user's invariant. A note does that, so its type stays."""

from __future__ import annotations

from typing import Final

PREFIX: Final = "your invariant "


def blame(error: Exception, invariant: str, occasion: str) -> None:
    """Note which invariant has raised an exception, and on which event or call."""
    if not blame_of(error):
        error.add_note(f"{PREFIX}{invariant} raised {error!r} on {occasion}")


def blame_of(error: BaseException) -> str:
    """Return that note, or "" if the exception has none."""
    notes: list[str] = getattr(error, "__notes__", [])
    return next((note for note in notes if note.startswith(PREFIX)), "")
