"""Tests a transport in a child process, so that a crash or a hang is a result like any other."""

from __future__ import annotations

import re
import signal
import tempfile
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.harness.cluster.child import Child
from kvpoll.runtime.system.linux import leave_network
from kvpoll.runtime.transports import make, properties_of
from kvpoll.runtime.transports.agents.setup_checks import SEE_LOG
from kvpoll.runtime.transports.interface import Copies, Tag
from kvpoll.runtime.transports.shm.memory import allocate, as_array
from kvpoll.spec.causes import cause_in
from kvpoll.spec.vocabulary import Incarnation

RELEASE: Final = "release of the library: "
NBYTES: Final = 64 << 10
LIBRARY_ERROR: Final = re.compile(r"(?:UCX +ERROR|^E\d{4,8} .*?\]) (.*)", re.MULTILINE)


class Finding(NamedTuple):
    """The result for one transport.

    * usable: bytes have arrived.
    * note: what is missing and the fix, or a caveat.
    """

    name: str
    usable: bool
    note: str


def try_one(name: str, limit_s: float) -> Finding:
    """Test one transport in a child process, for at most ``limit_s`` seconds."""
    with tempfile.NamedTemporaryFile(
        "r", prefix="kvpoll-doctor-", encoding="utf-8", errors="replace"
    ) as log:
        child = Child()
        child.begin(Path(log.name), use, name)
        child.wait(limit_s)
        status = child.status
        child.kill()
        output = log.read().strip()
    if status is None:
        return Finding(name, False, f"timed out after {limit_s:g} s")
    if status == 0:
        notes = [*re.findall(f"^{RELEASE}(.*)", output, re.MULTILINE), properties_of(name).note]
        return Finding(name, True, "; ".join(filter(None, notes)))
    return Finding(name, False, explained(_failure_of(status, output), output))


def _failure_of(status: int, output: str) -> str:
    """Return the message of the exception that ended the child, or else how it ended."""
    last_line = output.rpartition("\n")[2]
    _, separator, message = last_line.removeprefix("kvpoll: ").partition(": ")
    if status < 0:
        ending = f"the test process was killed by {signal.Signals(-status).name}"
    elif separator:
        return message
    else:
        ending = f"the test process exited with status {status}"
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


def use(name: str) -> None:
    """Write some memory from one end of a transport to the other. Errors propagate."""
    properties = properties_of(name)
    if properties.listens_everywhere:
        leave_network()
    owner: Any = make(name, "owner", 0, lambda: None, lambda *_: None)
    writer: Any = make(name, "writer", 0, lambda: None, lambda *_: None)
    release = getattr(owner, "library", None)
    if release is not None:
        print(f"{RELEASE}{release}", flush=True)
    if not properties.moves_host_memory:  # Its start has shown that there is a GPU.
        return
    target = allocate(NBYTES)
    source = allocate(NBYTES)
    as_array(source)[:] = np.random.default_rng(0).integers(0, 256, NBYTES, np.uint8)
    descriptor = owner.register([target])
    room = Incarnation(1, 0, 0)
    half = NBYTES // 2
    owner.accept(room, lambda at, nbytes: True)
    writer.register([source])
    halves = Copies(np.array([0, half]), np.array([0, half]), np.array([half, half]))
    peer = writer.connect(descriptor, "owner", 0)
    handle = writer.post(peer, halves, Tag(room, 1))
    until_s = time.monotonic() + 20
    while (progress := writer.poll(handle)).state == "pending" and time.monotonic() < until_s:
        time.sleep(0.001)
    if progress.state != "done" or not np.array_equal(as_array(source), as_array(target)):
        raise RuntimeError(
            f"a write of {NBYTES} bytes did not arrive intact: {progress.reason or progress.state}"
        )
