"""Prints tables and sentences on standard output, and progress on standard error.

On a terminal rich draws them, if it is installed. Anywhere else the same tables are plain columns,
and only the steps of long work are named.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, TextIO

from kvpoll.spec.conclusion import Status

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

HOLDS: Final[int] = Status.HOLDS
VIOLATED: Final[int] = Status.BREAKS
INCONCLUSIVE: Final[int] = Status.INCONCLUSIVE
BAD_INPUT: Final = 2
DEFECT: Final = 3
"""The exit statuses. DEFECT is an internal error of kvpoll."""
INTERRUPTED: Final = 130
"""The exit status after Ctrl-C (128 + SIGINT).

``cli.main`` has its own copy, for use before this module is loaded.
"""

Advance = Callable[[float, float], None]
"""Called with (done so far, whole)."""

WIDTH: Final = 100
"""The most columns that wrapped text takes."""

GAP = "  "
STYLES = {"holds": "green", "breaks": "red", "yes": "green", "no": "yellow", "NO": "bold red"}
"""Colours of cells that are just this word."""

_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def inert(text: str) -> str:
    """Escape control characters but newline and tab, so that a file cannot steer a terminal."""
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


class Screen:
    """Standard output and standard error of one command.

    out, err: rich's consoles on a terminal, else None.
    """

    def __init__(self) -> None:
        self.out = _console(sys.stdout)
        self.err = _console(sys.stderr)
        self.drawing = False
        self._step = ""

    def say(self, text: str = "", style: str | None = None) -> None:
        """Print one line without wrapping it, so that it can be copied."""
        text = inert(text)
        if self.out is None:
            print(text, flush=True)
            return
        # A spinner moves down only for what its own console prints.
        console = self.err if self.drawing and self.err is not None else self.out
        console.print(text, style=style or "", soft_wrap=True)

    def wrap(self, text: str, indent: int = 0, hanging: int = 0, style: str | None = None) -> None:
        """Print text wrapped to WIDTH or a narrower terminal.

        ``hanging`` is the indent of all lines but the first.
        """
        width = WIDTH if self.out is None else min(WIDTH, self.out.width)
        wrapper = textwrap.TextWrapper(width, " " * indent, " " * hanging, break_long_words=False)
        wrapper.break_on_hyphens = False
        self.say(wrapper.fill(text), style)

    def prose(self, text: str) -> None:
        """Print text that may be wrapped at words on a terminal."""
        if self.out is None:
            print(inert(text))
        else:
            self.out.print(inert(text))

    def warn(self, *texts: str) -> None:
        """Print warnings on standard error."""
        for text in texts:
            print(f"kvpoll: warning: {inert(text)}", file=sys.stderr, flush=True)

    def error(self, *texts: str) -> None:
        """Print errors on standard error."""
        for text in texts:
            print(f"kvpoll: {inert(text)}", file=sys.stderr, flush=True)

    def conclude(self, failure: str, success: str) -> None:
        """Print what has failed, in red. If that is "", print ``success`` in green."""
        if failure:
            self.say(f"failed: {failure}", "red")
        else:
            self.say(success, "green")

    def command(self, line: str, purpose: str = "to repeat") -> None:
        """Print the closing command. It has a line to itself, because scripts run the last line."""
        self.say(f"{purpose}:")
        self.say(line)

    def json(self, value: Any) -> None:
        """One JSON object on one line."""
        print(json.dumps(value, separators=(",", ":"), allow_nan=False), flush=True)

    def table(
        self,
        columns: Sequence[str],
        rows: Sequence[Sequence[str]],
        right: Sequence[str] = (),
        line: str | None = None,
    ) -> None:
        """Print a table.

        * right: the columns that are aligned to the right.
        * line: a column of commands, which must not be wrapped. If the terminal is too narrow, its
          cells are listed below the table instead, in the same order.
        """
        rows = [[inert(cell) for cell in row] for row in rows]
        widths = [max(len(row[place]) for row in [columns, *rows]) for place in range(len(columns))]
        if self.out is None:
            for row in [columns, *rows]:
                cells = [
                    cell.rjust(width) if name in right else cell.ljust(width)
                    for cell, width, name in zip(row, widths, columns, strict=True)
                ]
                print(GAP.join(cells).rstrip())
            return
        fits = sum(widths) + len(GAP) * (len(widths) - 1) <= self.out.width
        if line is None or fits:
            self.out.print(_rich_table(columns, rows, right, line))
            return
        self.out.print(_rich_table(columns, rows, right, line, hides_line=True))
        self.say(f"{line}, row by row:", "bold")
        for row in rows:
            self.say(f"  {row[columns.index(line)]}")

    def listing(self, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        """Print a table whose first column names its rows.

        Only a terminal gets wrapped cells. Elsewhere, a wide table becomes one paragraph a row.
        """
        width = sum(max(map(len, cells)) + len(GAP) for cells in zip(columns, *rows, strict=True))
        if self.out is not None or width <= WIDTH:
            self.table(columns, rows)
            return
        for name, *cells in rows:
            labelled = zip(columns[1:], cells, strict=True)
            fields = [f"{column}: {cell}" for column, cell in labelled if cell not in ("", "-")]
            self.wrap(f"{name}{GAP}{' | '.join(fields)}", 0, 4)

    @contextlib.contextmanager
    def step(self, label: str) -> Iterator[None]:
        """Name one step of long work: before each spinner's label, or else in a line of its own."""
        if self.err is None:
            print(label, file=sys.stderr, flush=True)
        self._step = f"{label}: "
        try:
            yield
        finally:
            self._step = ""

    @contextlib.contextmanager
    def status(self, label: str, in_logs: bool = False) -> Iterator[Callable[[str], None]]:
        """Show a spinner with a label on a terminal's standard error.

        Yields the function that changes the label.

        in_logs: without a terminal, print the label every few seconds.
        """
        logged_s = time.monotonic()

        def log(text: str) -> None:
            nonlocal logged_s
            if in_logs and time.monotonic() > logged_s + 3.0:
                logged_s = time.monotonic()
                print(text, file=sys.stderr, flush=True)

        if self.err is None:
            yield log
            return
        spinner_name = "line" if self.err.options.ascii_only else "dots"
        with self.err.status(inert(self._step + label), spinner=spinner_name) as spinner:
            self.drawing = True
            try:
                yield lambda text: spinner.update(inert(self._step + text))
            finally:
                self.drawing = False

    @contextlib.contextmanager
    def progress(self, label: str, unit: str = "") -> Iterator[Advance]:
        """Show a progress bar on a terminal's standard error.

        Yields the function that advances it.
        """
        with self.status(label) as set_label:
            yield lambda done, whole: set_label(
                f"{label}: {min(done, whole):,.0f} of {whole:,.0f}{unit}"
            )


