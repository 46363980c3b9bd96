"""Bounce buffers: a bounded amount of memory through which ranges pass that cannot be moved where
they lie.

GPU memory reaches a socket through pinned host memory. For NIXL and Mooncake many small slices
become one long range in a buffer of the same kind as the pages, so GPU memory stays on the GPU.
Copies on a GPU run on a stream of their own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from weakref import WeakSet

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.gpu import cuda_device
from kvpoll.runtime.transports.gpu.cuda_device import Wait, copy_ranges
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import Copies, Region
from kvpoll.runtime.transports.plans.compact import CompactPlan, Grid, Placed, Staging
from kvpoll.runtime.transports.plans.memcpy import ADDRESSES, copy
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, cut
from kvpoll.runtime.transports.plans.whole import WholePlan

BOUNCE_BYTES: Final = 4 << 20
BUFFERS_MAX: Final = 8
TOTAL_BYTES_MAX: Final = 128 << 20
"""The default size of a buffer, and the limits of all buffers together."""

STUCK_S: Final = 0.5
"""A buffer that is held for this long counts as stuck with a sick peer."""


class Bounces:
    """The buffers of one transport, made when first needed. Safe to use from any thread.

    regions: the transport's memory. is_pinned: the buffers for GPU memory are on the host, and not
        on the GPU.
    nbytes: of each buffer. taken_s: when one was last taken.
    """

    def __init__(
        self, regions: Sequence[Region], is_pinned: bool = True, nbytes: int = BOUNCE_BYTES
    ) -> None:
        self.on_device = np.array([region.kind == "cuda" for region in regions])
        self.device = cuda_device.device_of(regions)
        self.mapped = [] if self.device is None else self.device.own(regions)
        self.strided = None if self.device is None else StridedCopies(self.device, self.mapped)
        self.is_pinned, self.nbytes, self.taken_s = is_pinned, nbytes, 0.0
        self._free: list[Bounce] = []
        self._count = min(BUFFERS_MAX, TOTAL_BYTES_MAX // nbytes)
        self._slots = threading.Semaphore(self._count)
        self._lent: dict[Bounce, tuple[object, float]] = {}  # to whom, and since when
        self._spares = 0
        self._lock = threading.RLock()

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

    def take(self, user: object = None) -> Bounce | None:
        """A buffer, to be given back; None if all are in use.

        For each buffer that is stuck, other users get a spare one, up to twice the usual number in
        all.
        """
        with self._lock:
            now_s = clock.wall_s()
            stuck = [its for its, since_s in self._lent.values() if now_s > since_s + STUCK_S]
            if not self._slots.acquire(blocking=False):
                if user in stuck or self._spares >= min(len(stuck), self._count):
                    return None
                self._spares += 1
        bounce = self._next()
        with self._lock:
            self._lent[bounce] = user, now_s
        return bounce

    def _next(self) -> Bounce:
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
        """The buffer is free again."""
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
    """One buffer. Ranges lie in it end to end. known_to: the agents with which it is registered."""

    def __init__(self, owner: Bounces, nbytes: int) -> None:
        self._owner = owner
        self.known_to: WeakSet[Any] = WeakSet()
        self._staged = (
            None if owner.device is None else owner.device.buffers(nbytes, owner.is_pinned)
        )
        if self._staged is None:
            memory = np.empty(nbytes, np.uint8)
            self.region = Region(memory.ctypes.data, nbytes, "host", memory)
        elif owner.is_pinned:
            self.region = Region(self._staged.pinned.data_ptr(), nbytes, "host", self._staged)
        else:
            self.region = Region(
                self._staged.scratch.data_ptr(), nbytes, "cuda", self._staged.scratch
            )

    def give_back(self) -> None:
        """Return the buffer to its owner."""
        self._owner.give_back(self)

    def start_staging(self, staging: Staging, scatters: bool) -> Callable[[], bool]:
        """Start to copy slices into the buffer, or out of it. The result tells whether that has
        ended.
        """
        if self._owner.strided is not None and self._staged is not None:
            return self._owner.strided.start(staging, self._staged.scratch, scatters)
        pool, buffer = staging.pool.starts(), staging.buffer.starts() + self.region.address
        source, target = (buffer, pool) if scatters else (pool, buffer)
        copy(Copies(source, target, np.full(len(pool), staging.nbytes)), ADDRESSES, ADDRESSES, True)
        return lambda: True

    def start_copy(self, part: Plan | Placed, gathers: bool) -> Wait:
        """Start to copy a part's source into this pinned buffer, or the buffer into its target.

        The result finishes the copy, and must be called before the buffer is used again or given
        back.
        """
        owner, staged = self._owner, self._staged
        assert owner.device is not None and owner.strided is not None and staged is not None
        start = owner.device.start_download if gathers else owner.device.start_upload
        if isinstance(part, Placed):
            kernels = partial(
                owner.strided.launch, part.staging(gathers), staged.scratch, not gathers
            )
            return start(kernels, staged, part.total)
        addresses, regions = (
            (part.source, part.source_region) if gathers else (part.target, part.target_region)
        )
        offsets, on_device, turn = (
            np.cumsum(part.nbytes) - part.nbytes,
            owner.on_device[regions],
            1 if gathers else -1,
        )
        places = offsets + np.where(on_device, staged.scratch.data_ptr(), self.region.address)
        (source, target), (here, there) = (
            [addresses, places][::turn],
            [regions, np.zeros_like(regions)][::turn],
        )
        ranges = Plan(source, target, part.nbytes, here, there)
        remote, local = (
            ranges.pick(np.flatnonzero(on_device)),
            ranges.pick(np.flatnonzero(~on_device)),
        )
        tensors = [[each.tensor for each in owner.mapped], [staged.scratch]][::turn]
        wait = (
            start(partial(copy_ranges, remote, *tensors), staged, part.total)
            if on_device.any()
            else None
        )

        def finish() -> None:
            if wait is not None:
                wait()
            copy(Copies(local.source, local.target, local.nbytes), ADDRESSES, ADDRESSES, True)

        return finish


def is_strided(grid: Grid) -> bool:
    """Whether a grid's slices are evenly spaced, and each of its pages fits into a
    bounce buffer.
    """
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
    """Cut a plan. Grids between the marked regions stay page lists, and everything else is listed
    range by range.
    """
    plan = plan.in_python if isinstance(plan, WholePlan) else plan
    for placed in plan.grids if isinstance(plan, CompactPlan) else ():
        is_kept = sources[placed.source_region].all() and targets[placed.target_region].all()
        # for one message
        is_short = len(placed.grid.source.planes) + len(placed.grid.source.slices) < ranges_max // 2
        if is_kept and is_short and is_strided(placed.grid):
            yield from placed.blocks(bytes_max, ranges_max)
        else:
            yield from cut(placed, ranges_max, bytes_max)
    yield from cut(plan.rest if isinstance(plan, CompactPlan) else plan, ranges_max, bytes_max)
