"""Keeps how long the transfers of each pair of servers take, and finds the pairs that are slow.

A slow pair still serves, so it changes no verdict.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median
from typing import Any, Final

from kvpoll.engines.watch.checks.outcomes import (
    FAILURES,
    RELAPSE_S,
    Outcome,
    Timing,
    Window,
    server_json,
)
from kvpoll.engines.watch.checks.ranks import Moment, Rank, iso_time

SLOW_FACTOR: Final = 5.0
SLOW_MIN_S: Final = 0.25
"""A transfer is slow if it takes so many times the usual time for its size, and this long.

The usual time is the best that any pair has kept up for a few transfers of about that size.
"""

ALWAYS_SLOW_S: Final = 1.0
ALWAYS_SLOW_BYTES_PER_S: Final = 100e6
"""Without anything to compare with, it is slow if it takes this much longer than at this rate."""

STEPS_PER_DOUBLING: Final = 8
SMALLEST: Final = 1e-6


class Spread:
    """A histogram whose buckets grow by 9%, so that its size does not depend on the count."""

    def __init__(self) -> None:
        self.count = 0
        self.total = 0.0
        self._counts: Counter[int] = Counter()
        self._totals: defaultdict[int, float] = defaultdict(float)

    def add(self, value: float) -> None:
        """Add a value."""
        bucket = math.ceil(STEPS_PER_DOUBLING * math.log2(max(value, SMALLEST)))
        self.count += 1
        self.total += value
        self._counts[bucket] += 1
        self._totals[bucket] += value

    def quantile(self, share: float) -> float | None:
        """Return the mean of the bucket up to which this share of the values lies, if any."""
        reached = 0
        for bucket, count in sorted(self._counts.items()):
            reached += count
            if reached >= share * self.count:
                return self._totals[bucket] / count
        return None

    def up_to(self, power: int) -> int:
        """Return how many values are at most 2 to this power."""
        last = power * STEPS_PER_DOUBLING
        return sum(count for bucket, count in self._counts.items() if bucket <= last)

    def as_json(self) -> dict[str, float] | None:
        """Return its median and its tail, or None if it is empty."""
        shares = {"median": 0.5, "p99": 0.99, "max": 1.0}
        found = {name: self.quantile(share) for name, share in shares.items()}
        return (
            {name: round(value or 0.0, 6) for name, value in found.items()} if self.count else None
        )


@dataclass(eq=False)
class Slowdown:
    """A time in which most transfers of a pair were slow.

    usual_s: what the first of them should have taken, if that is known.
    """

    first: Outcome
    usual_s: float | None
    times_s: Spread = field(default_factory=Spread)
    recovered: Moment | None = None

    @property
    def is_ongoing(self) -> bool:
        """Whether the pair has not been quick since, and both servers still record."""
        ranks = (self.first.prefill, self.first.decode)
        return self.recovered is None and all(rank and rank.is_recording for rank in ranks)

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        return {
            "prefill": server_json(self.first.prefill),
            "decode": server_json(self.first.decode),
            "count": self.times_s.count,
            "transfer_s": self.times_s.as_json(),
            "usual_s": self.usual_s,
            "first_request": self.first.id,
            "from": iso_time(self.first.ended.wall_s),
            "recovered": self.recovered and iso_time(self.recovered.wall_s),
            "ongoing": self.is_ongoing,
        }


class Speed:
    """The transfers of one pair of servers. prefill, decode: a rank of each."""

    def __init__(self, prefill: Rank, decode: Rank) -> None:
        self.prefill = prefill
        self.decode = decode
        self.transfer_s = Spread()
        self.queue_s = Spread()
        self.size_bytes = Spread()
        self.tokens = Spread()
        self.slowdowns: list[Slowdown] = []
        self._window = Window()

    def add(self, outcome: Outcome, timing: Timing, usual_s: float | None) -> None:
        """Add a request that has got its KV. usual_s: the usual time for its size."""
        self.transfer_s.add(timing.transfer_s)
        self.queue_s.add(timing.queue_s)
        if timing.size_bytes:
            self.size_bytes.add(timing.size_bytes)
            self.tokens.add(timing.tokens)
        latest = self.slowdowns[-1] if self.slowdowns else None
        if not _is_slow(timing, usual_s):
            self._window.succeed()
            if latest and not latest.recovered and not self._window.is_failing:
                latest.recovered = outcome.ended
        elif slow := self._window.fail(outcome):
            if not latest or (
                latest.recovered and latest.recovered.until(outcome.ended) > RELAPSE_S
            ):
                latest = Slowdown(slow[0], usual_s)
                self.slowdowns.append(latest)
            latest.recovered = None
            for each in slow:
                assert each.timing is not None
                latest.times_s.add(each.timing.transfer_s)

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        spreads = ("transfer_s", "queue_s", "size_bytes", "tokens")
        return {
            "prefill": server_json(self.prefill),
            "decode": server_json(self.decode),
            "count": self.transfer_s.count,
            **{name: getattr(self, name).as_json() for name in spreads},
        }


def _is_slow(timing: Timing, usual_s: float | None) -> bool:
    limit_s = ALWAYS_SLOW_S + timing.size_bytes / ALWAYS_SLOW_BYTES_PER_S
    if usual_s is not None:
        limit_s = min(limit_s, max(SLOW_MIN_S, SLOW_FACTOR * usual_s))
    return timing.transfer_s - timing.unseen_s > limit_s


class Speeds:
    """The transfers of all pairs."""

    def __init__(self) -> None:
        self._pairs: dict[tuple[str, str], Speed] = {}
        # These two are by the number of bits of a size, and in seconds for each byte.
        self._best: dict[int, float] = {}
        self._latest: defaultdict[tuple[Speed, int], deque[float]] = defaultdict(
            lambda: deque(maxlen=FAILURES)
        )

    def __iter__(self) -> Iterator[Speed]:
        return iter(self._pairs.values())

    def add(self, outcome: Outcome) -> None:
        """Add a concluded request."""
        prefill, decode, timing = outcome.prefill, outcome.decode, outcome.timing
        if not (prefill and decode and timing):
            return
        key = (prefill.engine, decode.engine)
        speed = self._pairs.get(key) or self._pairs.setdefault(key, Speed(prefill, decode))
        # A recording without sizes has one class, in which only the times are compared.
        size_bytes = max(timing.size_bytes, 1)
        bits = size_bytes.bit_length()
        best = self._best.get(bits)
        usual_s = None if best is None else best * size_bytes
        speed.add(outcome, timing, usual_s)
        latest = self._latest[speed, bits]
        latest.append(timing.transfer_s / size_bytes)
        if len(latest) == FAILURES and not _is_slow(timing, usual_s):
            self._best[bits] = min(median(latest), math.inf if best is None else best)
