"""Paged KV moved between two processes: by kvpoll's shm and tcp, by Mooncake and NIXL over tcp, and
by one memcpy.

    PYTHONPATH=tests python -m tools.bench.transfers KIND WORKLOAD [busy]      prints GB/s, the median of some repetitions, all bytes verified

64 layers, scattered pages, source and target permuted independently, pools twice the size of what
is moved. Each kind runs in processes of its own in a network namespace with nothing but `lo`. The
engines are called as their own documentation does it, without our adapters: Mooncake in batches of
1,024 ranges (more overflow its queue), NIXL with lists prepared once and a progress thread. `make
engines` installs them. The kinds kvpoll-mooncake and kvpoll-nixl are our transports over the same
libraries.
"""

from __future__ import annotations

import importlib
import mmap
import multiprocessing
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from tools.bench import children
from tools.bench.measured import ENGINES, Rounds, Row

LAYERS: Final = 64
WORKLOADS: Final = {"4 KiB": (8, 4 << 10), "64 KiB": (128, 64 << 10), "1 MiB": (8, 1 << 20)}
"""Pages of one layer, and their size. The first is for tests."""

WARM_UP, REPETITIONS, BATCH, LIMIT_S = 2, 3, 1024, 120.0
LONELY: Final = ("unshare", "-rn", "sh", "-c", 'ip link set lo up; exec "$@"', "-")

Bytes = NDArray[np.uint8]
Push = Callable[[], None]


