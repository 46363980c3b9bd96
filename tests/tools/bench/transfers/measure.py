"""One measurement of one subject. This process is the writer, and starts the owner.

    PYTHONPATH=tests python -m tools.bench.transfers.measure SUBJECT SIZE [busy]

It prints the throughput in GB/s. With "busy", another thread of the writer runs Python all the
time. That is the worst that an engine can do to a transport, because such a thread never releases
the GIL by itself.
"""

from __future__ import annotations

import multiprocessing
import sys
import threading
import time
from multiprocessing.connection import Connection
from statistics import median
from typing import Final

import numpy as np
from tools.bench import children
from tools.bench.transfers import subjects
from tools.bench.transfers.subjects import Transfer
from tools.bench.transfers.workload import Workload, allocate

WARM_UPS: Final = 2
REPETITIONS: Final = 3
LIMIT_S: Final = 120.0


def measure_gb_per_s(subject: str, size: str, is_busy: bool) -> float:
    """Return the throughput. Raises AssertionError if a byte is not where it belongs."""
    workload = Workload(size)
    if subject == "memcpy":
        taken_s = _time_memcpy(workload)
    else:
        taken_s = _time_subject(subject, workload, is_busy)
    return workload.moved_bytes / 1e9 / taken_s


def _time_memcpy(workload: Workload) -> float:
    source = allocate(workload.moved_bytes)
    target = allocate(workload.moved_bytes)
    return _median_s(lambda: np.copyto(target, source))


def _time_subject(subject: str, workload: Workload, is_busy: bool) -> float:
    to_owner, to_writer = multiprocessing.Pipe()
    owner = multiprocessing.get_context("spawn").Process(
        target=_run_owner, args=(subject, workload, to_writer), daemon=True
    )
    owner.start()
    assert to_owner.poll(LIMIT_S), "the owner did not start"
    invitation = to_owner.recv()
    writer = subjects.start(subject, "prefill", workload)
    transfer = writer.connect(invitation)
    workload.fill(writer.pool)
    if is_busy:
        threading.Thread(target=_hold_the_gil, daemon=True).start()

    taken_s = _median_s(transfer)

    to_owner.send("check")
    has_arrived = to_owner.poll(LIMIT_S) and to_owner.recv()
    assert has_arrived, "the bytes that arrived are not those that were sent"
    to_owner.send("exit")
    return taken_s


def _run_owner(subject: str, workload: Workload, to_writer: Connection) -> None:
    owner = subjects.start(subject, "decode", workload)
    to_writer.send(owner.invite())
    to_writer.recv()  # "check"
    to_writer.send(workload.has_arrived(owner.pool))
    to_writer.recv()  # "exit"
    children.exit_at_once()


def _hold_the_gil() -> None:
    while True:
        pass


def _median_s(transfer: Transfer) -> float:
    """Return the median time of a transfer. The first ones connect, and map the pools' pages."""
    times_s = []
    for _ in range(WARM_UPS + REPETITIONS):
        began_s = time.perf_counter()
        transfer()
        times_s.append(time.perf_counter() - began_s)
    return median(times_s[WARM_UPS:])


if __name__ == "__main__":
    to_parent = children.reserve_stdout()
    speed = measure_gb_per_s(sys.argv[1], sys.argv[2], is_busy="busy" in sys.argv[3:])
    children.print_json(speed, to_parent)
    children.exit_at_once()
