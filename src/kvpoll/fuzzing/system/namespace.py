"""Runs a function in a forked process whose network namespace has only loopback.

Mooncake and NIXL listen on all interfaces, and a case uses fixed ports. In a namespace of their
own, no other host can reach them, and two searches on one machine do not collide.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import TypeVar

from kvpoll.fuzzing.system.forks import Child
from kvpoll.harness.workers.worker import WorkerEnded
from kvpoll.runtime.system.linux import leave_network
from kvpoll.spec.source import BadInput

Item = TypeVar("Item")


def isolated(
    produce: Callable[[], Iterable[Item]],
    log: Path | None = None,
    tick: Callable[[], None] = lambda: None,
) -> Generator[Item, None, None]:
    """Yield what ``produce`` yields in the namespace.

    Closing the generator kills all of its processes, and removes its temporary files.

    * log: the file for its output.
    * tick: called after each second without an item.

    Raises BadInput if no namespace can be made, a process is killed or ``produce`` raises it, and
    RuntimeError for its other exceptions.
    """
    if sys.platform != "linux":
        raise BadInput("the fuzzer needs Linux, for its network namespace")
    folder = tempfile.mkdtemp(prefix="kvpoll-fuzz-")

    def serve(requests: object) -> Iterable[Item]:
        """Set up the child, which takes no requests."""
        tempfile.tempdir = folder
        os.setpgid(0, 0)  # In a group of its own, it leaves Ctrl-C to the parent.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Not the parent's handler.
        _redirect_output(log)
        enter()
        return produce()

    child = Child(serve)
    try:
        while True:
            while not child.answers.poll(1):
                tick()
            yield child.receive()
    except StopIteration:  # ``produce`` has no more items.
        return
    except WorkerEnded as error:
        advice = (
            "a negative status is a signal. If nobody has sent it, read --log FILE, "
            "or lower --jobs to save memory"
        )
        raise BadInput(f"{error}; {advice}") from None
    finally:
        child.close()
        shutil.rmtree(folder, ignore_errors=True)


def _redirect_output(log: Path | None) -> None:
    """Send all output to a file or nowhere, also that of native code."""
    output = os.open(log or os.devnull, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    os.dup2(output, 1)
    os.dup2(output, 2)
    sys.stdout = os.fdopen(output, "w", buffering=1, errors="replace")
    sys.stderr = sys.stdout


def enter() -> None:
    """Move this process into a new namespace. Raises BadInput."""
    try:
        leave_network()
    except OSError as error:
        raise BadInput(f"{error.strerror}; run as root, or make `unshare -rn true` work") from None
