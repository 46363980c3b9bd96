"""Relates the clocks of the ranks by the requests that they share, never by their wall clocks.

This is exact only to about a router's latency. It keeps the reading of the files in step, and tells
which recording ends first. A violation rests on the stricter bounds of ``offers``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from statistics import median_low
from typing import TYPE_CHECKING, Final, NamedTuple

from kvpoll.engines.watch import recording
from kvpoll.spec import trace

if TYPE_CHECKING:
    from kvpoll.engines.watch.checks.ranks import Rank

SAMPLED: Final = 1024
"""Each rank keeps the times of so many requests: those with the lowest hashes, as its peers do."""

_STARTS: Final = re.compile(rb'.{0,16}"(Admitted|Prompted)"')
_GOLDEN_RATIO: Final = 0x9E3779B97F4A7C15

Sample = dict[int, float]


class Moment(NamedTuple):
    """A time on the clock of one rank."""

    rank: Rank
    t: float

    @property
    def wall_s(self) -> float:
        """What the wall clock of its host showed, in seconds since 1970."""
        return self.rank.header.started + self.t

    @property
    def age_s(self) -> float:
        """How long ago it was, counted from the latest that is known."""
        return self.rank.t + self.rank.silent_s - self.t

    def on(self, other: Rank) -> float:
        """Return it as a time of another rank, which must be related."""
        return other.t + other.silent_s - self.age_s

    def as_json(self) -> dict[str, str]:
        """Return its place and its time."""
        header = self.rank.header
        place = {"node": self.rank.name, "server": header.server, "host": header.host}
        return {**place, "time": iso_time(self.wall_s)}


def iso_time(wall_s: float) -> str:
    """Format a wall clock in local time, with its offset."""
    return datetime.fromtimestamp(wall_s).astimezone().isoformat(timespec="seconds")


def relate(one: Rank, other: Rank, lead_s: float) -> None:
    """Note that the clock of ``other`` is about this much ahead, unless the two are related."""
    if one.related is other.related:
        return
    if len(one.related) < len(other.related):
        one, other, lead_s = other, one, -lead_s
    shift_s = one.origin - lead_s - other.origin
    for rank in other.related:
        rank.origin += shift_s
        rank.related = one.related
        one.related.append(rank)


def relate_unread(ranks: Sequence[Rank]) -> None:
    """Relate ranks before their files are read, by a quick pass over them. Raises BadInput."""
    rooms, first_legs, second_legs = zip(*map(_samples, ranks), strict=True)
    # Two requests can have one prompt, so the prompts relate only what the rooms have not.
    for firsts, seconds in ((rooms, rooms), (first_legs, second_legs)):
        for (one, other), leads_s in _leads(ranks, firsts, seconds):
            relate(one, other, median_low(leads_s))


def _samples(rank: Rank) -> tuple[Sample, Sample, Sample]:
    """Return its rooms, the prompts that it has as prefill, and those that it has as decode."""
    rooms: Sample = {}
    first_legs: Sample = {}
    second_legs: Sample = {}
    for event in rank.source.preview(_STARTS):
        if isinstance(event, trace.Admitted):
            _add(rooms, event.pair[0], event.t)
        elif isinstance(event, recording.Prompted):
            for digest in event.digests:
                _add(second_legs if event.leg == "decode" else first_legs, digest, event.t)
    return rooms, first_legs, second_legs


def _add(sample: Sample, key: int, t: float) -> None:
    sample.setdefault(key * _GOLDEN_RATIO % (1 << 64), t)
    if len(sample) > 2 * SAMPLED:
        for hashed in sorted(sample)[SAMPLED:]:
            del sample[hashed]


def _leads(
    ranks: Sequence[Rank], firsts: Sequence[Sample], seconds: Sequence[Sample]
) -> list[tuple[tuple[Rank, Rank], list[float]]]:
    """Return pairs of ranks with the differences of their times, the best connected first."""
    moments: dict[int, Moment] = {}
    for rank, sample in zip(ranks, firsts, strict=True):
        for hashed, t in sample.items():
            moments.setdefault(hashed, Moment(rank, t))
    leads: defaultdict[tuple[Rank, Rank], list[float]] = defaultdict(list)
    for rank, sample in zip(ranks, seconds, strict=True):
        for hashed in sample.keys() & moments.keys():
            first = moments[hashed]
            leads[first.rank, rank].append(sample[hashed] - first.t)
    return sorted(leads.items(), key=lambda item: -len(item[1]))
