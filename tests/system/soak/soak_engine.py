"""The processes of the soak: bootstrap servers, and engines that abort some of their requests.

The seed, the room and the attempt alone decide what happens to a request, so both sides know it.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import random
import socket
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.harness.workers.engine import Engine, Moment, Script
from kvpoll.harness.workers.worker import Report
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, Layout, PrefillEndpoint, Settings
from kvpoll.runtime.observability.trace_file import TraceFile
from kvpoll.spec.protocol import load

SLOTS: Final = 192
PAGES_EACH: Final = 4
PAGE_BYTES: Final = 256
LAYOUT: Final = Layout(
    (0, 1),
    pages=SLOTS * PAGES_EACH,
    page_tokens=1,
    heads=1,
    head_dim=128,
    rows=SLOTS,
    weights="test",
)
REQUEST_BYTES: Final = PAGES_EACH * PAGE_BYTES * len(LAYOUT.planes)
DISK_FULL: Final = os.strerror(errno.ENOSPC)
SHARE: Final = 0.04
"""The share of requests that prefill aborts. Decode and the client each abort as many."""

LEFT: Final = (
    "kvpoll_rooms",
    "kvpoll_transfers_live",
    "kvpoll_pages_quarantined",
    "kvpoll_writes_unsettled",
)
WRONG: Final = ("kvpoll_violations", "kvpoll_defects", "kvpoll_callback_errors")
"""Metrics that must be zero on an idle endpoint, and those that must always be zero."""


class Ready(NamedTuple):
    """A process is up.

    * node: its name in the trace.
    * origin: the ``time.monotonic()`` from which its trace counts.
    """

    node: str
    origin: float
    ports: dict[str, int]


class Survey(NamedTuple):
    """What a process still holds, its counts of errors, and the texts of the first ones."""

    left: dict[str, int]
    wrong: dict[str, int]
    texts: list[str]


class Fate(NamedTuple):
    """When each side aborts a request, if at all, and in how many chunks it is sent."""

    prefill: Moment | None
    decode: Moment | None
    chunks: int

    @property
    def is_good(self) -> bool:
        """Whether neither side aborts it."""
        return self.prefill is None and self.decode is None


def fate(seed: int, room: int, attempt: int) -> Fate:
    """Draw a request's fate, which is the same on both sides.

    A client's abort reaches both sides. A side that aborts alone must notify the other itself.
    """
    rng = random.Random(f"{seed}/{room}/{attempt}")

    def draw_abort() -> Moment | None:
        return rng.choice(("admitted", "waiting", "given")) if rng.random() < SHARE else None

    by_client = draw_abort()
    by_prefill = draw_abort()
    by_decode = draw_abort()
    chunks = 2 if rng.random() < 0.3 else 1
    return Fate(by_client or by_prefill, by_client or by_decode, chunks)


class SoakEngine(Engine):
    """A monitored endpoint and its engine, with the faults that act inside its process."""

    def __init__(self, report: Report, side: str, seed: int, settings: dict[str, Any]) -> None:
        logging.disable(logging.ERROR)  # a fault every second is intended
        kind: Any = PrefillEndpoint if side == "prefill" else DecodeEndpoint
        super().__init__(
            kind(Settings(LAYOUT, monitored=True, skip_checks=["prompt"], **settings)), report
        )
        endpoint = self.endpoint
        self.seed = seed
        self.traces = [endpoint._trace]
        ports = {"control": int(endpoint.host.plane.endpoint.rpartition(":")[2])}
        if endpoint.transport.name == "tcp" and not self.is_prefill:  # only decode listens
            ports["transport"] = endpoint.transport._receiver.port
        report(Ready(endpoint.node, endpoint.host.loop.origin, ports))

    def admit(self, room: int, attempt: int, bootstrap: str) -> None:
        """Admit a request that was routed here, with this side's part of its fate."""
        given = fate(self.seed, room, attempt)
        script = Script(
            PAGES_EACH, given.chunks, given.prefill if self.is_prefill else given.decode
        )
        self.admit_request(room, attempt, bootstrap, script)

    def cut(self) -> None:
        """Shut down every TCP connection of this process. Bytes in flight are lost."""
        for path in filter(Path.is_socket, Path("/proc/self/fd").iterdir()):
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(int(path.name))) as copy:
                if copy.family != socket.AF_UNIX and not copy.getsockopt(
                    socket.SOL_SOCKET, socket.SO_ACCEPTCONN
                ):
                    copy.shutdown(socket.SHUT_RDWR)

    def fill(self) -> None:
        """Make the trace's disk full, which ends the trace.

        A new trace continues the file, because the checker needs all events.
        """
        self.endpoint.do(self._fill)

    def _fill(self) -> None:
        self.traces.append(TraceFile(self.endpoint.settings.trace, {}))
        self.endpoint.host.stream.subscribe_all(self.traces[-1])
        full = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full, self.traces[-2]._file.fileno())
        os.close(full)

    def survey(self) -> None:
        """Report a ``Survey``. The errors that ``fill`` has caused do not count."""
        read = self.endpoint.metrics.registry.get_sample_value
        labels = {"node": self.endpoint.node}
        left = {name: int(read(name, labels) or 0) for name in LEFT}
        wrong = {name: int(read(name, labels) or 0) for name in WRONG}
        defects = {
            text: count
            for text, count in self.endpoint.host.loop.failed.items()
            if DISK_FULL not in text
        }
        wrong["kvpoll_defects"] = sum(defects.values())
        texts = [str(text) for text in (*self.endpoint.violations[:3], *list(defects)[:3])]
        self.report(Survey(left | {"requests": len(self.requests)}, wrong, texts))


class SoakServer:
    """A bootstrap server, which has nothing to report in a survey."""

    def __init__(self, report: Report, port: int) -> None:
        logging.disable(logging.ERROR)
        protocol = load()
        self.report = report
        self.server = BootstrapServer(protocol, protocol.profile("reference"), port=port).start()
        report(Ready(self.server.address, 0.0, {"bootstrap": self.server.port}))

    def survey(self) -> None:
        self.report(Survey({}, {}, []))

    def close(self) -> None:
        self.server.close()
