"""Bounce buffers: a bounded amount of memory through which ranges pass that cannot be moved where they lie.

GPU memory reaches a socket through pinned host memory. For NIXL and Mooncake many small slices become one long range in
a buffer of the same kind as the pages, so GPU memory stays on the GPU. Copies on a GPU run on a stream of their own.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakSet

import numpy as np

from kvpoll.runtime.transports import cuda_device
from kvpoll.runtime.transports.compact import Staging
from kvpoll.runtime.transports.interface import Copies, Region
from kvpoll.runtime.transports.memcpy import ADDRESSES, copy
from kvpoll.runtime.transports.ranges import Integers, Plan
from kvpoll.runtime.transports.strided import StridedCopies

BOUNCE_BYTES: Final = 4 << 20
BUFFERS_MAX: Final = 8
TOTAL_BYTES_MAX: Final = 128 << 20
"""The default size of a buffer, and the limits of all buffers together."""


class Bounces:
    """The buffers of one transport, made when first needed. Safe to use from any thread.

    regions: the transport's memory. is_pinned: the buffers for GPU memory are on the host, and not on the GPU.
    nbytes: of each buffer. taken_s: when one was last taken.
    """

    def __init__(self, regions: Sequence[Region], is_pinned: bool = True, nbytes: int = BOUNCE_BYTES) -> None:
        self.on_device = np.array([region.kind == "cuda" for region in regions])
        self.device = cuda_device.device_of(regions)
        self.mapped = [] if self.device is None else self.device.own(regions)
        self.strided = None if self.device is None else StridedCopies(self.device, self.mapped)
        self.is_pinned, self.nbytes, self.taken_s = is_pinned, nbytes, 0.0
        self._free: list[Bounce] = []
        self._slots = threading.Semaphore(min(BUFFERS_MAX, TOTAL_BYTES_MAX // nbytes))

    def touch_device(self, regions: Integers) -> bool:
        """Is one of these regions GPU memory?"""
        return self.device is not None and bool(self.on_device[regions].any())

    @contextmanager
    def borrowed(self) -> Iterator[Bounce]:
        """Borrow a buffer for a ``with`` block. Waits until one is free."""
        self._slots.acquire()
        bounce = self._next()
        try:
            yield bounce
        finally:
            self.give_back(bounce)

    def take(self) -> Bounce | None:
        """A buffer, to be given back; None if all are in use."""
        return self._next() if self._slots.acquire(blocking=False) else None

    def _next(self) -> Bounce:
        self.taken_s = time.monotonic()
        try:
            return self._free.pop()
        except IndexError:
            pass
        try:
            return Bounce(self, self.nbytes)
        except BaseException:
            self._slots.release()
            raise

    def give_back(self, bounce: Bounce) -> None:
        """The buffer is free again."""
        self._free.append(bounce)
        self._slots.release()


class Bounce:
    """One buffer. Ranges lie in it end to end. known_to: the agents with which it is registered."""

    def __init__(self, owner: Bounces, nbytes: int) -> None:
        self._owner = owner
        self.known_to: WeakSet[Any] = WeakSet()
        self._staged = None if owner.device is None else owner.device.buffers(nbytes, owner.is_pinned)
        if self._staged is None:
            memory = np.empty(nbytes, np.uint8)
            self.region = Region(memory.ctypes.data, nbytes, "host", memory)
        elif owner.is_pinned:
            self.region = Region(self._staged.pinned.data_ptr(), nbytes, "host", self._staged)
        else:
            self.region = Region(self._staged.scratch.data_ptr(), nbytes, "cuda", self._staged.scratch)

    def give_back(self) -> None:
        """Return the buffer to its owner."""
        self._owner.give_back(self)

    def start_staging(self, staging: Staging, scatters: bool) -> Callable[[], bool]:
        """Start to copy slices into the buffer, or out of it. The result tells whether that has ended."""
        if self._owner.strided is not None and self._staged is not None:
            return self._owner.strided.start(staging, self._staged.scratch, scatters)
        pool, buffer = staging.pool.starts(), staging.buffer.starts() + self.region.address
        source, target = (buffer, pool) if scatters else (pool, buffer)
        copy(Copies(source, target, np.full(len(pool), staging.nbytes)), ADDRESSES, ADDRESSES, True)
        return lambda: True

    def gather(self, addresses: Integers, nbytes: Integers, regions: Integers) -> Integers:
        """Copy ranges of the transport's memory into the buffer. Returns their addresses in it."""
        return self.start_gathering(addresses, nbytes, regions)()

    def start_gathering(self, addresses: Integers, nbytes: Integers, regions: Integers) -> Callable[[], Integers]:
        """Start ``gather`` on the GPU. The result finishes it, and must be called before the buffer is given back."""
        offsets, wait = np.cumsum(nbytes) - nbytes, None
        remote, local = self._divide(Plan(addresses, offsets, nbytes, regions, np.zeros_like(regions)), regions)
        assert self.region.kind == "host" or not len(local.nbytes), "host memory is not gathered on the GPU"
        if self._owner.device is not None and self._staged is not None and len(remote.nbytes):
            wait = self._owner.device.start_gathering(remote, self._owner.mapped, self._staged)

        def finish() -> Integers:
            if wait is not None:
                wait()
            copy(Copies(local.source, local.target + self.region.address, local.nbytes), ADDRESSES, ADDRESSES, True)
            return offsets + self.region.address

        return finish

    def scatter(self, addresses: Integers, nbytes: Integers, regions: Integers, skip: int = 0) -> None:
        """Copy from the buffer, from byte ``skip`` on, into ranges of the transport's memory."""
        offsets = np.cumsum(nbytes) - nbytes + skip
        remote, local = self._divide(Plan(offsets, addresses, nbytes, np.zeros_like(regions), regions), regions)
        if self._owner.device is not None and self._staged is not None and len(remote.nbytes):
            self._owner.device.upload(remote, self._staged, self._owner.mapped)
        copy(Copies(local.source + self.region.address, local.target, local.nbytes), ADDRESSES, ADDRESSES, True)

    def _divide(self, ranges: Plan, regions: Integers) -> tuple[Plan, Plan]:
        """The ranges that are on the GPU, and the others."""
        if self._owner.device is None:
            return ranges.pick(slice(0)), ranges
        on_device = self._owner.on_device[regions]
        return ranges.pick(np.flatnonzero(on_device)), ranges.pick(np.flatnonzero(~on_device))
