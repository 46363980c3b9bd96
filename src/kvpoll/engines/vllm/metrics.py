"""Carries kvpoll's metrics from the workers to ``/metrics``, as vLLM's connector statistics."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import releases
from kvpoll.runtime.operations.metrics_export import LATENCY, Exporter, Snapshot

if TYPE_CHECKING:
    from vllm.config import VllmConfig


if TYPE_CHECKING or releases.has(releases.METRICS):
    from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
        KVConnectorPromMetrics,
        KVConnectorStats,
    )
else:  # The connector then has no hook that uses these classes.
    KVConnectorPromMetrics = KVConnectorStats = object


@dataclass
class Stats(KVConnectorStats):
    """``data["samples"]`` holds the snapshots of one or more ranks."""

    def reset(self) -> None:
        self.data: dict[str, Snapshot] = {}

    @contained(lambda self, *rest: self)
    def aggregate(self, other: KVConnectorStats) -> Stats:
        return Stats({"samples": [*self.data.get("samples", ()), *other.data.get("samples", ())]})

    @contained(lambda *rest: {})
    def reduce(self) -> dict[str, int | float]:
        """Return the figures of vLLM's periodic log line."""
        latencies = [value for _, name, _, _, value in self.data["samples"] if name == LATENCY]
        return {
            "Successful transfers": len(latencies),
            "Max latency (ms)": round(max(latencies, default=0.0), 1),
        }

    def is_empty(self) -> bool:
        return not self.data.get("samples")


class PromMetrics(KVConnectorPromMetrics):
    """Exports the workers' snapshots to Prometheus, in the API server."""

    def __init__(
        self,
        vllm_config: VllmConfig,
        metric_types: dict[type, type],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> None:
        super().__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)
        self._exporter = Exporter(metric_types)

    @contained()
    def observe(self, transfer_stats_data: dict[str, Snapshot], engine_idx: int = 0) -> None:
        self._exporter.apply(transfer_stats_data.get("samples", []))
