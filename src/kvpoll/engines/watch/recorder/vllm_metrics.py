"""Exports how many requests a vLLM engine has checked, and how many may have got wrong KV.

vLLM's own statistics cannot carry the counts: a process without the watcher raises an error for a
key that it does not know. So each engine keeps them in a file for Prometheus' textfile collector,
which works behind any frontend. The Python frontend also adds those files up for ``/metrics``.
"""

from __future__ import annotations

import contextlib
import functools
import socket
import threading
import time
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.engines.watch.recorder.files import Files, file_stem
from kvpoll.engines.watch.recorder.recorder import folder

WRONG: Final = "kvpoll_watch_wrong_kv_requests"
CHECKED: Final = "kvpoll_watch_checked_requests"
HELP: Final = {
    WRONG: "Requests that may have decoded from wrong KV, since the engine started.",
    CHECKED: "Requests whose loaded blocks were checked, since the engine started.",
}

WRITE_S: Final = 10.0
"""The time between two writes of the file, unless there is more wrong KV to report."""

READ_S: Final = 1.0


def server_name() -> str:
    """Return the same name in the frontend and in each engine of a server on this host."""
    return f"{socket.gethostname()}:{import_module('vllm.envs').VLLM_NIXL_SIDE_CHANNEL_PORT}"


class Counts:
    """The counts of one engine. The scheduler raises them, and the recorder's thread writes."""

    def __init__(self, files: Files) -> None:
        self.wrong = 0
        self.checked = 0
        header = files.header
        self._rank = file_stem(header.server, header.position)
        self._path = files.folder / f"{file_stem(header.server)}.{header.position or 'dp0'}.prom"
        self._written: dict[str, int] = {}
        self._due_s = 0.0

    def write(self) -> None:
        """Replace the file if that is due. Raises OSError."""
        if self.wrong == self._written.get(WRONG) and time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + WRITE_S
        values = {WRONG: self.wrong, CHECKED: self.checked}
        if values == self._written:
            return
        lines = []
        for name, value in values.items():
            lines.append(f"# HELP {name} {HELP[name]}\n# TYPE {name} gauge\n")
            lines.append(f'{name}{{rank="{self._rank}"}} {value}\n')
        draft = self._path.with_suffix(".tmp")
        draft.write_text("".join(lines), encoding="utf-8")
        draft.replace(self._path)
        self._written = values


@functools.cache
def export() -> None:
    """Add the counts of this server's engines to the metrics of this frontend process."""
    gauge = import_module("prometheus_client").Gauge
    # With several frontend processes, each of them reads the same files.
    gauges = {name: gauge(name, text, multiprocess_mode="livemax") for name, text in HELP.items()}
    arguments = (gauges, folder(), f"{file_stem(server_name())}.*.prom")
    threading.Thread(target=_follow, args=arguments, name="kvpoll-watch", daemon=True).start()


def _follow(gauges: dict[str, Any], directory: Path, pattern: str) -> None:
    parse = import_module("prometheus_client.parser").text_string_to_metric_families
    while True:
        # The engine logs a folder that does not work. The gauges then keep their values.
        with contextlib.suppress(OSError, ValueError):
            totals: Counter[str] = Counter()
            for path in directory.glob(pattern):
                for family in parse(path.read_text(encoding="utf-8")):
                    totals[family.name] += sum(sample.value for sample in family.samples)
            for name, gauge in gauges.items():
                gauge.set(totals[name])
        time.sleep(READ_S)
