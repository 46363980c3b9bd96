"""What an operator sees of an endpoint, in Prometheus' text format: under SGLang's names where it has one.

SGLang measures a transfer on prefill, in four phases; so does this. What SGLang has no name for (leases, quarantine,
what the control plane dropped) bears the prefix of the product. Every series has one label, ``node``.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from socket import SHUT_RDWR
from typing import Any, Final, Protocol

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest, start_http_server

from kvpoll.runtime.forks import keep_port_from_children
from kvpoll.runtime.host import Host
from kvpoll.runtime.transfer import KVPoll, Owner, Transfer
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Violated
from kvpoll.statemachine.ranks.receiver import DECLINED

MILLISECONDS: Final = (1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 30_000, 120_000)
"""SGLang's buckets, and two more up to the longest deadline."""

CAUSES_MAX: Final = 64
"""Different causes that are counted by name; the rest is "other", since an engine may give any text as its cause."""

PORT_MAX: Final = 65_535
CONNECTIONS_MAX: Final = 16


class Measured(Owner, Protocol):
    """The endpoint that is measured (``runtime.endpoint.Endpoint``, which describes these)."""

    host: Host
    violations: list[Violated]

    def health(self) -> dict[str, Any]: ...
    def waiting_for_rows(self) -> int: ...


class EndpointMetrics:
    """Counters and histograms of one endpoint; gauges look when they are read. ``registry`` is its own."""

    def __init__(self, endpoint: Measured) -> None:
        self.registry = CollectorRegistry()
        self._endpoint = endpoint
        node, writes, plane = endpoint.node, endpoint.host.writes, endpoint.host.plane
        self._bootstrap_failed = self._counter(
            "num_bootstrap_failed_reqs", "Requests that failed before pages were assigned."
        )
        self._transfer_failed = self._counter(
            "num_transfer_failed_reqs", "Requests that failed after pages were assigned."
        )
        self._bootstrap_ms = self._histogram("kv_transfer_bootstrap_ms", "From admission to WaitingForInput.")
        self._latency_ms = self._histogram("kv_transfer_latency_ms", "From WaitingForInput to Success.")
        self._outcomes = Counter(
            "kvpoll_transfers", "Transfers that ended, by first cause ('ok' for Success).",
            labelnames=["node", "cause"], registry=self.registry,
        )  # fmt: skip
        self._succeeded = self._outcomes.labels(node, "ok")
        self._causes: set[str] = set()
        self._watch("kvpoll_transfers_live", "Transfers in progress.", lambda: len(endpoint.transfers))
        quarantined = endpoint.host.rank.quarantined_pages
        self._watch("kvpoll_pages_quarantined", "Pages held because a writer may still be writing.", quarantined)
        self._watch("kvpoll_writes_unsettled", "Writes posted and not yet known to have drained.", writes.__len__)
        self._watch("kvpoll_writes_waiting", "Transfers that wait for an aux row here.", endpoint.waiting_for_rows)
        self._watch("kvpoll_bytes_written", "Bytes that this rank has written to peers.", lambda: writes.bytes_done)
        self._watch("kvpoll_rooms", "Rooms in the table, tombstones included.", lambda: len(endpoint.host.rank.rooms))
        self._watch("kvpoll_callback_errors", "Callbacks of the engine that raised.", lambda: endpoint.callback_errors)
        self._watch("kvpoll_defects", "Calls inside the endpoint that raised.", endpoint.host.loop.failed.total)
        self._watch("kvpoll_messages_missed", "Control messages that never arrived.", lambda: plane.missed)
        self._watch("kvpoll_violations", "Invariants seen broken, in monitored mode.", lambda: len(endpoint.violations))
        self._watch("kvpoll_healthy", "1 while a request can finish here.", lambda: float(endpoint.health()["ok"]))
        dropped = Gauge(
            "kvpoll_messages_dropped", "Control messages dropped.", ["node", "reason"], registry=self.registry
        )
        for reason in plane.dropped:
            dropped.labels(node, reason).set_function(partial(plane.dropped.__getitem__, reason))

    def _counter(self, name: str, says: str) -> Counter:
        return Counter(f"sglang:{name}", says, ["node"], registry=self.registry).labels(self._endpoint.node)

    def _histogram(self, name: str, says: str) -> Histogram:
        whole = Histogram(f"sglang:{name}", says, ["node"], registry=self.registry, buckets=MILLISECONDS)
        return whole.labels(self._endpoint.node)

    def _watch(self, name: str, says: str, read: Any) -> None:
        Gauge(name, says, ["node"], registry=self.registry).labels(self._endpoint.node).set_function(read)

    def moved(self, transfer: Transfer, poll: KVPoll, cause: str | None) -> None:
        """A transfer has another poll. From the endpoint's thread."""
        if poll is KVPoll.WaitingForInput:
            now = time.monotonic()
            self._bootstrap_ms.observe(1000 * (now - transfer.admitted_s))
            transfer.ready_s = now
        elif poll is KVPoll.Transferring:
            if transfer.ready_s is None:
                transfer.ready_s = time.monotonic()
        elif poll is KVPoll.Success:
            began_s = transfer.admitted_s if transfer.ready_s is None else transfer.ready_s
            self._latency_ms.observe(1000 * (time.monotonic() - began_s))
            self._succeeded.inc()
        elif poll is KVPoll.Failed:
            if cause != DECLINED:
                failed = self._transfer_failed if transfer.was_exposed else self._bootstrap_failed
                failed.inc()
            self._outcomes.labels(self._endpoint.node, self._label(transfer, cause)).inc()

    def _label(self, transfer: Transfer, cause: str | None) -> str:
        """The cause as a label, of which there must be few."""
        first = (cause or "failed").partition(":")[0]
        if first == (transfer.given_up_as or "").partition(":")[0]:
            return "aborted"
        if len(self._causes) < CAUSES_MAX:
            self._causes.add(first)
        return first if first in self._causes else "other"

    def text(self) -> bytes:
        """Everything, in Prometheus' text format."""
        return generate_latest(self.registry)


def serve(registry: CollectorRegistry, port: int, host: str) -> tuple[int, Callable[[], None]]:
    """Serve ``/metrics`` from a thread. Returns the port (0 asks for any) and what ends it.

    Raises BadInput when the address cannot be listened on.
    """
    if not 0 <= port <= PORT_MAX:
        raise BadInput(f"metrics: port {port} does not exist; choose one up to {PORT_MAX}, or 0 for any")
    try:
        server, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise BadInput(f"metrics: cannot listen on {host}:{port}: {error.strerror}; choose another port") from None

    forget_port = keep_port_from_children(*server.socket.getsockname()[:2])
    server.handle_error = lambda *about: None  # type: ignore[method-assign]  # a stranger's damaged request is no news
    answer, connections = server.process_request, deque[Any]()

    def keep(count: int) -> None:
        """Each connection has a thread, for as long as it likes. The oldest make room."""
        while len(connections) > count:
            with suppress(OSError):
                connections.popleft().shutdown(SHUT_RDWR)

    def process_request(connection: Any, address: Any) -> None:
        connections.append(connection)
        keep(CONNECTIONS_MAX)
        answer(connection, address)

    server.process_request = process_request  # type: ignore[method-assign, assignment]

    def close() -> None:
        server.shutdown()
        server.server_close()
        thread.join()
        keep(0)
        forget_port()

    return server.server_port, close
