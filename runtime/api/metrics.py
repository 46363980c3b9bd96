"""Collects the Prometheus metrics of an endpoint, under SGLang's names where SGLang has one.

Like SGLang, it measures a transfer by phase. Metrics that SGLang lacks (leases, quarantine, dropped
control messages) have the prefix ``kvpoll_``. Every series has the label ``node``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import accumulate
from typing import Final, NamedTuple, Protocol
from wsgiref.types import WSGIApplication

from prometheus_client import CollectorRegistry, generate_latest, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import FAILED, SUCCESS, TRANSFERRING, WAITING, KVPoll
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.observability import health
from kvpoll.runtime.observability.metrics_server import MetricsServer
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import Address, parse_host
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.runtime.system.threads import Defects
from kvpoll.runtime.transports.capabilities import WAYS
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Violated
from kvpoll.spec.vocabulary import DECLINED
from kvpoll.statemachine.decode.receipts import OTHER_PROMPT

MILLISECONDS: Final = (1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 30_000, 120_000)
"""Histograms use SGLang's buckets, and two more up to the longest deadline."""

CAUSES_MAX: Final = 64
"""Most causes that get a label of their own.

An engine may give any text as a cause, so further ones are counted as "other".
"""

OWN_CAUSES: Final = frozenset(
    {
        DECLINED,
        OTHER_PROMPT.partition(":")[0],
        "client_left",
        "internal_error",
        "not_computed",
        "recompute_failed",
        "bad_params",
        "blocks_quarantined",
        "first_token_appended",
        "inputs_missing",
    }
)
"""kvpoll and its adapters give these causes to ``abort``.

Any other text of an engine is counted as "aborted".
"""

PEERS_MAX: Final = 64
"""Most failing peers that get a label of their own. Further ones are counted as "other"."""

LABEL_CHARS_MAX: Final = 300
"""The longest host name fits, with its port."""

LATENCIES_MAX: Final = 4096
PORT_MAX: Final = 65_535


class Measured(Protocol):
    """Declares what the metrics need from their endpoint (``runtime.api.endpoint.Endpoint``)."""

    node: str
    host: Host
    violations: list[Violated]

    @property
    def callback_errors(self) -> int:
        """Return how many of the engine's callbacks have raised."""

    def last_status(self) -> health.Status:
        """Return the status of the rank, without waiting for its thread."""


class OwnMetric(NamedTuple):
    """Holds one ``kvpoll_*`` metric as plain data.

    kind: "counter" or "gauge".
    label: the name of its label beside ``node``, or "" if it has none.
    values: its values by that label.
    """

    kind: str
    name: str
    help_text: str
    label: str
    values: Mapping[str, float]


class _Histogram:
    """Counts durations in milliseconds by bucket, and sums them."""

    def __init__(self) -> None:
        self.counts = [0] * (len(MILLISECONDS) + 1)
        self.total_ms = 0.0

    def observe(self, took_ms: float) -> None:
        self.counts[bisect_left(MILLISECONDS, took_ms)] += 1
        self.total_ms += took_ms

    def family(self, name: str, help_text: str, node: str) -> Metric:
        bounds = [*(str(float(bound)) for bound in MILLISECONDS), "+Inf"]
        # The endpoint's thread may count while another thread reads, so this works on a copy.
        cumulative = accumulate(self.counts[:])
        family = HistogramMetricFamily(name, help_text, labels=["node"])
        family.add_metric([node], list(zip(bounds, cumulative, strict=True)), self.total_ms)
        return family


