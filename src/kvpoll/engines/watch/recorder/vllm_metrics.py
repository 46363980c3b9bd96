"""Exports how many requests a vLLM engine has checked, and how many may have got wrong KV.

vLLM's own statistics cannot carry the counts: a process without the watcher raises an error for a
key that it does not know. So each engine keeps them in a file for Prometheus' textfile collector,
which works behind any frontend. The Python frontend also adds those files up for ``/metrics``.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import sys
import threading
import time
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.engines.vllm import dynamo
from kvpoll.engines.watch.recorder.files import file_stem
from kvpoll.engines.watch.recorder.recorder import folder
from kvpoll.engines.watch.recording import Header

WRONG: Final = "kvpoll_watch_wrong_kv_requests"
CHECKED: Final = "kvpoll_watch_checked_requests"
MISSING: Final = "kvpoll_watch_missing_engines"
HELP: Final = {
    WRONG: "Requests that may have decoded from wrong KV, since the engine started.",
    CHECKED: "Requests whose loaded blocks were checked, since the engine started.",
    MISSING: "Engines of this server that the other counts leave out, for lack of a current file.",
}

WRITE_S: Final = 10.0
"""The time between two writes of the file, unless there is more wrong KV to report."""

READ_S: Final = 1.0

STALE_S: Final = 6 * WRITE_S
"""An engine whose file has not changed for this long counts as missing."""


def server_name(config: Any) -> str:
    """Return the same name in the frontend and in each engine of a server, on all of its hosts."""
    host = config.parallel_config.data_parallel_master_ip
    if _is_loopback(host):
        host = socket.gethostname()
    return f"{host}:{import_module('vllm.envs').VLLM_NIXL_SIDE_CHANNEL_PORT}"


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


def _path(server: str, engine_index: int) -> Path:
    return folder() / f"{file_stem(server)}.dp{engine_index}.prom"


def _own_path(config: Any) -> Path:
    return _path(server_name(config), config.parallel_config.data_parallel_index)


def remove_predecessor(config: Any) -> None:
    """Delete the counts that an earlier process has left for this engine."""
    with contextlib.suppress(OSError):
        _own_path(config).unlink()


class Counts:
    """The counts of one engine. The scheduler raises them, and the recorder's thread writes."""

    def __init__(self, config: Any, header: Header) -> None:
        self.wrong = 0
        self.checked = 0
        self._rank = file_stem(header.server, header.position)
        self._path = _own_path(config)
        self._written_wrong = 0
        self._due_s = 0.0

    def write(self) -> None:
        """Replace the file if that is due. Raises OSError."""
        wrong = self.wrong
        if wrong == self._written_wrong and time.monotonic() < self._due_s:
            return
        lines = [f"# Written at {time.time()}\n"]
        for name, value in {WRONG: wrong, CHECKED: self.checked}.items():
            lines.append(f"# HELP {name} {HELP[name]}\n# TYPE {name} gauge\n")
            lines.append(f'{name}{{rank="{self._rank}"}} {value}\n')
        draft = self._path.with_suffix(".tmp")
        try:
            draft.write_text("".join(lines), encoding="utf-8")
            draft.replace(self._path)
        except OSError:
            # On a full disk, the file's own block is the only one to be had.
            with self._path.open("r+", encoding="utf-8") as file:
                file.writelines(lines)
                file.truncate()
        self._written_wrong = wrong
        self._due_s = time.monotonic() + WRITE_S


class EngineFile:
    """Reads the counts of one engine. A file that never changes may be a predecessor's."""

    def __init__(self, path: Path) -> None:
        self.counts: Counter[str] = Counter()
        self._path = path
        self._text = self._read()
        self._changed_s: float | None = None

    @property
    def is_missing(self) -> bool:
        """Whether ``counts`` may be out of date."""
        return self._changed_s is None or time.monotonic() > self._changed_s + STALE_S

    def update(self) -> None:
        """Read the file again."""
        text = self._read()
        if not text or text == self._text:
            return
        parse = import_module("prometheus_client.parser").text_string_to_metric_families
        with contextlib.suppress(ValueError):
            samples = (sample for family in parse(text) for sample in family.samples)
            self.counts = Counter({sample.name: sample.value for sample in samples})
            self._text = text
            self._changed_s = time.monotonic()

    def _read(self) -> str:
        try:
            return self._path.read_text(encoding="utf-8")
        except (OSError, ValueError):
            return ""


_exporting: Final = threading.Event()


def export(config: Any, engine_indices: list[int]) -> None:
    """Add the counts of the engines that this frontend process serves to its metrics, once."""
    if _exporting.is_set():
        return
    _exporting.set()
    gauge = import_module("prometheus_client").Gauge
    # Dynamo passes on only the metrics that have this prefix.
    prefix = "vllm:" if dynamo.WORKER_MODULE in sys.modules else ""
    # With several frontend processes, each of them reads the same files.
    gauges = {
        name: gauge(prefix + name, text, multiprocess_mode="livemax") for name, text in HELP.items()
    }
    arguments = (gauges, config, engine_indices)
    threading.Thread(target=_follow, args=arguments, name="kvpoll-watch", daemon=True).start()


def _follow(gauges: dict[str, Any], config: Any, engine_indices: list[int]) -> None:
    while True:
        server = server_name(config)
        files = [EngineFile(_path(server, index)) for index in engine_indices]
        # A checkpoint may be restored on a host with another name.
        while server == server_name(config):
            for file in files:
                file.update()
            for name in (WRONG, CHECKED):
                gauges[name].set(sum(file.counts[name] for file in files))
            gauges[MISSING].set(sum(file.is_missing for file in files))
            time.sleep(READ_S)
