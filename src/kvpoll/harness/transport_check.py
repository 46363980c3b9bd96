"""Tests a transport by writing through it in a child process, so that a crash or a hang is a result
like any other.
"""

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
    """The result for one transport. usable: bytes have arrived. note: what is missing and the fix,
    or a caveat.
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
    last = output.rpartition("\n")[2]
    if status is None:
        return Finding(name, False, f"timed out after {limit_s:g} s")
    if status == 0:
        notes = [*re.findall(f"^{RELEASE}(.*)", output, re.MULTILINE), properties_of(name).note]
        return Finding(name, True, "; ".join(filter(None, notes)))
    _, is_told, why = last.removeprefix("kvpoll: ").partition(": ")  # drop the exception type
    if status < 0 or not is_told:
        how = (
            f"was killed by {signal.Signals(-status).name}"
            if status < 0
            else f"exited with status {status}"
        )
        why = f"the test process {how}" + (f": {last}" if last else "")
    return Finding(name, False, explained(why, output))


def explained(why: str, output: str) -> str:
    """A transport's error, with the reason that its library has printed. The user does not see that
    output.
    """
    cause, own = cause_in(output), LIBRARY_ERROR.search(output)
    logged = (
        f"the library logged: {' '.join(own[1].split())[:300]}"
        if own
        else "the library logged no error"
    )
    if cause is None or cause.is_general:
        return why.replace(SEE_LOG, logged)
    if SEE_LOG in why:  # the list of usual remedies follows
        why = why.partition(SEE_LOG)[0] + logged
    return why if cause.remedy in why else f"{why}. {cause.means} Remedy: {cause.remedy}"


def use(name: str) -> None:
    """Write some memory from one end of a transport to the other. Errors propagate."""
    properties = properties_of(name)
    if properties.listens_everywhere:
        leave_network()
    ends: list[Any] = [
        make(name, node, 0, lambda: None, lambda *life: None) for node in ("owner", "writer")
    ]
    release = getattr(ends[0], "library", None)
    if release is not None:
        print(f"{RELEASE}{release}", flush=True)
    if not properties.moves_host_memory:  # Its start has shown that there is a GPU.
        return
    (owner, writer), (target, source) = ends, [allocate(NBYTES) for _ in ends]
    as_array(source)[:] = np.random.default_rng(0).integers(0, 256, NBYTES, np.uint8)
    descriptor, room, half = owner.register([target]), Incarnation(1, 0, 0), NBYTES // 2
    owner.accept(room, lambda at, nbytes: True)
    writer.register([source])
    swapped = Copies(np.array([0, half]), np.array([0, half]), np.array([half, half]))
    handle, until_s = (
        writer.post(writer.connect(descriptor, "owner", 0), swapped, Tag(room, 1)),
        time.monotonic() + 20,
    )
    while (progress := writer.poll(handle)).state == "pending" and time.monotonic() < until_s:
        time.sleep(0.001)
    if progress.state != "done" or not np.array_equal(as_array(source), as_array(target)):
        raise RuntimeError(
            f"a write of {NBYTES} bytes did not arrive intact: {progress.reason or progress.state}"
        )
