"""One side of the baseline: a scheduler's loop around SGLang's unmodified Mooncake classes.

    python -m tools.bench.handshakes.sglang_side prefill|decode ADDRESS

It needs the environment with SGLang 0.5.23. Two choices favor the baseline. Its transfer engine is
``process_vm_writev``, which takes microseconds, where Mooncake would take longer. And the pause of
its polling loop is tuned for it.
"""

import ctypes
import os
import sys
import time
from typing import NamedTuple

import numpy as np
from support import engine_on_cpu as sglang
from support.engine_on_cpu import KVPoll, MooncakeKVReceiver, MooncakeKVSender
from tools.bench import children
from tools.bench.handshakes.messages import LIMIT_S, Report, Run, requested_runs

PAGES_PER_REQUEST = 4

IDLE_PAUSE_S = 1e-4
"""Of the pauses that were tried, this is the fastest, or within 5% of it."""

_libc = ctypes.CDLL(None, use_errno=True)

Transfer = MooncakeKVSender | MooncakeKVReceiver


class IoVector(ctypes.Structure):
    """C's ``struct iovec``."""

    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


def _io_vectors(addresses: list[int], lengths: list[int]) -> ctypes.Array:
    ranges = zip(addresses, lengths, strict=True)
    vectors = [IoVector(int(address), int(length)) for address, length in ranges]
    return (IoVector * len(vectors))(*vectors)


class ProcessCopier(sglang.Copier):
    """A transfer engine that writes into another process. Its session has the pid as its port."""

    def __init__(self) -> None:
        self.session = f"127.0.0.1:{os.getpid()}"

    def batch_transfer_sync(
        self, session: str, sources: list[int], targets: list[int], lengths: list[int]
    ) -> int:
        pid = int(session.rpartition(":")[2])
        local = _io_vectors(sources, lengths)
        remote = _io_vectors(targets, lengths)
        written = _libc.process_vm_writev(pid, local, len(lengths), remote, len(lengths), 0)
        return 0 if written == sum(map(int, lengths)) else -1


class OpenRequest(NamedTuple):
    """slot: its place in the window, which determines its pages and its aux row."""

    transfer: Transfer
    slot: int
    admitted_s: float


class Scheduler:
    """The manager of one side. On prefill, it also runs the bootstrap server."""

    def __init__(self, side: str, address: str) -> None:
        # The same pools as kvpoll's shape "small".
        sglang.LAYERS = 2
        sglang.PAGES = 1024
        sglang.PAGE_BYTES = 256
        sglang.SLOTS = 256
        sglang.Copier = ProcessCopier

        self.address = address or f"127.0.0.1:{sglang.free_port()}"
        self._is_prefill = side == "prefill"
        port = int(self.address.rpartition(":")[2])
        server_args = sglang.configure(port, load_balance_method="follow_bootstrap_room")
        if self._is_prefill:
            self._server = sglang.start_bootstrap(port)
        self._memory = sglang.Memory()
        mode = sglang.DisaggregationMode(side)
        self._manager = sglang.CopyingManager(self._memory.described(), mode, server_args)
        if not self._is_prefill:
            sglang.until(
                lambda: self._manager.try_ensure_parallel_info(self.address),
                "the topology",
                LIMIT_S,
            )

    def play(self, run: Run) -> Report:
        """Make all handshakes in one loop that polls every open request. Exits if one fails."""
        latencies_s: list[float] = []
        requests: dict[int, OpenRequest] = {}
        rooms_with_pages: set[int] = set()
        free_slots = list(range(run.window))
        rooms = iter(run.rooms)
        began_s = time.perf_counter()
        while len(latencies_s) < run.requests:
            while free_slots and (room := next(rooms, None)) is not None:
                requests[room] = OpenRequest(
                    self._admit(room), free_slots.pop(), time.perf_counter()
                )
            has_advanced = False
            for room, request in list(requests.items()):
                poll = request.transfer.poll()
                if poll == KVPoll.Failed or time.perf_counter() - began_s > LIMIT_S:
                    done = f"{len(latencies_s)} of {run.requests} handshakes"
                    sys.exit(f"room {room}: {sglang.name(poll)} after {done}")
                if poll == KVPoll.WaitingForInput and room not in rooms_with_pages:
                    self._give_pages(request.transfer, room, request.slot)
                    rooms_with_pages.add(room)
                    has_advanced = True
                elif poll == KVPoll.Success:
                    request.transfer.clear()
                    latencies_s.append(time.perf_counter() - request.admitted_s)
                    free_slots.append(request.slot)
                    del requests[room]
                    has_advanced = True
            if not has_advanced:
                time.sleep(IDLE_PAUSE_S)
        return Report(time.perf_counter() - began_s, latencies_s, usage={})

    def _admit(self, room: int) -> Transfer:
        if self._is_prefill:
            return MooncakeKVSender(self._manager, self.address, room)
        receiver = MooncakeKVReceiver(self._manager, self.address, room)
        receiver.init(0)
        return receiver

    def _give_pages(self, transfer: Transfer, room: int, slot: int) -> None:
        first_page = slot * PAGES_PER_REQUEST
        pages = np.arange(first_page, first_page + PAGES_PER_REQUEST, dtype=np.int32)
        if self._is_prefill:
            self._memory.metadata.bootstrap_room[slot, 0] = room
            transfer.pop_decode_prefix_len()
            transfer.init(PAGES_PER_REQUEST, aux_index=slot)
            transfer.send(pages)
        else:
            transfer.send_metadata(pages, aux_index=slot, state_indices=None, decode_prefix_len=0)


def main(side: str, address: str) -> None:
    to_parent = children.reserve_stdout()
    scheduler = Scheduler(side, address)
    children.print_json(scheduler.address, to_parent)
    for run in requested_runs():
        children.print_json(scheduler.play(run), to_parent)
    children.exit_at_once()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
