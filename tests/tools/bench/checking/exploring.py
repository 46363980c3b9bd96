"""The part ``exploring``: every interleaving of a pair of ranks, in the explorer and in TLC.

Both check the same invariants of the same profiles, under the same faults. The figure compares
their processor time up to the last verdict, which a busy machine changes little.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Final

from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from tools.tlc import tlc

from kvpoll.spec.protocol import load

TITLE: Final = (
    f"every order of a pair of ranks, {len(tlc.PROFILES)} profiles, "
    f"{len(tlc.INVARIANTS)} invariants"
)
UNIT: Final = "x the speed of TLC"
SPEED_UP_MIN: Final = 20


def exploring(rounds: Rounds) -> Iterator[Row]:
    """Yield the ratio of the two checkers' times for all profiles together."""
    if note := tlc.missing():
        yield Row(TITLE, None, UNIT, least=SPEED_UP_MIN, note=note)
        return
    protocol = load()
    our_rounds_s = []
    their_rounds_s = []
    for index in range(rounds.count):
        results = []
        for profile in tlc.PROFILES:
            rounds.announce(profile, index)
            results.append(tlc.by_both(protocol, profile))
        our_rounds_s.append(sum(result["explorer"].seconds for result in results))
        their_rounds_s.append(sum(result["TLC"].seconds for result in results))

    our_s = median(our_rounds_s)
    their_s = median(their_rounds_s)
    note = f"{our_s:.1f} s against {their_s:.1f} s"
    yield Row(TITLE, their_s / our_s, UNIT, least=SPEED_UP_MIN, note=note)
