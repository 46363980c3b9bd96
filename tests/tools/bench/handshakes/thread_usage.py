"""The CPU time and the wake-ups of this process's threads, by their role."""

from __future__ import annotations

import threading
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

ROLES: Final = {
    "kvpoll ": "the protocol",
    "kvpoll-shm-to": "copying KV",
    "kvpoll-tcp-to": "sending KV",
    "kvpoll-tcp-lane": "placing KV",
    "ZMQ": "control messages",
}
"""A thread's role, by the beginning of its name."""


class Usage(NamedTuple):
    """What some threads have used. wake_ups: their voluntary context switches."""

    cpu_us: float = 0.0
    wake_ups: float = 0.0


def so_far() -> dict[str, Usage]:
    """Return the usage of the running threads since their start, by role."""
    python_names = {thread.native_id: thread.name for thread in threading.enumerate()}
    totals: dict[str, Usage] = defaultdict(Usage)
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended meanwhile.
            usage = _read_usage(task)
            # ZeroMQ's threads are unknown to Python, and have a name only in the kernel.
            name = python_names.get(int(task.name)) or (task / "comm").read_text()
            role = _role_of(name)
            total = totals[role]
            totals[role] = Usage(total.cpu_us + usage.cpu_us, total.wake_ups + usage.wake_ups)
    return dict(totals)


def since(before: dict[str, Usage]) -> dict[str, Usage]:
    """Return the usage since ``so_far`` returned ``before``."""
    differences = {}
    for role, now in so_far().items():
        earlier = before.get(role, Usage())
        differences[role] = Usage(now.cpu_us - earlier.cpu_us, now.wake_ups - earlier.wake_ups)
    return differences


def _read_usage(task: Path) -> Usage:
    cpu_ns = int((task / "schedstat").read_text().split()[0])
    _, _, rest = (task / "status").read_text().partition("\nvoluntary_ctxt_switches:")
    return Usage(cpu_us=cpu_ns / 1e3, wake_ups=int(rest.split()[0]))


def _role_of(thread_name: str) -> str:
    for prefix, role in ROLES.items():
        if thread_name.startswith(prefix):
            return role
    return "the rest"
