"""The processes of the soak: bootstrap servers, and engines that abort some of their requests.

What happens to a request follows from the seed, the room and the attempt alone, so both sides know
it.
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

SLOTS, PAGES_EACH, PAGE_BYTES = 192, 4, 256
LAYOUT: Final = Layout(
    (0, 1), pages=SLOTS * PAGES_EACH, page_tokens=1, heads=1, head_dim=128, rows=SLOTS
)
REQUEST_BYTES: Final = PAGES_EACH * PAGE_BYTES * len(LAYOUT.planes)
NO_ROOM: Final = os.strerror(errno.ENOSPC)
SHARE: Final = 0.04
"""The share of requests that prefill aborts; as many are aborted by decode, and as many by their
client on both sides.
"""

LEFT: Final = (
    "kvpoll_rooms",
    "kvpoll_transfers_live",
    "kvpoll_pages_quarantined",
    "kvpoll_writes_unsettled",
)
WRONG: Final = ("kvpoll_violations", "kvpoll_defects", "kvpoll_callback_errors")
"""Metrics that must be zero on an idle endpoint, and those that must always be zero."""


class Ready(NamedTuple):
    """A process is up. node: its name in the trace. origin: the ``time.monotonic()`` from which its
    trace counts.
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
    """The same on both sides. A client's abort reaches both; a side that aborts alone must notify
    the other itself.
    """
    rng = random.Random(f"{seed}/{room}/{attempt}")
    client, *sides = (
        rng.choice(("admitted", "waiting", "given")) if rng.random() < SHARE else None
        for _ in range(3)
    )
    return Fate(*(client or side for side in sides), chunks=1 + (rng.random() < 0.3))


class SoakEngine(Engine):
    """A monitored endpoint and its engine, with the faults that can only be injected from inside
    the process.
    """

    def __init__(self, report: Report, side: str, seed: int, settings: dict[str, Any]) -> None:
        logging.disable(logging.ERROR)  # a fault every second is intended
        kind: Any = PrefillEndpoint if side == "prefill" else DecodeEndpoint
        super().__init__(kind(Settings(LAYOUT, monitored=True, **settings)), report)
        endpoint = self.endpoint
        self.seed, self.traces = seed, [endpoint._trace]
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
        """Make the trace's disk full, which ends the trace. The checker needs one, so a new one
        continues the file.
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
        read, node = self.endpoint.metrics.registry.get_sample_value, {"node": self.endpoint.node}
        left, wrong = (
            {name: int(read(name, node) or 0) for name in names} for names in (LEFT, WRONG)
        )
        defects = {
            text: count
            for text, count in self.endpoint.host.loop.failed.items()
            if NO_ROOM not in text
        }
        wrong["kvpoll_defects"] = sum(defects.values())
        texts = [str(text) for text in (*self.endpoint.violations[:3], *list(defects)[:3])]
        self.report(Survey(left | {"requests": len(self.requests)}, wrong, texts))


class SoakServer:
    """A bootstrap server, which has nothing to report in a survey."""

    def __init__(self, report: Report, port: int) -> None:
        logging.disable(logging.ERROR)
        protocol = load()
        self.report, self.server = (
            report,
            BootstrapServer(protocol, protocol.profile("reference"), port=port).start(),
        )
        report(Ready(self.server.address, 0.0, {"bootstrap": self.server.port}))

    def survey(self) -> None:
        self.report(Survey({}, {}, []))

    def close(self) -> None:
        self.server.close()


def weight(pid: int) -> list[int]:
    """Resident bytes, open files and threads of a process."""
    status = dict(
        line.split(":", 1)
        for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines()
    )
    return [
        int(status["VmRSS"].split()[0]) * 1024,
        len(list(Path(f"/proc/{pid}/fd").iterdir())),
        int(status["Threads"]),
    ]