class EndpointMetrics(Collector):
    """Keeps the counters and histograms of one endpoint.

    Its gauges are computed when they are read.

    The values are plain numbers. In an engine that runs prometheus_client in multiprocess mode, its
    ``Counter`` and ``Histogram`` would write to the engine's files whatever their registry, and add
    to its series of the same name.

    latencies_ms: the latencies of recent successful transfers, until ``metrics_export`` takes them.
    uncompared: for each part of the weights, how many transfers were refused, unable to compare it.
    """

    def __init__(self, endpoint: Measured) -> None:
        self._endpoint = endpoint
        self._bootstrap_failed = 0
        self._transfer_failed = 0
        self._bootstrap_ms = _Histogram()
        self._latency_ms = _Histogram()
        self._outcomes = Counter(ok=0)
        self.uncompared = Counter[str]()
        self._causes: set[str] = set()
        self._peer_labels = {"other"}
        self.latencies_ms = deque[float](maxlen=LATENCIES_MAX)

    @cached_property
    def registry(self) -> CollectorRegistry:
        """Return a registry of only these metrics.

        It is made on first use, because registering reads them.
        """
        registry = CollectorRegistry(auto_describe=True)
        registry.register(self)
        return registry

    def collect(self) -> Iterator[Metric]:
        """Yield every metric as it is now. Any thread may call this."""
        node = self._endpoint.node
        for name, when, count in (
            ("bootstrap", "before", self._bootstrap_failed),
            ("transfer", "after", self._transfer_failed),
        ):
            help_text = f"Requests that failed {when} pages were assigned."
            failed = CounterMetricFamily(
                f"sglang:num_{name}_failed_reqs", help_text, labels=["node"]
            )
            failed.add_metric([node], count)
            yield failed
        yield self._bootstrap_ms.family(
            "sglang:kv_transfer_bootstrap_ms", "From admission to WaitingForInput.", node
        )
        yield self._latency_ms.family(
            "sglang:kv_transfer_latency_ms", "From WaitingForInput to Success.", node
        )
        for kind, name, help_text, label, values in self.own():
            family = Metric(name, help_text, kind)
            sample_name = f"{name}_total" if kind == "counter" else name
            for key, value in values.items():
                family.add_sample(sample_name, labels_of(node, label, key), value)
            yield family

    def own(self, with_gauges: bool = True) -> Iterator[OwnMetric]:
        """Yield the ``kvpoll_*`` metrics.

        The gauges cost most of the time, because they need the rank's health.
        """
        yield OwnMetric(
            kind="counter",
            name="kvpoll_transfers",
            help_text="Transfers that ended, by first cause ('ok' for Success).",
            label="cause",
            values=dict(self._outcomes),
        )
        yield OwnMetric(
            kind="counter",
            name="kvpoll_uncompared_weights",
            help_text=(
                "Transfers that were refused because this part of the weights could not be "
                "compared."
            ),
            label="part",
            values=dict(self.uncompared),
        )
        if not with_gauges:
            return
        status = self._endpoint.last_status()
        for name, help_text, value in self._gauges(status):
            yield OwnMetric(
                kind="gauge", name=name, help_text=help_text, label="", values={"": value}
            )
        host = self._endpoint.host
        yield OwnMetric(
            kind="gauge",
            name="kvpoll_messages_dropped",
            help_text="Control messages dropped.",
            label="reason",
            values=host.plane.dropped.copy(),
        )
        yield OwnMetric(
            kind="gauge",
            name="kvpoll_writes_discarded",
            help_text="Writes that this rank received and did not place.",
            label="reason",
            values=dict(host.capabilities.discards()),
        )
        ways = [path["way"] for path in host.capabilities.paths().values()]
        yield OwnMetric(
            kind="gauge",
            name="kvpoll_peer_paths",
            help_text="Prefill ranks by the way that their KV arrives over NIXL or Mooncake.",
            label="way",
            values={way: ways.count(way) for way in WAYS},
        )
        yield self._peer_failures(status)

    def _peer_failures(self, status: health.Status) -> OwnMetric:
        """Return the streaks of the failing peers.

        One that has recovered stays at 0, because an engine's copy of a series is never removed.
        """
        failures = dict.fromkeys(self._peer_labels.copy(), 0)
        for name, streak in status.failing_peers.items():
            engine = _label(name)
            if len(self._peer_labels) <= PEERS_MAX:
                self._peer_labels.add(engine)
            label = engine if engine in self._peer_labels else "other"
            failures[label] = failures.get(label, 0) + streak.failures
        return OwnMetric(
            kind="gauge",
            name="kvpoll_peer_failures",
            help_text="Requests that failed in a row with a prefill engine with which all fail.",
            label="peer",
            values=failures,
        )

    def _gauges(self, status: health.Status) -> Iterator[tuple[str, str, float]]:
        """Yield the name, help text and value of each gauge that has no label of its own."""
        endpoint = self._endpoint
        host = self._endpoint.host
        yield "kvpoll_transfers_live", "Transfers in progress.", status.transfers
        quarantined = status.quarantined_pages
        yield (
            "kvpoll_pages_quarantined",
            "Pages held because a writer may still be writing.",
            quarantined,
        )
        yield (
            "kvpoll_writes_unsettled",
            "Writes posted and not yet known to have settled.",
            status.writes,
        )
        yield (
            "kvpoll_writes_waiting",
            "Transfers that wait for an aux row here.",
            status.waiting_writes,
        )
        yield (
            "kvpoll_bytes_written",
            "Bytes that this rank has written to peers.",
            status.bytes_written,
        )
        yield "kvpoll_rooms", "Rooms in the table, tombstones included.", status.rooms
        yield (
            "kvpoll_callback_errors",
            "Callbacks of the engine that raised.",
            endpoint.callback_errors,
        )
        yield "kvpoll_defects", "Calls inside the endpoint that raised.", host.loop.failed.total()
        yield "kvpoll_messages_missed", "Control messages that never arrived.", host.plane.missed
        yield (
            "kvpoll_violations",
            "Invariants seen broken, in monitored mode.",
            len(endpoint.violations),
        )
        yield (
            "kvpoll_healthy",
            "1 while a request can finish here.",
            float(health.report(status)["ok"]),
        )

    def moved(self, transfer: Transfer, poll: KVPoll, cause: str | None) -> None:
        """Record a transfer's new poll state. Only the endpoint's thread may call this."""
        if poll is WAITING:
            now = clock.now_s()
            self._bootstrap_ms.observe(1000 * (now - transfer.admitted_s))
            transfer.ready_s = now
        elif poll is TRANSFERRING:
            if transfer.ready_s is None:
                transfer.ready_s = clock.now_s()
        elif poll is SUCCESS:
            began_s = transfer.admitted_s if transfer.ready_s is None else transfer.ready_s
            took_ms = 1000 * (clock.now_s() - began_s)
            self._latency_ms.observe(took_ms)
            self.latencies_ms.append(took_ms)
            self._outcomes["ok"] += 1
        elif poll is FAILED:
            label = (cause or "failed").partition(":")[0]
            abort_label = (transfer.given_up_as or "").partition(":")[0]
            # The engine's own text may differ for every request, which makes it a bad label.
            if label == abort_label and label not in OWN_CAUSES:
                label = "aborted"
            self.count_failure(label, transfer.was_exposed)

    def count_failure(self, cause: str, was_exposed: bool) -> None:
        """Count a failed request under its cause. Only the endpoint's thread may call this.

        was_exposed: the request had been given pages.
        """
        label = _label(cause.partition(":")[0])
        if label != DECLINED:
            if was_exposed:
                self._transfer_failed += 1
            else:
                self._bootstrap_failed += 1
        if len(self._causes) < CAUSES_MAX:
            self._causes.add(label)
        self._outcomes[label if label in self._causes else "other"] += 1

    def text(self) -> bytes:
        """Return all metrics in Prometheus' text format."""
        return generate_latest(self.registry)


