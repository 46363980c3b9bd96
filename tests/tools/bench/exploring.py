"""Every order of a pair of ranks, beside TLC: processor seconds until both have the
same verdicts.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Final

from tools.bench.measured import Rounds, Row

from kvpoll.reports.model_checking import tlc
from kvpoll.spec.protocol import load

TITLE: Final = f"every order of a pair of ranks, {len(tlc.PROFILES)} profiles, {len(tlc.INVARIANTS)} invariants"


def exploring(rounds: Rounds) -> Iterator[Row]:
    """One question to both, in turn."""
    if tlc.missing():
        yield Row(TITLE, None, "x the speed of TLC", 20, tlc.missing())
        return
    protocol, spent_s = load(), dict[str, list[float]](explorer=[], TLC=[])
    for number in range(rounds.count):
        found = []
        for label in tlc.PROFILES:
            rounds.show_progress(f"{label}, round {number + 1} of {rounds.count}")
            found.append(tlc.by_both(protocol, label))
        for who, taken in spent_s.items():
            taken.append(sum(each[who].seconds for each in found))
    ours, theirs = median(spent_s["explorer"]), median(spent_s["TLC"])
    yield Row(
        TITLE, theirs / ours, "x the speed of TLC", 20, f"{ours:.1f} s against {theirs:.1f} s"
    )
