"""Prometheus metrics of a staged cluster, for ``kvpoll up --metrics``. They use SGLang's names
where it has one.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any, Final

from prometheus_client import start_http_server
from prometheus_client.core import CollectorRegistry, CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from kvpoll.harness.cluster.launcher import Launcher
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput

SIDES: Final = ("prefill", "decode")


class ClusterMetrics(Collector):
    """Serves what ``update`` saw last. The cluster's thread updates, and the server's
    threads read.
    """

    def __init__(self) -> None:
        self._families: list[Any] = []
        self._sent: dict[str, tuple[float, int, float]] = {}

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

    def collect(self) -> list[Any]:
        return self._families

    def update(self, launcher: Launcher) -> None:
        """Take a snapshot of the cluster."""
        families: dict[str, Any] = {}

        def add(name: str, value: float, kind: Any = GaugeMetricFamily, **labels: str) -> None:
            family = families.setdefault(
                name, kind(name, name.replace("_", " "), labels=list(labels))
            )
            family.add_metric(list(labels.values()), value)

        for node, member in launcher.members.items():
            add("kvpoll_process_up", float(member.pid is not None and member.has_begun), node=node)
            stats = member.stats
            role = NodeName.parse(node).role or ""
            rank = {"node": node, "side": role if role in SIDES else ""}
            if "polls" not in stats or member.pid is None:
                continue
            for queue, requests in stats["queues"].items():
                add(f"sglang:{queue}", requests, **rank)
            held = stats["size"] - stats["free"] - stats["quarantined"]
            for name, pages in (
                ("free", stats["free"]),
                ("held", held),
                ("quarantined", stats["quarantined"]),
            ):
                add(f"kvpoll_kv_pages_{name}", pages, **rank)
            if role == "prefill":
                add("kvpoll_kv_bytes_sent", stats["bytes"], CounterMetricFamily, **rank)
                add(
                    "sglang:kv_transfer_speed_gb_s", self._speed(node, stats["bytes"]) / 1e9, **rank
                )
            else:
                add("kvpoll_kv_bytes_verified", stats["verified"], CounterMetricFamily, **rank)
        add("kvpoll_kv_bytes_per_s", sum(speed for _, _, speed in self._sent.values()))
        add("kvpoll_requests_active", len(launcher.router.active))
        for cause, count in {"ok": launcher.router.succeeded, **launcher.router.causes}.items():
            add("kvpoll_requests", count, CounterMetricFamily, cause=cause)
        self._families = list(families.values())

    def _speed(self, node: str, sent: int) -> float:
        """Bytes a second, over the last interval of at least a second."""
        now = time.monotonic()
        then, before, _ = self._sent.setdefault(node, (now, sent, 0.0))
        if now - then >= 1.0:
            self._sent[node] = now, sent, max(sent - before, 0) / (now - then)
        return self._sent[node][2]