def _label(text: str) -> str:
    """Make a label value of a client's text. One that is not valid UTF-8 fails each scrape."""
    return escaped(text)[:LABEL_CHARS_MAX]


def labels_of(node: str, label: str, key: str) -> dict[str, str]:
    """Return the labels of one value of ``EndpointMetrics.own``."""
    return {"node": node, label: key} if label else {"node": node}


def serve(
    registry: CollectorRegistry,
    port: int,
    host: str,
    app: WSGIApplication | None = None,
    *,
    defects: Defects | None = None,
) -> tuple[int, Callable[[], None]]:
    """Serve ``/metrics`` from a thread. Returns the port, and a function that stops the server.

    port: 0 picks a free one.
    app: an application to serve in place of the registry's.
    defects: where the server's exceptions are recorded.

    Raises BadInput if it cannot listen on the address.
    """
    if not 0 <= port <= PORT_MAX:
        raise BadInput(
            f"metrics: port {port} does not exist; choose one up to {PORT_MAX}, or 0 for any"
        )
    address = Address(parse_host(host, "metrics: host"), port)
    try:
        server = MetricsServer(app or make_wsgi_app(registry), *address, defects)
    except OSError as error:
        raise BadInput(
            f"metrics: cannot listen on {address}: {error.strerror}; choose another port"
        ) from None
    return server.port, server.close
