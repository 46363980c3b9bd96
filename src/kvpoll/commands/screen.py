"""Terminal output: tables and sentences on standard output, progress on standard error. Scripts see
the exit status.

On a terminal rich draws, where it is installed; anywhere else the same tables are plain columns,
without progress.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from typing import Any, Final, TextIO

from kvpoll.moved import forward

HOLDS, VIOLATED, BAD_INPUT, DEFECT = 0, 1, 2, 3
"""The exit statuses. DEFECT is an internal error of kvpoll."""
INCONCLUSIVE: Final = 4
"""The exit status of a real run that missed only time bounds, on a machine that fell behind."""
INTERRUPTED: Final = 130
"""The exit status after Ctrl-C (128 + SIGINT). ``cli.main`` has its own copy, for use before this
module is loaded.
"""

Advance = Callable[[float, float], None]
"""Called with (done so far, whole)."""

WIDTH: Final = 100
"""The most columns that wrapped text takes."""

GAP = "  "
STYLES = {"holds": "green", "breaks": "red", "yes": "green", "no": "yellow", "NO": "bold red"}
"""Colours of cells that are just this word."""


class Screen:
    """Standard output and standard error of one command. out, err: rich's consoles on a terminal,
    else None.
    """

    def __init__(self) -> None:
        self.out, self.err = _console(sys.stdout), _console(sys.stderr)
        self.drawing = False

    def say(self, text: str = "", style: str | None = None) -> None:
        """Print one line without wrapping it, so that it can be copied."""
        if self.out is None:
            print(text, flush=True)
            return
        # a spinner is moved down only by what its own console prints
        console = self.err if self.drawing else self.out
        console.print(text, style=style or "", soft_wrap=True)

    def wrap(self, text: str, indent: int = 0, hanging: int = 0, style: str | None = None) -> None:
        """Print text wrapped to WIDTH or a narrower terminal. ``hanging`` is the indent of all
        lines but the first.
        """
        width = WIDTH if self.out is None else min(WIDTH, self.out.width)
        wrapper = textwrap.TextWrapper(width, " " * indent, " " * hanging, break_long_words=False)
        wrapper.break_on_hyphens = False
        self.say(wrapper.fill(text), style)

    def prose(self, text: str) -> None:
        """Print text that may be wrapped at words on a terminal."""
        print(text) if self.out is None else self.out.print(text)

    def warn(self, *texts: str) -> None:
        """Print warnings on standard error."""
        for text in texts:
            print(f"kvpoll: warning: {text}", file=sys.stderr, flush=True)

    def error(self, *texts: str) -> None:
        """Print errors on standard error."""
        for text in texts:
            print(f"kvpoll: {text}", file=sys.stderr, flush=True)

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
        """Print a table. right: the right-aligned columns. line: a column whose cells must not be
        wrapped.

        If the terminal is too narrow, the cells of ``line`` are listed below the table instead, in
        the same order.
        """
        widths = [max(len(row[place]) for row in [columns, *rows]) for place in range(len(columns))]
        if self.out is None:
            for row in [columns, *rows]:
                cells = zip(row, widths, columns, strict=True)
                print(
                    GAP.join(
                        f"{cell:{'>' if name in right else '<'}{width}}"
                        for cell, width, name in cells
                    ).rstrip()
                )
            return
        below = (
            line
            if line is not None and sum(widths) + len(GAP) * (len(widths) - 1) > self.out.width
            else None
        )
        self.out.print(_drawn(columns, rows, (*right, line), below))
        if below is not None:
            self.say(f"{below}, row by row:", "bold")
            for row in rows:
                self.say(f"  {row[columns.index(below)]}")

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
    def status(self, label: str, in_logs: bool = False) -> Iterator[Callable[[str], None]]:
        """Show a spinner with a label on a terminal's standard error. Yields the function that
        changes the label.

        in_logs: without a terminal, print the label every few seconds.
        """
        told_s = time.monotonic()

        def tell(text: str) -> None:
            nonlocal told_s
            if in_logs and time.monotonic() > told_s + 3.0:
                told_s = time.monotonic()
                print(text, file=sys.stderr, flush=True)

        if self.err is None:
            yield tell
            return
        with self.err.status(
            label, spinner="line" if self.err.options.ascii_only else "dots"
        ) as spinner:
            self.drawing = True
            try:
                yield spinner.update
            finally:
                self.drawing = False

    @contextlib.contextmanager
    def progress(self, label: str, unit: str = "") -> Iterator[Advance]:
        """Show a progress bar on a terminal's standard error. Yields the function that
        advances it.
        """
        with self.status(label) as tell:
            yield lambda done, whole: tell(
                f"{label}: {min(done, whole):,.0f} of {whole:,.0f}{unit}"
            )


def _console(stream: TextIO) -> Any:
    """A rich console for a terminal; None for a pipe or a file, or if rich is missing."""
    if not (stream.isatty() or os.environ.get("FORCE_COLOR")) or find_spec("rich") is None:
        return None
    from rich.console import Console

    return Console(file=stream, highlight=False, markup=False, emoji=False)


def _drawn(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    whole: Sequence[str | None],
    left_out: str | None,
) -> Any:
    """rich's table. whole: columns that are never broken; the last of them is text, the others are
    numbers.
    """
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, header_style="bold", pad_edge=False)
    shown = [name != left_out for name in columns]
    for name in (name for name in columns if name != left_out):
        table.add_column(
            name, justify="right" if name in whole[:-1] else "left", no_wrap=name in whole
        )
    for row in rows:
        table.add_row(
            *(
                Text(cell, STYLES.get(cell, ""))
                for cell, is_shown in zip(row, shown, strict=True)
                if is_shown
            )
        )
    return table


def seconds(value: float | None) -> str:
    """Format a time in seconds, or "-" for None."""
    return "-" if value is None else f"{value:,.3f} s" if value < 10 else f"{value:,.1f} s"


def plural(number: int, noun: str) -> str:
    """ "1 seed", "2 seeds"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


__getattr__ = forward(__name__)
