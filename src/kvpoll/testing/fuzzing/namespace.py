"""Runs a function in a forked process whose network namespace has only loopback.

Mooncake and NIXL listen on all interfaces, and a case uses fixed ports.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Generator, Iterable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from kvpoll.runtime.linux import leave_network
from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing.processes import die_with_parent

Item = TypeVar("Item")


def isolated(
    produce: Callable[[], Iterable[Item]], log: Path | None = None, tick: Callable[[], None] = lambda: None
) -> Generator[Item, None, None]:
    """Yield what ``produce`` yields in the namespace. Its output goes to ``log``. Closing this kills all its processes,
    and removes its temporary files. tick: called after each second without an item.

    Raises BadInput if no namespace can be made or ``produce`` raises it, and RuntimeError for its other exceptions.
    """
    if sys.platform != "linux":
        raise BadInput("the fuzzer needs Linux, for its network namespace")
    ours, theirs = Pipe(duplex=False)
    folder = tempfile.mkdtemp(prefix="kvpoll-fuzz-")
    pid = os.fork()
    if not pid:
        tempfile.tempdir = folder
        _produce(produce, theirs, log)
    theirs.close()
    try:
        while True:
            while not ours.poll(1):
                tick()
            try:
                kind, value = ours.recv()
            except EOFError:
                raise RuntimeError("the fuzzer's process has ended unexpectedly") from None
            if kind == "end":
                return
            if kind != "item":
                raise BadInput(value) if kind == "bad input" else RuntimeError(value)
            yield value
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        ours.close()
        shutil.rmtree(folder, ignore_errors=True)


def _produce(produce: Callable[[], Iterable[Any]], pipe: Connection, log: Path | None) -> NoReturn:
    try:
        die_with_parent()
        os.setpgid(0, 0)  # Ctrl-C is for the parent
        output = os.open(log or os.devnull, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.dup2(output, 1)
        os.dup2(output, 2)
        sys.stdout = sys.stderr = os.fdopen(output, "w", buffering=1, errors="replace")
        _enter()
        for item in produce():
            pipe.send(("item", item))
        pipe.send(("end", None))
    except BadInput as error:
        pipe.send(("bad input", str(error)))
    except BaseException:
        pipe.send(("error", traceback.format_exc()))
    finally:
        os._exit(0)


def _enter() -> None:
    try:
        leave_network()
    except OSError as error:
        raise BadInput(f"{error.strerror}; run as root, or make `unshare -rn true` work") from None
