"""Runs a function in a forked process whose network namespace has only loopback.

Mooncake and NIXL listen on all interfaces, and a case uses fixed ports.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import shutil
import signal
import socket
import struct
import sys
import tempfile
import traceback
from collections.abc import Callable, Generator, Iterable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar

from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing.processes import die_with_parent

CLONE_NEWUSER, CLONE_NEWNET = 0x10000000, 0x40000000
SIOCSIFFLAGS: Final = 0x8914
UP_AND_LOOPBACK: Final = 0x1 | 0x8

Item = TypeVar("Item")


def isolated(produce: Callable[[], Iterable[Item]], log: Path | None = None) -> Generator[Item, None, None]:
    """Yield what ``produce`` yields in the namespace. Its output goes to ``log``. Closing this kills all its processes,
    and removes its temporary files.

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
    libc, user, group = ctypes.CDLL(None, use_errno=True), os.getuid(), os.getgid()
    try:
        if libc.unshare(CLONE_NEWNET):
            if libc.unshare(CLONE_NEWUSER | CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
                Path("/proc/self", name).write_text(text, encoding="ascii")
        with socket.socket() as control:
            fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", UP_AND_LOOPBACK))
    except OSError as error:
        problem = f"cannot create a network namespace: {error.strerror}"
        raise BadInput(f"{problem}; allow user namespaces (`unshare -rn true` must work), or run as root") from None
