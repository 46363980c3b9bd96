"""Bounce buffers: a bounded amount of memory for ranges that cannot be moved where they lie.

* Through a *pinned* buffer, which is host memory, GPU memory reaches a socket.
* In a *staging* buffer, many small slices become one long range for NIXL or Mooncake. It is of the
  same kind as the pages, so GPU memory stays on the GPU.

Copies on a GPU run on a stream of their own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.gpu import cuda_device
from kvpoll.runtime.transports.gpu.cuda_device import Staged, Wait, copy_ranges
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import Copies, Region
from kvpoll.runtime.transports.plans.compact import CompactPlan, Grid, Placed, Staging
from kvpoll.runtime.transports.plans.memcpy import ADDRESSES, copy
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, cut
from kvpoll.runtime.transports.plans.whole import WholePlan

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
    * taken_s: when one was last taken.
    """

    def __init__(
        self, regions: Sequence[Region], is_pinned: bool = True, nbytes: int = BOUNCE_BYTES
    ) -> None:
        self.on_device = np.array([region.kind == "cuda" for region in regions])
        self.device = cuda_device.device_of(regions)
        self.mapped = [] if self.device is None else self.device.own(regions)
        self.strided = None if self.device is None else StridedCopies(self.device, self.mapped)
        self.is_pinned = is_pinned
        self.nbytes = nbytes
        self.taken_s = 0.0
        self._free: list[Bounce] = []
        self._count = min(BUFFERS_MAX, TOTAL_BYTES_MAX // nbytes)
        self._slots = threading.Semaphore(self._count)
        self._lent: dict[Bounce, tuple[object, float]] = {}  # To whom, and since when.
        self._spares = 0
        self._lock = threading.RLock()

    def touch_device(self, regions: Integers) -> bool:
        """Return whether any of these regions is GPU memory."""
        return self.device is not None and bool(self.on_device[regions].any())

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

    def _reuse_or_allocate(self) -> Bounce:
        """Return a buffer for the slot that the caller has acquired."""
        self.taken_s = clock.wall_s()
        try:
            return self._free.pop()
        except IndexError:
            pass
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
            return
        staged = owner.device.buffers(nbytes, owner.is_pinned)
        self._staged = staged
        if owner.is_pinned:
            self.region = Region(staged.pinned.data_ptr(), nbytes, kind="host", keep=staged)
        else:
            self.region = Region(
                staged.scratch.data_ptr(), nbytes, kind="cuda", keep=staged.scratch
            )

    def give_back(self) -> None:
        """Return the buffer to its owner."""
        self._owner.give_back(self)

    def start_staging(self, staging: Staging, scatters: bool) -> Callable[[], bool]:
        """Start to gather slices into the buffer, or to scatter them from it.

        Returns a function that reports, without waiting, whether that has ended.
        """
        if self._owner.strided is not None and self._staged is not None:
            return self._owner.strided.start(staging, self._staged.scratch, scatters)
        pool = staging.pool.starts()
        buffer = staging.buffer.starts() + self.region.address
        lengths = np.full(len(pool), staging.nbytes)
        if scatters:
            copies = Copies(source=buffer, target=pool, nbytes=lengths)
        else:
            copies = Copies(source=pool, target=buffer, nbytes=lengths)
        copy(copies, ADDRESSES, ADDRESSES, is_long=True)
        return lambda: True

    def start_copy(self, part: Plan | Placed, gathers: bool) -> Wait:
        """Start to copy a part's source into this pinned buffer, or the buffer into its target.

        Ranges lie end to end in the buffer. Returns a function that finishes the copy. It must be
        called before the buffer is used or given back.
        """
        owner = self._owner
        staged = self._staged
        assert owner.device is not None and owner.strided is not None and staged is not None
        start = owner.device.start_download if gathers else owner.device.start_upload
        if isinstance(part, Placed):
            staging = part.staging(is_source=gathers)
            kernels = partial(owner.strided.launch, staging, staged.scratch, scatters=not gathers)
            return start(kernels, staged, part.total)

        # GPU ranges pass through the scratch tensor. Host ranges, such as an aux row, use the same
        # offsets in the pinned memory.
        on_device = owner.on_device[part.source_region if gathers else part.target_region]
        offsets = np.cumsum(part.nbytes) - part.nbytes
        in_buffer = offsets + np.where(on_device, staged.scratch.data_ptr(), self.region.address)
        buffer_region = np.zeros_like(part.source_region)
        pool = [each.tensor for each in owner.mapped]
        if gathers:
            ranges = Plan(part.source, in_buffer, part.nbytes, part.source_region, buffer_region)
            sources = pool
            targets = [staged.scratch]
        else:
            ranges = Plan(in_buffer, part.target, part.nbytes, buffer_region, part.target_region)
            sources = [staged.scratch]
            targets = pool
        gpu_ranges = ranges.pick(np.flatnonzero(on_device))
        host_ranges = ranges.pick(np.flatnonzero(~on_device))
        wait = None
        if on_device.any():
            wait = start(partial(copy_ranges, gpu_ranges, sources, targets), staged, part.total)

        def finish() -> None:
            # The host ranges come last, because a download would overwrite them.
            if wait is not None:
                wait()
            copies = Copies(host_ranges.source, host_ranges.target, host_ranges.nbytes)
            copy(copies, ADDRESSES, ADDRESSES, is_long=True)

        return finish


def is_strided(grid: Grid) -> bool:
    """Return whether a grid's slices are evenly spaced, and a page fits into a bounce buffer."""
    return (
        grid.source.step is not None
        and grid.target.step is not None
        and grid.page_bytes <= BOUNCE_BYTES
    )


def gpu_parts(
    plan: Planned,
    sources: NDArray[np.bool_],
    targets: NDArray[np.bool_],
    ranges_max: int,
    bytes_max: int,
) -> Iterator[Plan | Placed]:
    """Cut a plan into grids for the strided kernels where possible, and else into listed ranges.

    sources, targets: for each region of that side, whether a grid may touch it.
    """
    if isinstance(plan, WholePlan):
        plan = plan.in_python
    if isinstance(plan, CompactPlan):
        for placed in plan.grids:
            lattice = placed.grid.source
            is_allowed = sources[placed.source_region].all() and targets[placed.target_region].all()
            fits_one_message = len(lattice.planes) + len(lattice.slices) < ranges_max // 2
            if is_allowed and fits_one_message and is_strided(placed.grid):
                yield from placed.blocks(bytes_max, ranges_max)
            else:
                yield from cut(placed, ranges_max, bytes_max)
        plan = plan.rest
    yield from cut(plan, ranges_max, bytes_max)
