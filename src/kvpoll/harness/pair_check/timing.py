"""Reads how long the transfers of a check took from the servers' own metrics."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from prometheus_client.samples import Sample

MIB: Final = 1 << 20


class Timing(NamedTuple):
    """The means for one request, also of those that others have sent meanwhile. None is unknown."""

    transfer_s: float | None = None
    queue_s: float | None = None
    size_bytes: float | None = None

    def __str__(self) -> str:
        if self.transfer_s is None:
            return "The servers' metrics have no time of a transfer"
        size = "" if self.size_bytes is None else f" of {self.size_bytes / 1e6:,.2f} MB"
        queues = "" if self.queue_s is None else f", and the queues {1000 * self.queue_s:,.0f} ms"
        return f"On average, a transfer{size} took {1000 * self.transfer_s:,.1f} ms{queues}"


class Growth(NamedTuple):
    """A server's metrics at two times."""

    before: Sequence[Sample]
    after: Sequence[Sample]

    def of(self, name: str) -> float:
        """Return by how much a counter has grown, over all of its labels."""
        early, late = (sum(it.value for it in samples if it.name == name) for samples in self)
        return late - early

    def mean(self, histogram: str, scale: float = 1.0) -> float | None:
        """Return the mean of a histogram's new values times ``scale``, if it has any."""
        count = self.of(f"{histogram}_count")
        return scale * self.of(f"{histogram}_sum") / count if count > 0 else None
