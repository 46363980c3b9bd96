"""What every part of the benchmarks is made of: rounds that measure all subjects in turn,
and rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import Final, NamedTuple

ENGINES: Final = Path(__file__).resolve().parents[3] / ".venv-sglang" / "bin" / "python"
"""The interpreter that has the peers of the runtime: SGLang, Mooncake and NIXL. `make engines`
makes it.
"""

TAIL_SAMPLES: Final = 10
"""A percentile is reported only if so many samples lie above it. With fewer, it is little more than
the maximum.
"""


class Row(NamedTuple):
    """One figure. value: None where it stays open, and ``note`` says why. least, most:
    its target.
    """

    what: str
    value: float | None
    unit: str
    least: float | None = None
    note: str = ""
    most: float | None = None

    @property
    def cells(self) -> list[str]:
        """What people see: figure, measured, target, note."""
        shown = "open" if self.value is None else f"{number(self.value)}{self.unit}"
        bar = self.least if self.most is None else self.most
        if bar is None:
            return [self.what, shown, "", self.note]
        is_reached = self.value is not None and (
            self.value >= bar if self.most is None else self.value <= bar
        )
        verdict = "open" if self.value is None else "reached" if is_reached else "NOT reached"
        side = "at least" if self.most is None else "at most"
        return [
            self.what,
            shown,
            f"{side} {number(bar)}{self.unit.split(' ')[0]}: {verdict}",
            self.note,
        ]


def number(value: float) -> str:
    """Never more digits than the noise allows."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def highest_percentile(count: int) -> int | None:
    """Return 99 or 90, whichever is the highest percentile that so many samples support,
    or None.
    """
    for percent in (99, 90):
        if count * (100 - percent) >= 100 * TAIL_SAMPLES:
            return percent
    return None


def percentile(samples: Sequence[float], percent: int) -> float:
    """Return the value below which so many percent of the samples lie."""
    return quantiles(samples, n=100, method="inclusive")[percent - 1]


class Rounds(NamedTuple):
    """How often everything is measured, the recorded workload to use, the progress callback, and
    the length of a run of ``serving``.
    """

    count: int = 1
    trace: str | None = None
    tell: Callable[[str], None] = lambda text: None
    requests: int = 20

    def medians(self, subjects: Mapping[str, Callable[[], float]]) -> dict[str, float]:
        """Measure all subjects in turn, in every round; four significant digits, for the rest is
        noise.
        """
        taken: dict[str, list[float]] = {name: [] for name in subjects}
        for current in range(self.count):
            for name, measure in subjects.items():
                self.tell(f"{name}, round {current + 1} of {self.count}")
                taken[name].append(measure())
        return {name: float(f"{median(values):.4g}") for name, values in taken.items()}
