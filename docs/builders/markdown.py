"""Markdown that several builders write: tables, footnotes and docstrings as text."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def row(cells: Iterable[str]) -> str:
    """Return one line of a table. The cells must have no "|" or line break."""
    return f"| {' | '.join(cells)} |"


def escaped_row(cells: Iterable[str]) -> str:
    """Return one line of a table, whose cells may contain "|"."""
    return row(cell.replace("|", "\\|") for cell in cells)


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, whose cells may hold any text without line breaks."""
    rule = ["---"] * len(headings)
    return "\n".join(escaped_row(cells) for cells in (headings, rule, *rows))


def compact_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table that has no spaces in its rule, and no escaped cells."""
    # An empty heading leaves one space, not two.
    heading_line = row(headings).replace("|  |", "| |")
    return [heading_line, "|---" * len(headings) + "|", *map(row, rows)]


def code_spans(names: Iterable[str]) -> str:
    """Return a list of names, each as code."""
    return ", ".join(f"`{name}`" for name in names)


def one_line(docstring: str | None) -> str:
    """Return a docstring as the text of a table cell."""
    return " ".join(str(docstring).split()).replace("``", "`")


class Footnotes:
    """Numbers the notes below a table. Equal notes share a number."""

    def __init__(self) -> None:
        self.numbers: dict[str, int] = {}

    def mark(self, note: str) -> str:
        """Add a note, and return the mark that refers to it."""
        number = self.numbers.setdefault(note, len(self.numbers) + 1)
        return f"[{number}]"
