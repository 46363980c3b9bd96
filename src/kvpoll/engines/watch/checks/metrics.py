"""Serves the latest report of a followed deployment to Prometheus.

What has happened once is exported as its age, and not as a counter. A restarted watcher reads the
whole recordings again, and a counter would then rise for an old incident.
"""

from __future__ import annotations

import contextlib
import operator
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.engines.watch.checks.report import Report
from kvpoll.engines.watch.checks.speeds import Speed, Spread
from kvpoll.spec.source import BadInput

PREFIX: Final = "kvpoll_watch_"
READING_AGE: Final = f"{PREFIX}reading_age_seconds"
PLACE: Final = ("server", "host")
PAIR: Final = ("prefill", "decode")

BUCKET_POWERS: Final = range(-10, 8)
"""The histograms' buckets end at these powers of 2, which is from 1 ms to 128 s."""

Samples = Iterable[tuple[tuple[str, ...], float]]


class Family(NamedTuple):
    """One metric. merge: combines the samples that have the same labels."""

    name: str
    labels: tuple[str, ...]
    help: str
    samples: Callable[[Report], Samples]
    merge: Callable[[float, float], float] = max


class Histogram(NamedTuple):
    """One metric with the times of each pair."""

    name: str
    help: str
    spread: Callable[[Speed], Spread]


def _pair(speed: Speed) -> tuple[str, str]:
    return speed.prefill.header.server, speed.decode.header.server


def _slow(report: Report) -> Samples:
    for speed in report.speeds:
        if speed.slowdowns and speed.slowdowns[-1].is_ongoing:
            yield _pair(speed), _age_s(speed.slowdowns[-1].first.ended)


def _place(rank: Rank) -> tuple[str, str]:
    return rank.header.server, rank.header.host


def _age_s(moment: Moment) -> float:
    return moment.age_s + moment.rank.behind_s


def _recording(report: Report) -> Samples:
    roles = Counter(rank.role for rank in report.recording)
    # An engine of vLLM with the role kv_both has no side before its first request.
    return [((side,), roles[side] + roles["both"]) for side in ("prefill", "decode")]


def _outages(report: Report) -> Samples:
    for outage in report.outages:
        if outage.is_ongoing:
            ranks = (outage.first.prefill, outage.first.decode)
            servers = (rank.header.server if rank else "" for rank in ranks)
            # The most frequent cause may change, which would start the alert again.
            yield (*servers, outage.opening_cause), 1


def _findings(report: Report) -> Samples:
    for finding in report.findings:
        latest = finding.latest
        yield (finding.kind.name, finding.kind.harm, *_place(latest.rank)), _age_s(latest)


def _silences(report: Report) -> Samples:
    for silence in report.silences:
        if silence.needed and not silence.successor:
            yield _place(silence.rank), _age_s(silence.needed)


FAMILIES: Final = (
    Family(
        "requests_total",
        ("prefill", "decode", "outcome", "cause"),
        "Requests that have ended.",
        lambda report: report.counts.items(),
    ),
    Family("outage", (*PAIR, "cause"), "1 while the requests of a live pair get no KV.", _outages),
    Family("slow_seconds", PAIR, "For how long the transfers of a pair have been slow.", _slow),
    Family(
        "transfer_bytes_total",
        PAIR,
        "The size of the KV that has arrived.",
        lambda report: ((_pair(speed), speed.size_bytes.total) for speed in report.speeds),
        operator.add,
    ),
    Family(
        "finding_age_seconds",
        ("kind", "harm", *PLACE),
        "Time since the latest finding of a kind.",
        _findings,
    ),
    Family(
        "longest_wait_seconds",
        PLACE,
        "The longest wait of a request on a server, if it is over 10 s.",
        lambda report: ((_place(wait.rank), wait.longest_s) for wait in report.waits),
    ),
    Family(
        "silent_rank_request_age_seconds",
        PLACE,
        "Time since a request last needed a rank that has stopped recording, and has no successor.",
        _silences,
        min,
    ),
    Family(
        "hole_age_seconds",
        ("kind", *PLACE),
        "Time since a hole in the recordings last showed.",
        lambda report: (((h.kind, *_place(h.rank)), _age_s(h.latest)) for h in report.holes),
        min,
    ),
    Family("recording_ranks", ("role",), "Ranks whose recordings grow.", _recording),
)

HISTOGRAMS: Final = (
    Histogram("transfer_seconds", "The time of a request's transfers.", lambda it: it.transfer_s),
    Histogram(
        "queue_seconds",
        "The rest of its wait for KV: the queues, and prefill's forward pass.",
        lambda it: it.queue_s,
    ),
)


class Metrics(Collector):
    """Call ``update`` after each look. Any thread may collect."""

    def __init__(self) -> None:
        self._families: list[Metric] = []
        self._updated_s = time.monotonic()

    def update(self, report: Report) -> None:
        """Replace the values."""
        self._families = [
            *(_metric(family, report) for family in FAMILIES),
            *(_histogram(histogram, report) for histogram in HISTOGRAMS),
        ]
        self._updated_s = time.monotonic()

    def collect(self) -> Iterator[Metric]:
        yield from self._families
        age_s = time.monotonic() - self._updated_s
        yield GaugeMetricFamily(READING_AGE, "Time since the recordings were last read.", age_s)


def _metric(family: Family, report: Report) -> Metric:
    values: dict[tuple[str, ...], float] = {}
    for labels, value in family.samples(report):
        values[labels] = family.merge(value, values[labels]) if labels in values else value
    kind = CounterMetricFamily if family.name.endswith("_total") else GaugeMetricFamily
    metric = kind(PREFIX + family.name, family.help, labels=family.labels)
    for labels, value in values.items():
        metric.add_metric(labels, value)
    return metric


def _histogram(histogram: Histogram, report: Report) -> Metric:
    # A restarted server has its predecessor's labels.
    by_pair = defaultdict(list)
    for speed in report.speeds:
        by_pair[_pair(speed)].append(histogram.spread(speed))
    metric = HistogramMetricFamily(PREFIX + histogram.name, histogram.help, labels=PAIR)
    for labels, spreads in by_pair.items():
        buckets = [
            (str(2.0**power), sum(spread.up_to(power) for spread in spreads))
            for power in BUCKET_POWERS
        ]
        buckets.append(("+Inf", sum(spread.count for spread in spreads)))
        metric.add_metric(labels, buckets, sum(spread.total for spread in spreads))
    return metric


@contextlib.contextmanager
def serving(metrics: Metrics, host: str, port: int) -> Iterator[int]:
    """Serve the metrics from a thread, and yield the port. Raises BadInput."""
    registry = CollectorRegistry()
    registry.register(metrics)
    try:
        server, _ = start_http_server(port, host, registry)
    except (OSError, UnicodeError) as error:
        remedy = "give a free port, and an address of this host"
        raise BadInput(f"--metrics: cannot listen on {host}:{port}: {error}; {remedy}") from None
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
