"""Faults of the bootstrap server inside a real prefill server.

The two ends talk through a file beside the traces, because the server may have to be down from its
first moment.
"""

from __future__ import annotations

import json
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.harness.cluster.server import FaultyBootstrapServer
from kvpoll.spec.protocol import REFERENCE, load

FILE: Final = "bootstrap.json"
JOURNAL: Final = "bootstrap.journal"
HIT: Final = "bootstrap.hit"
"""The server creates this file when it delays a request."""
POLL_S: Final = 0.02


class _State(NamedTuple):
    """The content of the control file."""

    is_down: bool = False
    slow_s: float = 0.0


class BootstrapControl:
    """The injector's ``FaultServer``. It writes the control file, which ``Controlled`` obeys."""

    name = "B0"

    def __init__(self, folder: Path) -> None:
        self._file = folder / FILE
        self._is_down = False
        self._slow_s = 0.0
        self._write()

    @property
    def slow_s(self) -> float:
        """How long every request waits."""
        return self._slow_s

    @slow_s.setter
    def slow_s(self, seconds: float) -> None:
        self._slow_s = seconds
        self._write()

    def stop(self) -> None:
        """Stop listening."""
        self._is_down = True
        self._write()

    def start(self, amnesia: bool) -> None:
        """Listen again, with empty tables if ``amnesia`` is set."""
        if amnesia:
            self._file.with_name(JOURNAL).unlink(missing_ok=True)
        self._is_down = False
        self._write()

    def take_hit(self) -> bool:
        """Return whether a request was delayed since the last call."""
        try:
            self._file.with_name(HIT).unlink()
        except FileNotFoundError:
            return False
        return True

    def _write(self) -> None:
        new = self._file.with_suffix(".new")
        new.write_text(json.dumps(_State(self._is_down, self._slow_s)), encoding="utf-8")
        new.replace(self._file)


class Controlled:
    """Runs a bootstrap server in a thread, and stops, starts or slows it as the file requires."""

    def __init__(self, folder: Path, host: str, port: int) -> None:
        self._address = (host, port)
        self._file = folder / FILE
        self._server: FaultyBootstrapServer | None = None
        # A new prefill process has none of its predecessor's tables.
        (folder / JOURNAL).unlink(missing_ok=True)
        self._obey()
        threading.Thread(target=self._run, name="kvpoll staged bootstrap", daemon=True).start()

    @staticmethod
    def through(folder: Path) -> type[Controlled]:
        """Return a backend's server class that obeys the file in this folder.

        Behind its Rust frontend, SGLang passes it to ``issubclass``, so a partial would not do.
        """

        class InFolder(Controlled):
            def __init__(self, host: str, port: int) -> None:
                super().__init__(folder, host, port)

        return InFolder

    def _run(self) -> None:
        while True:
            time.sleep(POLL_S)
            self._obey()

    def _obey(self) -> None:
        state = _State()
        if self._file.exists():
            state = _State(*json.loads(self._file.read_text(encoding="utf-8")))
        is_down, slow_s = state
        if self._server is None and not is_down:
            self._server = FaultyBootstrapServer(
                load(),
                load().profile(REFERENCE),
                *self._address,
                journal=self._file.with_name(JOURNAL),
                on_hit=lambda effect: self._file.with_name(HIT).touch(),
            )
            self._server.start()
        if self._server is not None:
            self._server.slow_s = slow_s
            if is_down:
                self._server.close()
                self._server = None
