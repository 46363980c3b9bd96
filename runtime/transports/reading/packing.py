"""Prefill packs many short pieces into a staging buffer, and offers that in their place.

The buffers are further regions of prefill's descriptor. So a packed offer is an ordinary one whose
source is dense, and decode reads a few long ranges and scatters them (``plans/parts.py``).

This is safe for the same reasons as an offer of pages:

* Only decode's own reads take bytes out of a buffer, and the path to each buffer is checked, as to
  any region. Its sample is a random number, since the buffers of two processes that have packed the
  same prompt are equal.
* A buffer is offered after its gather has ended, and kept until its offer has been answered or its
  write has failed. What decode reads later goes to a request that cannot succeed.

Nobody waits for a buffer that another peer holds. Without a free one, the pages are offered.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Final

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES
from kvpoll.runtime.transports.gpu.bounce import Bounce, Bounces
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.plans.compact import Grid
from kvpoll.runtime.transports.plans.parts import is_worth_staging, ranges_in_plane
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.reading.samples import Samples
from kvpoll.runtime.transports.writing.writer_thread import pause_s

PIECES_MIN: Final = 1024
"""Fewest pieces, over all planes, that are packed."""


class Packer:
    """The staging buffers of a prefill rank, as decode knows them. Any thread may use it.

    * regions, space: the registered memory, followed by the buffers.
    * reserved: how many buffers are left to staged writes, which would wait for one.
    """

    def __init__(self, bounces: Bounces, regions: Sequence[Region]) -> None:
        self._bounces = bounces
        self.reserved = 0
        self.buffers = bounces.allocate_all()
        self.regions = (*regions, *(each.region for each in self.buffers))
        self.space = Space.of(self.regions)
        starts = self.space.starts[len(regions) :].tolist()
        self._offsets = dict(zip(self.buffers, starts, strict=True))

    @property
    def buffer_bytes(self) -> int:
        """The most that is packed at once. The end of a buffer is for its sample."""
        return self._bounces.nbytes - SCRATCH_BYTES

    @property
    def has_free(self) -> bool:
        """Whether ``take`` would return a buffer now."""
        return len(self._bounces.free_among(self._offsets)) > self.reserved

    def pays_for(self, grid: Grid) -> bool:
        """Return whether a grid has many short pieces here. Decode deals with its own side."""
        _, on_device = self.space.place_of(grid.source.planes.item(0))
        if not grid.is_even or grid.ranges < PIECES_MIN or on_device != self.space.has_device:
            return False
        pieces = ranges_in_plane(grid.source, grid.nbytes)
        are_many = pieces * len(grid.source.planes) >= PIECES_MIN
        return are_many and is_worth_staging(grid, pieces, after=1, on_device=on_device)

    def take(self, user: object) -> Bounce | None:
        """Return a buffer, which must be given back; or None if all are in use."""
        return self._bounces.take_among(self._offsets, user, self.reserved)

    def pack(self, grid: Grid, buffer: Bounce) -> Grid:
        """Gather a grid's source, wait for that, and return the grid to offer."""
        began_s = clock.wall_s()
        has_ended = buffer.start_staging(grid.gathered(), scatters=False)
        while not has_ended():
            time.sleep(pause_s(began_s))
        return grid.scattered(self._offsets[buffer])

    def sample(self, buffer: Bounce) -> Samples:
        """Put a new random number into a buffer that has been taken, for decode to read back."""
        number = os.urandom(SCRATCH_BYTES)
        buffer.put_at_end(number)
        return Samples([self._offsets[buffer] + self.buffer_bytes], [len(number)], number)