def _console(stream: TextIO) -> Console | None:
    """A rich console for a terminal; None for a pipe or a file, or if rich is missing."""
    if not (stream.isatty() or os.environ.get("FORCE_COLOR")) or find_spec("rich") is None:
        return None
    from rich.console import Console

    return Console(file=stream, highlight=False, markup=False, emoji=False)


def _rich_table(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    right: Sequence[str],
    line: str | None,
    hides_line: bool = False,
) -> Table:
    """Build the table of ``Screen.table``. The columns ``right`` and ``line`` are never wrapped."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, header_style="bold", pad_edge=False)
    shown = [place for place, name in enumerate(columns) if not (hides_line and name == line)]
    for place in shown:
        name = columns[place]
        is_number = name in right
        table.add_column(
            name, justify="right" if is_number else "left", no_wrap=is_number or name == line
        )
    for row in rows:
        table.add_row(*(Text(row[place], STYLES.get(row[place], "")) for place in shown))
    return table


def seconds(value: float | None) -> str:
    """Format a time in seconds, or "-" for None."""
    if value is None:
        return "-"
    return f"{value:,.3f} s" if value < 10 else f"{value:,.1f} s"


def plural(number: int, noun: str) -> str:
    """Format a count with its noun, as in "1 seed" or "2 seeds"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"
