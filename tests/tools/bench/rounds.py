"""How measurements are repeated, and how their samples are summarized."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import median, quantiles
from typing import Final, NamedTuple

TAIL_SAMPLES: Final = 10
"""A percentile needs this many samples above it. With fewer, it is little more than the maximum."""


class Rounds(NamedTuple):
    """What the command line asks of a part.

    * count: how often each measurement is repeated.
    * trace: a recorded workload for the part ``simulation``.
    * show_progress: replaces the status line.
    * requests: the length of one run of the part ``serving``.
    """

    count: int = 1
    trace: str | None = None
    show_progress: Callable[[str], None] = lambda text: None
    requests: int = 20

    def medians(self, subjects: Mapping[str, Callable[[], float]]) -> dict[str, float]:
        """Measure each subject once per round, and return its median under the same name.

        The subjects take turns, so that a slow phase of the machine affects all of them.
        """
        samples: dict[str, list[float]] = {name: [] for name in subjects}
        for index in range(self.count):
            for name, measure in subjects.items():
                self.announce(name, index)
                samples[name].append(measure())
        return {name: significant(median(values)) for name, values in samples.items()}

    def announce(self, subject: str, index: int) -> None:
        """Show what is being measured, and in which round. The first has the index 0."""
        self.show_progress(f"{subject}, round {index + 1} of {self.count}")


def significant(value: float) -> float:
    """Round to four significant digits. The others are noise."""
    return float(f"{value:.4g}")


def highest_percentile(sample_count: int) -> int | None:
    """Return 99 or 90, whichever is the highest that so many samples support, or else None."""
    for percent in (99, 90):
        if sample_count * (100 - percent) >= 100 * TAIL_SAMPLES:
            return percent
    return None


def percentile(samples: Sequence[float], percent: int) -> float:
    """Return the value below which so many percent of the samples lie."""
    return quantiles(samples, n=100, method="inclusive")[percent - 1]
