"""Relates the clocks of the ranks by the requests that they share, never by their wall clocks.

This is exact only to about a message's latency. It keeps the reading of the files in step, and
tells which recording ends first. A violation rests on the stricter bounds of ``offers``.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Sequence
from statistics import median_low
from typing import Final

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.spec import trace

SAMPLED: Final = 1024
"""Each rank keeps the times of so many requests: those with the lowest hashes, as its peers do."""

MATCHED: Final = (("offer", "receipt"), ("room", "room"), ("prefill's prompt", "decode's prompt"))
"""The kinds of samples that belong together, the most exact first.

A paused server takes its requests in late, and two requests can have one prompt.
"""

_GOLDEN_RATIO: Final = 0x9E3779B97F4A7C15

Sample = dict[int, float]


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
    samples = list(map(_samples, ranks))
    for first, second in MATCHED:
        firsts, seconds = ([each[kind] for each in samples] for kind in (first, second))
        for (one, other), leads_s in _leads(ranks, firsts, seconds):
            # An offer arrives after it was sent, so the quickest one is the most exact.
            relate(one, other, min(leads_s) if first == "offer" else median_low(leads_s))


def _samples(rank: Rank) -> defaultdict[str, Sample]:
    samples: defaultdict[str, Sample] = defaultdict(dict)
    for event in rank.source.preview():
        if isinstance(event, trace.Sent):
            _add(samples["offer"], _key_of(event.node, event), event.t)
        elif isinstance(event, trace.Delivered):
            _add(samples["receipt"], _key_of(event.sender, event), event.t)
        elif isinstance(event, trace.Admitted) and not rank.header.pulls:
            _add(samples["room"], event.pair[0], event.t)
        elif isinstance(event, recording.Prompted):
            kind = "decode's prompt" if event.leg == "decode" else "prefill's prompt"
            for digest in event.digests:
                _add(samples[kind], digest, event.t)
    return samples


def _key_of(owner: str, offer: trace.Sent | trace.Delivered) -> int:
    return hash((zlib.crc32(owner.encode()), offer.incarnation.room, offer.serial))


def _add(sample: Sample, key: int, t: float) -> None:
    sample.setdefault(key * _GOLDEN_RATIO % (1 << 64), t)
    if len(sample) > 2 * SAMPLED:
        for hashed in sorted(sample)[SAMPLED:]:
            del sample[hashed]


def _leads(
    ranks: Sequence[Rank], firsts: Sequence[Sample], seconds: Sequence[Sample]
) -> list[tuple[tuple[Rank, Rank], list[float]]]:
    """Return pairs of ranks with the differences of their times.

    The ranks of one server come first, since they get a request together, and then the best
    connected.
    """
    moments: dict[int, Moment] = {}
    for rank, sample in zip(ranks, firsts, strict=True):
        for hashed, t in sample.items():
            moments.setdefault(hashed, Moment(rank, t))
    leads: defaultdict[tuple[Rank, Rank], list[float]] = defaultdict(list)
    for rank, sample in zip(ranks, seconds, strict=True):
        for hashed in sample.keys() & moments.keys():
            first = moments[hashed]
            leads[first.rank, rank].append(sample[hashed] - first.t)
    servers = {pair: len({rank.header.server for rank in pair}) for pair in leads}
    return sorted(leads.items(), key=lambda item: (servers[item[0]], -len(item[1])))
