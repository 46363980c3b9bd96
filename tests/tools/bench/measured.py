"""What every part of the benchmarks is made of: rounds that measure all subjects in turn,
and rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import median, quantiles
from typing import Final, NamedTuple

from tools.bench.children import ROOT

ENGINES: Final = ROOT / ".venv-sglang" / "bin" / "python"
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
        return [self.what, shown, self._verdict(), self.note]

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
        target += self.unit.split(" ")[0]  # only the "x" of a ratio
        if self.value is None:
            return f"{target}: open"
        return f"{target}: reached" if is_reached else f"{target}: NOT reached"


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
    show_progress: Callable[[str], None] = lambda text: None
    requests: int = 20

    def medians(self, subjects: Mapping[str, Callable[[], float]]) -> dict[str, float]:
        """Measure all subjects in turn, in every round; four significant digits, for the rest is
        noise.
        """
        taken: dict[str, list[float]] = {name: [] for name in subjects}
        for current in range(self.count):
            for name, measure in subjects.items():
                self.show_progress(f"{name}, round {current + 1} of {self.count}")
                taken[name].append(measure())
        return {name: float(f"{median(values):.4g}") for name, values in taken.items()}
