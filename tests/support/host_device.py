"""Host memory in place of a GPU, for the tests of ``cuda_ipc``: the same adapter, over memfds."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import threading
import time
from collections.abc import Sequence

import msgspec
import numpy as np

from kvpoll.runtime.transports.cuda_device import Mapped
from kvpoll.runtime.transports.interface import Region, TransportError
from kvpoll.runtime.transports.ranges import Plan, cut

PIECE_BYTES = 64 << 10


class HostDevice:
    """A copy goes on while ``gate`` is open, and like a kernel it cannot be called back. ``bytes_per_s``: how fast it is;
    None for all at once.
    """

    kind = "host"

    def __init__(self, bytes_per_s: float | None = None) -> None:
        self.gate = threading.Event()
        self.gate.set()
        self.bytes_per_s = bytes_per_s
        self.copies_started = 0

    def own(self, regions: Sequence[Region]) -> list[Mapped]:
        return [Mapped(region.address, region.nbytes, region.keep) for region in regions]

    def export(self, region: Region, mapped: Mapped) -> bytes:
        if region.file is None:
            raise TransportError("only a region with a file descriptor can be shared")
        return msgspec.msgpack.encode((os.getpid(), region.file, region.nbytes))

    def open(self, exported: bytes) -> Mapped:
        pid, number, nbytes = msgspec.msgpack.decode(exported, type=tuple[int, int, int])
        try:
            file = os.open(f"/proc/{pid}/fd/{number}", os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise TransportError(f"the peer's memory cannot be mapped: {error.strerror}") from None
        with contextlib.closing(os.fdopen(file, "r+b", buffering=0)) as opened:
            memory = mmap.mmap(opened.fileno(), nbytes)
        return Mapped(np.frombuffer(memory, np.uint8).ctypes.data, nbytes, memory)

    def copy(self, ranges: Plan, sources: Sequence[Mapped], targets: Sequence[Mapped]) -> None:
        self.copies_started += 1
        for piece in cut(ranges, 1, PIECE_BYTES):
            self.gate.wait()
            copy_by_memmove(piece)
            time.sleep(piece.total / (self.bytes_per_s or 1e18))


def copy_by_memmove(ranges: Plan) -> None:
    """These ranges of host memory."""
    columns = (ranges.source.tolist(), ranges.target.tolist(), ranges.nbytes.tolist())
    for source, target, nbytes in zip(*columns, strict=True):
        ctypes.memmove(target, source, nbytes)
