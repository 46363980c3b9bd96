"""Tests a transport in a child process, so that a crash or a hang is a result like any other."""

from __future__ import annotations

import multiprocessing
import re
import signal
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from kvpoll.harness.cluster.child import Child
from kvpoll.runtime.system.linux import leave_network
from kvpoll.runtime.transports import make, properties_of
from kvpoll.runtime.transports.agents.setup_checks import SEE_LOG
from kvpoll.runtime.transports.interface import Copies, Tag, Transport
from kvpoll.runtime.transports.shm.memory import allocate, as_array
from kvpoll.spec.causes import cause_in
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.vocabulary import Incarnation

NBYTES: Final = 64 << 10
WRITE_LIMIT_S: Final = 20

LIBRARY_ERROR: Final = re.compile(r"(?:UCX +ERROR|^E\d{4,8} .*?\]) (.*)", re.MULTILINE)
"""An error in the log format of UCX, or of glog, which Mooncake and NIXL use."""


class Finding(NamedTuple):
    """The result for one transport.

    * usable: bytes have arrived.
    * note: what is missing and the fix, or a caveat.
    """

    name: str
    usable: bool
    note: str


class _Result(NamedTuple):
    """What the child sends before it ends. A crash or a hang leaves both fields empty.

    * release: that of the transport's library, if it has one.
    * error: the message of the exception that has ended the test.
    """

    release: str = ""
    error: str = ""


def try_one(name: str, limit_s: float) -> Finding:
    """Test one transport in a child process, for at most ``limit_s`` seconds."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    with (
        receiver,
        tempfile.NamedTemporaryFile(
            "r", prefix="kvpoll-doctor-", encoding="utf-8", errors="replace"
        ) as log,
    ):
        child = Child()
        with sender:
            child.begin(Path(log.name), _test_and_report, use, name, sender)
        child.wait(limit_s)
        status = child.status
        child.kill()
        result = _result_in(receiver)
        output = log.read().strip()

    if status is None:
        return Finding(name, usable=False, note=f"timed out after {limit_s:g} s")
    if status == 0:
        notes = [note for note in (result.release, properties_of(name).note) if note]
        return Finding(name, usable=True, note="; ".join(notes))
    why = result.error or _describe_exit(status, output)
    return Finding(name, usable=False, note=explained(why, output))


def _test_and_report(test: Callable[[str], str], name: str, pipe: Connection) -> None:
    """The main function of the child."""
    try:
        release = test(name)
    except Exception as error:
        pipe.send(_Result(error=" ".join(str(error).splitlines())))
        raise  # Then it is in the output too, which ``explained`` searches for a known cause.
    pipe.send(_Result(release=release))


def _result_in(pipe: Connection) -> _Result:
    """Return what a child that has ended has sent, without waiting."""
    try:
        result: _Result = pipe.recv() if pipe.poll() else _Result()
    except (EOFError, OSError):
        return _Result()
    return result


def _describe_exit(status: int, output: str) -> str:
    """Describe the end of a child that has reported no error, and quote its last line."""
    if status < 0:
        ending = f"the test process was killed by {signal.Signals(-status).name}"
    else:
        ending = f"the test process exited with status {status}"
    last_line = output.rpartition("\n")[2]
    return f"{ending}: {last_line}" if last_line else ending


def explained(why: str, output: str) -> str:
    """Add to a transport's error what its library printed, which the user does not see."""
    cause = cause_in(output)
    logged = "the library logged no error"
    if library_error := LIBRARY_ERROR.search(output):
        one_line = " ".join(library_error[1].split())
        logged = f"the library logged: {one_line[:300]}"
    if cause is None or cause.is_general:
        return why.replace(SEE_LOG, logged)
    if SEE_LOG in why:  # The list of usual remedies follows.
        why = why.partition(SEE_LOG)[0] + logged
    return why if cause.remedy in why else f"{why}. {cause.means} Remedy: {cause.remedy}"


def use(name: str) -> str:
    """Write some memory from one end of a transport to the other. Errors propagate.

    Returns the release of the transport's library, or "" if it has none.
    """
    properties = properties_of(name)
    if properties.listens_everywhere:
        leave_network()
    owner = make(name, "owner", 0, lambda: None, lambda *_: None)
    writer = make(name, "writer", 0, lambda: None, lambda *_: None)
    # A transport for GPU memory is only started, which shows that there is a GPU.
    if properties.moves_host_memory:
        _check_write(writer, owner)
    release = getattr(owner, "library", None)
    return "" if release is None else str(release)


def _check_write(writer: Transport, owner: Transport) -> None:
    """Write random bytes in two halves. Raises RuntimeError unless they arrive."""
    target = allocate(NBYTES)
    source = allocate(NBYTES)
    as_array(source)[:] = np.random.default_rng(0).integers(0, 256, NBYTES, np.uint8)
    descriptor = owner.register([target])
    room = Incarnation(1, 0, 0)
    owner.accept(room, lambda at, nbytes: True)
    writer.register([source])

    half = NBYTES // 2
    halves = Copies(np.array([0, half]), np.array([0, half]), np.array([half, half]))
    peer = writer.connect(descriptor, OwnName("owner"), 0)
    handle = writer.post(peer, halves, Tag(room, 1))
    until_s = time.monotonic() + WRITE_LIMIT_S
    progress = writer.poll(handle)
    while progress.state == "pending" and time.monotonic() < until_s:
        time.sleep(0.001)
        progress = writer.poll(handle)

    if progress.state != "done" or not np.array_equal(as_array(source), as_array(target)):
        raise RuntimeError(
            f"a write of {NBYTES} bytes did not arrive intact: {progress.reason or progress.state}"
        )
