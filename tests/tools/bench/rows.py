"""One figure of a benchmark, and how it is printed."""

from __future__ import annotations

from typing import Final, NamedTuple

COLUMNS: Final = ("figure", "measured", "target", "note")
"""The headings of ``Row.cells``."""


class Row(NamedTuple):
    """One figure. It is stored as a list, so the order of the fields is part of the file format.

    * what: its title.
    * value: None if it cannot be measured here. It is then shown as "open", and ``note`` says why.
    * unit: follows the value directly, as in " ms" or "x the speed".
    * least, most: its target, if it has one.
    """

    what: str
    value: float | None
    unit: str
    least: float | None = None
    note: str = ""
    most: float | None = None

    @property
    def cells(self) -> list[str]:
        """The row as the command prints it, below ``COLUMNS``."""
        return [self.what, self.measured, self._verdict(), self.note]

    @property
    def measured(self) -> str:
        """The value with its unit."""
        if self.value is None:
            return "open"
        is_ratio = self.unit.startswith("x")
        value = _rounded_ratio(self.value) if is_ratio else self.value
        return f"{number(value)}{self.unit}"

    def _verdict(self) -> str:
        """Return the target and whether it is reached, or an empty text if there is none."""
        if self.most is not None:
            target = f"at most {number(self.most)}"
            is_reached = self.value is not None and self.value <= self.most
        elif self.least is not None:
            target = f"at least {number(self.least)}"
            is_reached = self.value is not None and self.value >= self.least
        else:
            return ""
        target += self.unit.split(" ")[0]  # This keeps only the "x" of a ratio.
        if self.value is None:
            return f"{target}: open"
        return f"{target}: reached" if is_reached else f"{target}: NOT reached"


def number(value: float) -> str:
    """Format a value with three significant digits, or as an integer from 100 on."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _rounded_ratio(ratio: float) -> float:
    """Keep two significant digits of a ratio. The third does not repeat between runs.

    A ratio just above 1 keeps three, or a loss of some percent would look like none.
    """
    if 1 <= ratio < 2 or ratio >= 100:
        return ratio
    return float(f"{ratio:.2g}")
