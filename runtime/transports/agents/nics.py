"""This machine's RDMA devices, from sysfs. NIXL and Mooncake do not report which ones they use."""

from __future__ import annotations

import contextlib
import json
import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import psutil

from kvpoll.runtime.system import threads
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.spec import file_limits

CLASSES: Final = Path("/sys/class")
WATCH_PAUSE_S: Final = 0.5
FORMS: Final = (
    'give names such as "mlx5_0,mlx5_1", or a table such as {"0": "mlx5_0", "1": "mlx5_1"}'
)

_log = logging.getLogger("kvpoll.runtime")


def present() -> list[str]:
    """The names of all RDMA devices."""
    return sorted(each.name for each in CLASSES.glob("infiniband/*"))


def active(names: Iterable[str]) -> set[str]:
    """Return those of these devices that have a port with a working link."""
    working = set()
    for name in names:
        states = (CLASSES / "infiniband" / name).glob("ports/*/state")
        if any(_read(state).endswith(": ACTIVE") for state in states):
            working.add(name)
    return working


def behind(files: Iterable[str]) -> set[str]:
    """The devices that these open files stand for."""
    nodes = (Path(each).name for each in files if each.startswith("/dev/infiniband/uverbs"))
    return {_read(CLASSES / "infiniband_verbs" / node / "ibdev") for node in nodes} - {""}


def of_gpu(given: str | Mapping[Any, str], gpu: int) -> list[str]:
    """The NICs that the option ``nics`` names for a GPU. Raises TransportError.

    given: names with commas between them, or a table of such by GPU number, also as JSON or the
    path of a .json file.
    """
    found: object = given.strip() if isinstance(given, str) else given
    if isinstance(found, str) and (found.startswith("{") or found.lower().endswith(".json")):
        try:
            text = found if found.startswith("{") else file_limits.SETTINGS.text(Path(found))
            found = json.loads(text)
        except (OSError, ValueError, RecursionError) as error:
            raise TransportError(
                f"the table of NICs {given} cannot be read: {error}; {FORMS}"
            ) from None
    if isinstance(found, Mapping):
        found = found.get(gpu, found.get(str(gpu)))
    if not isinstance(found, str):
        raise TransportError(f"{given!r} names no NIC for GPU {gpu}; {FORMS}")
    return found.replace(",", " ").split()


def chosen(given: str | Mapping[Any, str], gpu: int, overridden_by: str | None) -> list[str]:
    """Return the NICs that ``of_gpu`` names. Raises TransportError unless they all exist.

    With a NIC that does not exist, a library may fall back to TCP without a word.

    overridden_by: a setting that takes precedence, so that none is chosen.
    """
    if given and overridden_by:
        _log.warning("kvpoll does not use the NICs %s: %s takes precedence", given, overridden_by)
        return []
    names = of_gpu(given, gpu)
    if missing := [name for name in names if name not in present()]:
        raise TransportError(
            f"there is no RDMA device {missing[0]}; "
            f"this machine has {', '.join(present()) or 'none'}"
        )
    return names


def traffic(is_sent: bool) -> dict[str, int]:
    """The bytes that each network interface and RDMA device has sent or received so far."""
    nbytes = {
        name: counts.bytes_sent if is_sent else counts.bytes_recv
        for name, counts in psutil.net_io_counters(pernic=True, nowrap=False).items()
    }
    counter = "port_xmit_data" if is_sent else "port_rcv_data"
    for name in present():
        files = (CLASSES / "infiniband" / name).glob(f"ports/*/counters/{counter}")
        words = sum(int(count) for count in map(_read, files) if count.isdecimal())
        nbytes[f"{name} (RDMA)"] = 4 * words  # These counters are in units of four bytes.
    return nbytes


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):  # The device may have been removed.
        return path.read_text(encoding="ascii", errors="replace").strip()
    return ""


class LinkWatch:
    """Notices a link that comes back after the newest agent has seen it down.

    Mooncake would leave that link unused for 30 s, so the agent is replaced.

    on_restored: called from the watch's thread, again and again until ``agent_started``.
    working: the devices that had a link at the last check.
    """

    def __init__(self, names: set[str], on_restored: Callable[[], None]) -> None:
        self._names = names
        self._on_restored = on_restored
        self.working = names
        self._was_down: set[str] = set()
        self._closed = threading.Event()
        self._thread = threads.Thread(
            "kvpoll-link-watch", lambda: threads.repeat(self._check_links, self._pause)
        )
        self._thread.start()

    def agent_started(self, working: set[str]) -> None:
        """Record that there is a new agent, for which these devices work."""
        self._was_down = self._names - working

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._thread.join(1.0)

    def _pause(self) -> bool:
        return not self._closed.wait(WATCH_PAUSE_S)

    def _check_links(self) -> None:
        working = self.working = active(self._names)
        self._was_down |= self._names - working
        if self._was_down & working:
            self._on_restored()
