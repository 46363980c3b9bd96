"""Divides a search's time or cases between the sweep, shrinking and the random search.

The sweep comes first, until it is complete or has had its share. Then the violations that it has
shown are shrunk. Random cases get the rest, and are interrupted to shrink what they find.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Literal

from kvpoll.fuzzing.searching.report import Report

SweepMode = Literal["first", "only", "skip"]

SWEEP_SHARE: Final = 5 / 7
SHRINKING_SHARE: Final = 1 / 7

ONE_SHRINK_CPU_S: Final = 15.0
"""The longest that a timed search of an engine shrinks one violation."""


@dataclass(frozen=True)
class Budget:
    """The limits of a search. Without one in seconds, nothing depends on the machine's speed.

    * shrinks_early: the caller waits for a finding, so shrinking does not wait for the sweep.
    * is_cpu_time: the seconds are CPU time, which makes measurements on a busy machine comparable.
    """

    seconds: float = math.inf
    cases: float = math.inf
    sweep: SweepMode = "first"
    shrinks_early: bool = False
    is_cpu_time: bool = False

    @property
    def is_timed(self) -> bool:
        """Whether time ends the search."""
        return self.seconds < math.inf

    @property
    def sweep_cases(self) -> float:
        """The most cases that the sweep gets."""
        return self.cases if self.sweep == "only" else self.cases * SWEEP_SHARE

    @property
    def one_shrink_cpu_s(self) -> float:
        """The limit for one violation. In a short search, it leaves time for another."""
        if not self.is_timed:
            return math.inf
        return min(ONE_SHRINK_CPU_S, self.seconds * SHRINKING_SHARE / 2)

    def used_s(self, report: Report) -> float:
        """Return how many of the seconds have passed."""
        return report.cpu_s if self.is_cpu_time else report.elapsed_s

    def allows_sweep(self, report: Report, import_s: float) -> bool:
        """Return whether the sweep has had less than its share of what the import has left."""
        return self.used_s(report) - import_s < SWEEP_SHARE * (self.seconds - import_s)

    def allows_shrinking(self, report: Report, is_sweeping: bool) -> bool:
        """Return whether a waiting violation comes before further cases."""
        if is_sweeping and not self.shrinks_early:
            return False
        if not self.is_timed:
            return True
        busy_s = report.exploring_cpu_s + report.shrinking_cpu_s
        return report.shrinking_cpu_s <= SHRINKING_SHARE * busy_s
