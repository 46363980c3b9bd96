"""Checks that the servers of a benchmark compete for the CPU on equal terms."""

import contextlib
import os
from pathlib import Path

from kvpoll.harness.servers.process_tree import family_of


def require_all_cores(servers):
    """Raise RuntimeError unless every thread of these servers may use the cores of this process."""
    expected = os.sched_getaffinity(0)
    for server in servers:
        for thread, cores in cores_by_thread(server.pid).items():
            if cores != expected:
                raise RuntimeError(
                    f"the comparison is not fair: thread {thread} of {server.name} may run on cores {sorted(cores)}, "
                    f"and not on {sorted(expected)}; turn off what pins it"
                )


def cores_by_thread(leader):
    """Return the allowed cores of each thread of a process and its family, by thread id."""
    cores = {}
    for pid in family_of(leader):
        for folder in Path(f"/proc/{pid}/task").glob("*"):
            with contextlib.suppress(ProcessLookupError):  # The thread has ended meanwhile.
                cores[int(folder.name)] = os.sched_getaffinity(int(folder.name))
    return cores
