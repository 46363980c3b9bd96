"""The RDMA devices of this machine, as the kernel lists them. NIXL and Mooncake do not report which ones they use."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from kvpoll.runtime import threads

CLASSES: Final = Path("/sys/class")
WATCH_PAUSE_S: Final = 0.5


def present() -> list[str]:
    """The names of all RDMA devices."""
    return sorted(each.name for each in CLASSES.glob("infiniband/*"))


def active(names: Iterable[str]) -> set[str]:
    """Those of these devices that have a port with a working link."""
    ports = ((name, port) for name in names for port in (CLASSES / "infiniband" / name).glob("ports/*/state"))
    return {name for name, port in ports if _read(port).endswith(": ACTIVE")}


def behind(files: Iterable[str]) -> set[str]:
    """The devices that these open files stand for."""
    nodes = (Path(each).name for each in files if each.startswith("/dev/infiniband/uverbs"))
    return {_read(CLASSES / "infiniband_verbs" / node / "ibdev") for node in nodes} - {""}


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):  # the device may have been removed
        return path.read_text(encoding="ascii").strip()
    return ""


class LinkWatch:
    """Notices a link that comes back after the newest agent has seen it down. Mooncake would leave it unused for 30 s.

    on_restored: called from the watch's thread, again and again until ``agent_started``. working: the devices that
    had a link at the last look.
    """

    def __init__(self, names: set[str], on_restored: Callable[[], None]) -> None:
        self._names, self._on_restored = names, on_restored
        self.working = names
        self._was_down: set[str] = set()
        self._closed = threading.Event()
        self._thread = threads.Thread("kvpoll-link-watch", lambda: threads.repeat(self._look, self._pause))
        self._thread.start()

    def agent_started(self, working: set[str]) -> None:
        """There is a new agent, for which these devices work."""
        self._was_down = self._names - working

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._thread.join(1.0)

    def _pause(self) -> bool:
        return not self._closed.wait(WATCH_PAUSE_S)

    def _look(self) -> None:
        working = self.working = active(self._names)
        self._was_down |= self._names - working
        if self._was_down & working:
            self._on_restored()
