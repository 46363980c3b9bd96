"""Bounce buffers: a bounded amount of memory for ranges that cannot be moved where they lie.

* Through a *pinned* buffer, which is host memory, GPU memory reaches a socket.
* In a *staging* buffer, many small slices become one long range for NIXL or Mooncake. It is of the
  same kind as the pages, so GPU memory stays on the GPU.

Copies on a GPU run on a stream of their own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from weakref import WeakSet

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.gpu import cuda_device
from kvpoll.runtime.transports.gpu.cuda_device import Staged, Wait, uploaded
from kvpoll.runtime.transports.gpu.kernel import gpu_copies
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.plans.compact import Grid
from kvpoll.runtime.transports.plans.plan import Plan, checked
from kvpoll.runtime.transports.plans.ranges import Space

BOUNCE_BYTES: Final = 4 << 20
"""Default size of a buffer."""

BUFFERS_MAX: Final = 8
TOTAL_BYTES_MAX: Final = 128 << 20
"""Limits of all buffers of one ``Bounces``, without the spare ones."""

STUCK_S: Final = 0.5
"""Time after which a buffer that is not given back counts as stuck with a sick peer."""


class Bounces:
    """The buffers of one transport, made when first needed. Safe to use from any thread.

    * regions: the transport's memory.
    * is_pinned: the buffers for GPU memory are on the host, and not on the GPU.
    * nbytes: the size of each buffer.
    * kernel_blocks: the most blocks of the copy kernel; 0 for strided copies.
    * copies: moves grids between the GPU's regions and a buffer.
    * taken_s: when one was last taken.
    """

    def __init__(
        self,
        regions: Sequence[Region],
        is_pinned: bool = True,
        nbytes: int = BOUNCE_BYTES,
        kernel_blocks: int = 0,
    ) -> None:
        self.space = Space.of(regions)
        self.device = cuda_device.device_of(regions)
        self.copies = None
        if self.device is not None:
            self.copies = gpu_copies(self.device, self.device.own(regions), kernel_blocks)
        self.is_pinned = is_pinned
        self.nbytes = nbytes
        self.taken_s = 0.0
        self._free: list[Bounce] = []
        self._count = min(BUFFERS_MAX, TOTAL_BYTES_MAX // nbytes)
        self._slots = threading.Semaphore(self._count)
        self._lent: dict[Bounce, tuple[object, float]] = {}  # To whom, and since when.
        self._spares = 0
        self._lock = threading.RLock()

    def allocate_all(self) -> list[Bounce]:
        """Return all buffers, after allocating those of the usual number that are missing."""
        with self._lock:
            while len(self._free) + len(self._lent) < self._count:
                self._free.append(Bounce(self, self.nbytes))
            return [*self._free, *self._lent]

    @contextmanager
    def borrowed(self) -> Iterator[Bounce]:
        """Borrow a buffer for a ``with`` block. Waits until one is free."""
        self._slots.acquire()
        bounce = self._reuse_or_allocate()
        try:
            yield bounce
        finally:
            self.give_back(bounce)

    def take(self, user: object = None) -> Bounce | None:
        """Return a buffer, which must be given back; or None if all are in use.

        For each buffer that is stuck, other users get a spare one, up to twice the usual number in
        all. Otherwise one sick peer could take the buffers from all healthy ones.
        """
        with self._lock:
            now_s = clock.wall_s()
            stuck_users = [
                holder for holder, since_s in self._lent.values() if now_s > since_s + STUCK_S
            ]
            if not self._slots.acquire(blocking=False):
                spares_max = min(len(stuck_users), self._count)
                if user in stuck_users or self._spares >= spares_max:
                    return None
                self._spares += 1
        bounce = self._reuse_or_allocate()
        with self._lock:
            self._lent[bounce] = user, now_s
        return bounce

    def free_among(self, wanted: Container[Bounce]) -> list[Bounce]:
        """Return those of these buffers that are free."""
        with self._lock:
            return [bounce for bounce in self._free if bounce in wanted]

    def take_among(self, wanted: Container[Bounce], user: object, leaves: int) -> Bounce | None:
        """Like ``take``, but return only one of these buffers, and leave so many of them free."""
        with self._lock:
            free = self.free_among(wanted)
            if len(free) <= leaves or not self._slots.acquire(blocking=False):
                return None
            bounce = free[0]
            self._free.remove(bounce)
            self.taken_s = clock.wall_s()
            self._lent[bounce] = user, self.taken_s
            return bounce

    def _reuse_or_allocate(self) -> Bounce:
        """Return a buffer for the slot that the caller has acquired."""
        self.taken_s = clock.wall_s()
        with self._lock:
            if self._free:
                return self._free.pop()
        try:
            return Bounce(self, self.nbytes)
        except BaseException:
            self._release_slot()
            raise

    def give_back(self, bounce: Bounce) -> None:
        """Make a buffer available again."""
        with self._lock:
            self._lent.pop(bounce, None)
            self._free.append(bounce)
            self._release_slot()

    def _release_slot(self) -> None:
        with self._lock:
            if self._spares:
                self._spares -= 1
            else:
                self._slots.release()


class Bounce:
    """One buffer.

    region: the memory that a socket or a library uses.
    known_to: the agents with which it is registered.
    """

    def __init__(self, owner: Bounces, nbytes: int) -> None:
        self._owner = owner
        self.known_to: WeakSet[object] = WeakSet()
        self._staged: Staged | None = None
        if owner.device is None:
            memory = np.empty(nbytes, np.uint8)
            self.region = Region(memory.ctypes.data, nbytes, kind="host", keep=memory)
        else:
            self._staged = staged = owner.device.buffers(nbytes, owner.is_pinned)
            if owner.is_pinned:
                self.region = Region(staged.pinned.data_ptr(), nbytes, kind="host", keep=staged)
            else:
                self.region = Region(staged.scratch.data_ptr(), nbytes, "cuda", staged.scratch)
        self.space = Space.of([self.region])

    def give_back(self) -> None:
        """Return the buffer to its owner."""
        self._owner.give_back(self)

    def put_at_end(self, content: bytes) -> None:
        """Write the last bytes of this staging buffer, and wait for that."""
        values = np.frombuffer(bytearray(content), np.uint8)
        device = self._owner.device
        if device is None:
            self.region.keep[-len(values) :] = values
            return
        with device.until_done():
            self.region.keep[-len(values) :].copy_(uploaded(values, device.device))

    def start_staging(self, grid: Grid, scatters: bool) -> Callable[[], bool]:
        """Start to copy a grid from the pool into this staging buffer, or from that into the pool.

        Returns a function that reports, without waiting, whether that has ended.
        """
        owner = self._owner
        if owner.device is None or owner.copies is None or self._staged is None:
            spaces = (self.space, owner.space) if scatters else (owner.space, self.space)
            checked([grid], *spaces).copy(is_long=True)
            return lambda: True
        with owner.device.queued() as event:
            owner.copies.launch(grid, self._staged.scratch, scatters)
        has_ended: Callable[[], bool] = event.query
        return has_ended

    def start_copy(self, window: Plan, gathers: bool) -> Wait:
        """Start to copy a window's source into this pinned buffer, or the buffer into its target.

        That side is on the GPU, and its ranges lie end to end in the buffer. Returns a function
        that waits for the copy. It must be called before the buffer is used or given back.
        """
        device = self._owner.device
        copies = self._owner.copies
        staged = self._staged
        assert device is not None and copies is not None and staged is not None

        def launch() -> None:
            at = 0
            for grid in window.grids:
                packed = grid.gathered(at) if gathers else grid.scattered(at)
                copies.launch(packed, staged.scratch, scatters=not gathers)
                at += grid.total

        start = device.start_download if gathers else device.start_upload
        return start(launch, staged, window.total)