class Work:
    """One transfer, as offsets into both pools."""

    def __init__(self, workload: str) -> None:
        pages, self.page_bytes = WORKLOADS[workload]
        draw = np.random.default_rng(0)
        layer = np.arange(LAYERS, dtype=np.int64)[:, None] * 2 * pages
        self.source, self.target = (
            (layer + draw.permutation(2 * pages)[:pages]).ravel() for _ in range(2)
        )
        self.moved_bytes = LAYERS * pages * self.page_bytes

    def offsets(self, base: int = 0) -> list[list[int]]:
        """Sources, targets and lengths in bytes."""
        return [(pages * self.page_bytes + base).tolist() for pages in (self.source, self.target)]

    def words(self, pool: Bytes) -> NDArray[np.uint64]:
        """A pool, page by page."""
        return pool[: 2 * self.moved_bytes].view(np.uint64).reshape(-1, self.page_bytes // 8)

    def is_right(self, pool: Bytes) -> bool:
        """Every page that was sent is in its place, and nothing is where nothing was sent."""
        words = self.words(pool)
        expected = np.zeros(len(words), np.uint64)
        expected[self.target] = self.source + 1
        return bool((words == expected[:, None]).all())


def plain(kind: str, nbytes: int) -> Bytes:
    """Memory as every shared pool has it; numpy's own would lie on huge pages."""
    return np.frombuffer(mmap.mmap(-1, nbytes), np.uint8)


# -- one side of each kind: what it tells the writer, and for the writer what moves the bytes


def ours(kind: str, work: Work, told: Any) -> tuple[Any, Any, Bytes]:
    """One of our transports, through the interface that the runtime uses."""
    kind = kind.removeprefix("kvpoll-")
    from kvpoll.runtime import transports
    from kvpoll.runtime.transports.interface import Copies, Region, Tag
    from kvpoll.spec.vocabulary import Incarnation

    rang, room = threading.Event(), Incarnation(1, 0, 0)
    side = transports.make(
        kind, "prefill" if told else "decode", 0, rang.set, lambda node, epoch: None
    )
    region = transports.allocate(kind, 2 * work.moved_bytes)
    if region is None:
        memory = plain(kind, 2 * work.moved_bytes)
        region = Region(memory.ctypes.data, memory.nbytes, keep=memory)
    descriptor, pool = side.register([region]), as_array(region)
    if told is None:
        side.accept(room, lambda target, nbytes: True)
        return descriptor, side, pool
    peer = side.connect(told, "decode", 0)
    source, target = (np.asarray(each) for each in work.offsets())
    copies = Copies(source, target, np.full(len(source), work.page_bytes, np.int64))

    def push() -> None:
        handle = side.post(peer, copies, Tag(room, 0))
        while side.poll(handle).state == "pending":
            rang.wait(1.0)
            rang.clear()
        assert side.poll(handle).state == "done", side.poll(handle)
        side.forget(handle)

    return push, side, pool


def as_array(region: Any) -> Bytes:
    """A region's bytes."""
    import ctypes

    return np.ctypeslib.as_array((ctypes.c_uint8 * region.nbytes).from_address(region.address))


def mooncake(kind: str, work: Work, told: Any) -> tuple[Any, Any, Bytes]:
    """Its engine, in batches."""
    os.environ |= {"MC_TCP_BIND_ADDRESS": "127.0.0.1", "MC_LOG_LEVEL": "ERROR", "MC_TE_METRIC": "0"}
    engine, pool = (
        importlib.import_module("mooncake.engine").TransferEngine(),
        plain(kind, 2 * work.moved_bytes),
    )
    assert engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
    engine.register_memory(pool.ctypes.data, pool.nbytes)
    if told is None:
        return (f"127.0.0.1:{engine.get_rpc_port()}", pool.ctypes.data), engine, pool
    session, address = told
    sources, targets = work.offsets(pool.ctypes.data)[0], work.offsets(address)[1]
    lengths = [work.page_bytes] * len(sources)

    def push() -> None:
        for first in range(0, len(sources), BATCH):
            part = slice(first, first + BATCH)
            status = engine.batch_transfer_sync_write(
                session, sources[part], targets[part], lengths[part]
            )
            assert status == 0, f"batch_transfer_sync_write answered {status}"

    return push, engine, pool


def nixl(kind: str, work: Work, told: Any) -> tuple[Any, Any, Bytes]:
    """Its agent over UCX, with every page of both pools described once."""
    os.environ |= {"UCX_NET_DEVICES": "lo", "UCX_TLS": "tcp", "NIXL_LOG_LEVEL": "ERROR"}
    module, pool = importlib.import_module("nixl_cu12._api"), plain(kind, 2 * work.moved_bytes)
    config = module.nixl_agent_config(enable_prog_thread=True, backends=["UCX"])
    agent = module.nixl_agent("prefill" if told else "decode", config)
    agent.register_memory([(pool.ctypes.data, pool.nbytes, 0, "")], "DRAM")
    if told is None:
        return (agent.get_agent_metadata(), pool.ctypes.data), agent, pool
    peer = agent.add_remote_agent(told[0])
    every = np.arange(0, pool.nbytes, work.page_bytes, dtype=np.uint64)

    def described(base: int) -> NDArray[np.uint64]:
        return np.stack(
            [every + np.uint64(base), np.full_like(every, work.page_bytes), np.zeros_like(every)], 1
        )

    local = agent.prep_xfer_dlist("NIXL_INIT_AGENT", described(pool.ctypes.data), "DRAM")
    remote = agent.prep_xfer_dlist(peer, described(told[1]), "DRAM")
    pages = [each.astype(np.int32) for each in (work.source, work.target)]

    def push() -> None:
        handle = agent.make_prepped_xfer("WRITE", local, pages[0], remote, pages[1], b"")
        state = agent.transfer(handle)
        while state == "PROC":
            # on few cores a poll without a pause takes them from the progress threads
            time.sleep(0.0002)
            state = agent.check_xfer_state(handle)
        assert state == "DONE", f"the transfer ended as {state}"
        agent.release_xfer_handle(handle)

    return push, agent, pool


KINDS: Final[dict[str, Callable[..., tuple[Any, Any, Bytes]]]] = {
    "shm": ours, "tcp": ours, "mooncake": mooncake, "nixl": nixl, "kvpoll-mooncake": ours, "kvpoll-nixl": ours,
}  # fmt: skip


# -- one measurement, in a process that ends with it


def compute() -> None:
    """The worst that an engine can do to other threads: it never gives the interpreter's lock away
    by itself.
    """
    while True:
        pass


def own(kind: str, work: Work, pipe: Any) -> None:
    """The owner's process."""
    told, side, pool = KINDS[kind](kind, work, None)
    pipe.send(told)
    pipe.recv()
    pipe.send(work.is_right(pool))
    pipe.recv()
    os._exit(0 if side else 1)  # engines leave threads that do not end


def measure(kind: str, workload: str, busy: str = "") -> float:
    """GB/s. busy: a thread of the writer computes meanwhile. Raises AssertionError when bytes are
    not where they belong.
    """
    work = Work(workload)
    if kind == "memcpy":
        source, target = (plain(kind, work.moved_bytes) for _ in range(2))
        return work.moved_bytes / 1e9 / seconds(lambda: np.copyto(target, source))
    here, there = multiprocessing.Pipe()
    owner = multiprocessing.get_context("spawn").Process(
        target=own, args=(kind, work, there), daemon=True
    )
    owner.start()
    assert here.poll(LIMIT_S), "the owner did not start"
    push, _, pool = KINDS[kind](kind, work, here.recv())
    words = work.words(pool)
    words[:] = np.arange(1, len(words) + 1, dtype=np.uint64)[:, None]
    if busy:
        threading.Thread(target=compute, daemon=True).start()
    spent_s = seconds(push)
    here.send("check")
    assert here.poll(LIMIT_S) and here.recv(), "the bytes that arrived are not those that were sent"
    here.send("end")
    return work.moved_bytes / 1e9 / spent_s


def seconds(push: Push) -> float:
    """The median of some pushes, the first of which only warm up."""
    spent_s = []
    for _ in range(WARM_UP + REPETITIONS):
        began = time.perf_counter()
        push()
        spent_s.append(time.perf_counter() - began)
    return median(spent_s[WARM_UP:])


# -- the part


class Absent(Exception):
    """This kind cannot be measured here. One line: why."""


def measured(kind: str, workload: str, *busy: str) -> float:
    """``measure`` in a process, and a network, of its own. Raises Absent."""
    is_peer = kind.endswith(("mooncake", "nixl"))
    if is_peer and not ENGINES.exists():
        raise Absent("`make engines` installs it")
    python = ENGINES if is_peer else sys.executable
    can_be_alone = (
        shutil.which("unshare")
        and not subprocess.run([*LONELY, "true"], capture_output=True).returncode
    )
    if kind.endswith("mooncake") and not can_be_alone:
        raise Absent(
            "it listens on every interface, and no network namespace can be made here (unshare -rn)"
        )
    command = [
        *(LONELY if can_be_alone else ()),
        *children.command(python, "transfers", kind, workload, *busy),
    ]
    said = subprocess.run(command, capture_output=True, text=True, env=children.environment())
    if said.returncode:
        raise Absent((said.stderr.strip().splitlines() or ["it ended without a word"])[-1])
    return float(said.stdout.splitlines()[-1])


def transfers(rounds: Rounds) -> Iterator[Row]:
    """GB/s of each kind, and how ours stand to the others. What is not here stays open and says
    why.
    """
    for workload in list(WORKLOADS)[1:]:
        kinds, missing = ["memcpy", "shm", "tcp"], {}
        for kind in ("mooncake", "nixl"):
            try:
                measured(kind, "4 KiB")
                kinds += [kind, f"kvpoll-{kind}"]
            except Absent as error:
                missing[kind] = str(error)
        measures = {kind: partial(measured, kind, workload) for kind in kinds}
        measures |= {
            f"{kind} from a busy engine": partial(measured, kind, workload, "busy")
            for kind in ("shm", "tcp")
        }
        speeds = rounds.medians(measures)
        yield from (
            Row(f"{kind}, pages of {workload}", speed, " GB/s") for kind, speed in speeds.items()
        )
        yield Row(
            f"shm beside memcpy, {workload}", speeds["shm"] / speeds["memcpy"], "x the speed", 0.9
        )
        for kind in ("shm", "tcp"):
            ratio = speeds[f"{kind} from a busy engine"] / speeds[kind]
            yield Row(
                f"{kind} from a busy engine beside an idle one, {workload}",
                ratio,
                "x the speed",
                0.7,
            )
        for kind in ("mooncake", "nixl"):
            ratio = speeds["tcp"] / speeds[kind] if kind in speeds else None
            bar = 2.0 if (kind, workload) == ("nixl", "1 MiB") else 1.5
            yield Row(
                f"tcp beside {kind}, {workload}", ratio, "x the speed", bar, missing.get(kind, "")
            )
            ratio = speeds[f"kvpoll-{kind}"] / speeds[kind] if kind in speeds else None
            yield Row(
                f"kvpoll-{kind} beside the bare library, {workload}",
                ratio,
                "x the speed",
                0.95,
                missing.get(kind, ""),
            )


if __name__ == "__main__":
    answers = os.dup(1)  # engines print too
    os.dup2(2, 1)
    os.write(answers, f"{measure(*sys.argv[1:])}\n".encode())
    os._exit(0)
