"""Copies an endpoint's metrics into those of the serving engine around it, possibly in another
process.

Only the ``kvpoll_*`` metrics are copied. The ``sglang:*`` ones would duplicate SGLang's own, and
mean nothing in vLLM.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

import prometheus_client

from kvpoll.runtime.api.metrics import MILLISECONDS, EndpointMetrics, labels_of

LATENCY: Final = "kvpoll_transfer_latency_ms"

ARGUMENTS: Final[Mapping[str, Mapping[str, Any]]] = {
    "counter": {},
    "gauge": {"multiprocess_mode": "mostrecent"},
    "histogram": {"buckets": MILLISECONDS},
}

Snapshot = list[tuple[str, str, str, dict[str, str], float]]
"""Plain data: the type, name, help text, labels and value of each sample.

A histogram's values are single observations, and a counter's are increments. vLLM gives each
snapshot to any one of its API processes and adds up their counters, so totals would be counted once
for each process.
"""

_TAKEN: Final = WeakKeyDictionary[EndpointMetrics, dict[tuple[str, str], float]]()
"""The counters of each endpoint at its last snapshot."""


def snapshot(metrics: EndpointMetrics, node: str, with_gauges: bool = True) -> Snapshot:
    """The gauges, and the counts and latencies since the last snapshot. vLLM takes one whenever a
    request ends.
    """
    own, taken = list(metrics.own(with_gauges)), _TAKEN.setdefault(metrics, {})
    found: Snapshot = []
    for kind, name, help_text, label, values in own:
        for key, value in values.items():
            found.append(
                (
                    kind,
                    name,
                    help_text,
                    labels_of(node, label, key),
                    value - taken.get((name, key), 0),
                )
            )
            if kind == "counter":
                taken[name, key] = value
    help_text, latencies = "From WaitingForInput to Success.", metrics.latencies_ms
    return found + [
        ("histogram", LATENCY, help_text, {"node": node}, latencies.popleft())
        for _ in range(len(latencies))
    ]


class Exporter:
    """Applies snapshots to metrics in prometheus_client's default registry, which is what both
    engines serve.

    classes: the engine's replacements for prometheus_client's Counter, Gauge and Histogram, if it
    has any.
    """

    def __init__(self, classes: Mapping[Any, Callable[..., Any]] | None = None) -> None:
        self._classes = classes or {}
        self._metrics: dict[str, Any] = {}

    def apply(self, samples: Snapshot) -> None:
        """Bring the engine's metrics up to date."""
        for kind, name, help_text, labels, value in samples:
            if name not in self._metrics:
                self._metrics[name] = self._create(kind, name, help_text, list(labels))
            series = self._metrics[name].labels(*labels.values())
            if kind == "counter":
                series.inc(value)
            elif kind == "gauge":
                series.set(value)
            else:
                series.observe(value)

    def _create(self, kind: str, name: str, help_text: str, labels: list[str]) -> Any:
        made = getattr(prometheus_client, kind.capitalize())
        return self._classes.get(made, made)(
            name=name, documentation=help_text, labelnames=labels, **ARGUMENTS[kind]
        )
