"""Prometheus metrics for ``kvpoll up --metrics``. They have SGLang's names where it has one."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import NamedTuple

from prometheus_client import start_http_server
from prometheus_client.core import CollectorRegistry, CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvpoll.harness.cluster.channel import Stats, pages_by_state
from kvpoll.harness.cluster.launcher import Launcher
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput


class _Rate(NamedTuple):
    """The latest sample of a rank's byte count, and its speed since the sample before."""

    sampled_s: float
    sent_bytes: int
    bytes_per_s: float


class _Snapshot:
    """Collects the samples of one moment into metric families."""

    def __init__(self) -> None:
        self.families: dict[str, GaugeMetricFamily | CounterMetricFamily] = {}

    def gauge(self, name: str, value: float, **labels: str) -> None:
        self._add(GaugeMetricFamily, name, value, labels)

    def counter(self, name: str, value: float, **labels: str) -> None:
        self._add(CounterMetricFamily, name, value, labels)

    def _add(
        self,
        kind: type[GaugeMetricFamily | CounterMetricFamily],
        name: str,
        value: float,
        labels: dict[str, str],
    ) -> None:
        if name not in self.families:
            self.families[name] = kind(name, name.replace("_", " "), labels=list(labels))
        self.families[name].add_metric(list(labels.values()), value)


class ClusterMetrics(Collector):
    """Serves the last snapshot. The cluster's thread takes it, and the server's threads read it."""

    def __init__(self) -> None:
        self._families: list[Metric] = []
        self._rates: dict[str, _Rate] = {}

    @contextlib.contextmanager
    def serving(self, port: int) -> Iterator[int]:
        """Listen on loopback, and yield the port. Raises BadInput."""
        registry = CollectorRegistry()
        registry.register(self)
        try:
            server, _ = start_http_server(port, "127.0.0.1", registry)
        except (OSError, OverflowError) as error:
            raise BadInput(
                f"--metrics {port}: cannot listen: {error}; choose another port"
            ) from None
        try:
            yield server.server_port
        finally:
            server.shutdown()
            server.server_close()

    def collect(self) -> list[Metric]:
        return self._families

    def update(self, launcher: Launcher) -> None:
        """Take a snapshot of the cluster."""
        snapshot = _Snapshot()
        for node, member in launcher.members.items():
            is_up = member.pid is not None and member.has_begun
            snapshot.gauge("kvpoll_process_up", float(is_up), node=node)
            if member.pid is not None and "polls" in member.stats:
                self._add_rank(snapshot, node, member.stats)
            else:
                self._rates.pop(
                    node, None
                )  # Its last speed would stay in the sum while it is down.

        router = launcher.router
        bytes_per_s = sum(rate.bytes_per_s for rate in self._rates.values())
        snapshot.gauge("kvpoll_kv_bytes_per_s", bytes_per_s)
        snapshot.gauge("kvpoll_requests_active", len(router.active))
        for cause, count in {"ok": router.succeeded, **router.causes}.items():
            snapshot.counter("kvpoll_requests", count, cause=cause)
        self._families = list(snapshot.families.values())

    def _add_rank(self, snapshot: _Snapshot, node: str, stats: Stats) -> None:
        is_prefill = NodeName.parse(node).is_prefill
        labels = {"node": node, "side": "prefill" if is_prefill else "decode"}
        for queue, requests in stats["queues"].items():
            snapshot.gauge(f"sglang:{queue}", requests, **labels)
        for state, pages in pages_by_state(stats).items():
            snapshot.gauge(f"kvpoll_kv_pages_{state}", pages, **labels)
        if is_prefill:
            snapshot.counter("kvpoll_kv_bytes_sent", stats["bytes"], **labels)
            gb_per_s = self._bytes_per_s(node, stats["bytes"]) / 1e9
            snapshot.gauge("sglang:kv_transfer_speed_gb_s", gb_per_s, **labels)
        else:
            snapshot.counter("kvpoll_kv_bytes_verified", stats["verified"], **labels)

    def _bytes_per_s(self, node: str, sent_bytes: int) -> float:
        """Return a rank's speed over the last interval of at least a second."""
        now_s = time.monotonic()
        last = self._rates.setdefault(node, _Rate(now_s, sent_bytes, 0.0))
        elapsed_s = now_s - last.sampled_s
        if elapsed_s >= 1.0:
            new_bytes = max(sent_bytes - last.sent_bytes, 0)  # A restart resets the count.
            self._rates[node] = _Rate(now_s, sent_bytes, new_bytes / elapsed_s)
        return self._rates[node].bytes_per_s
