"""Bounce buffers: a bounded amount of host memory through which ranges pass that cannot be moved where they lie.

GPU memory reaches a socket this way, and many small slices become one long range for NIXL or Mooncake. Beside a GPU
the buffers are pinned, and copies run on a stream of their own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import numpy as np

from kvpoll.runtime.transports import cuda_device
from kvpoll.runtime.transports.interface import Copies, Region
from kvpoll.runtime.transports.memcpy import ADDRESSES, copy
from kvpoll.runtime.transports.ranges import Integers, Plan

BOUNCE_BYTES: Final = 4 << 20
BUFFERS_MAX: Final = 8
"""A transport never has more than 32 MiB of buffers, and as much scratch memory on its GPU."""


class Bounces:
    """The buffers of one transport, made when first needed. Safe to use from any thread.

    regions: the transport's memory. on_made: hears of each new buffer, to register it.
    """

    def __init__(self, regions: Sequence[Region], on_made: Callable[[Region], None] = lambda region: None) -> None:
        self.on_device = np.array([region.kind == "cuda" for region in regions])
        self.device = cuda_device.device_of(regions)
        self.mapped = [] if self.device is None else self.device.own(regions)
        self._on_made = on_made
        self._free: list[Bounce] = []
        self._slots = threading.Semaphore(BUFFERS_MAX)

    def touch_device(self, regions: Integers) -> bool:
        """Is one of these regions GPU memory?"""
        return self.device is not None and bool(self.on_device[regions].any())

    @contextmanager
    def borrowed(self) -> Iterator[Bounce]:
        """A buffer for a moment. Waits until one is free."""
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
        try:
            return self._free.pop()
        except IndexError:
            pass
        try:
            bounce = Bounce(self)
            self._on_made(bounce.region)
        except BaseException:
            self._slots.release()
            raise
        return bounce

    def give_back(self, bounce: Bounce) -> None:
        """The buffer is free again."""
        self._free.append(bounce)
        self._slots.release()


class Bounce:
    """One buffer. Ranges lie in it end to end. Both copies return only when the bytes are in place."""

    def __init__(self, owner: Bounces) -> None:
        self._owner = owner
        self._staged = None if owner.device is None else owner.device.buffers(BOUNCE_BYTES)
        if self._staged is None:
            memory = np.empty(BOUNCE_BYTES, np.uint8)
            self.region = Region(memory.ctypes.data, BOUNCE_BYTES, "host", memory)
        else:
            self.region = Region(self._staged.pinned.data_ptr(), BOUNCE_BYTES, "host", self._staged)

    def gather(self, addresses: Integers, nbytes: Integers, regions: Integers) -> Integers:
        """Copy ranges of the transport's memory into the buffer. Returns their addresses in it."""
        offsets = np.cumsum(nbytes) - nbytes
        remote, local = self._divide(Plan(addresses, offsets, nbytes, regions, np.zeros_like(regions)), regions)
        if self._owner.device is not None and self._staged is not None and len(remote.nbytes):
            self._owner.device.download(remote, self._owner.mapped, self._staged)
        copy(Copies(local.source, local.target + self.region.address, local.nbytes), ADDRESSES, ADDRESSES, True)
        return offsets + self.region.address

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
