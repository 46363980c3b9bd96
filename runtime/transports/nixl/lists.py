"""NIXL's prepared descriptor lists.

With one, a transfer names its pages by index, which takes half the CPU time of addresses.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.plans.compact import Lattice
from kvpoll.runtime.transports.plans.memcpy import sums
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.runtime.transports.writing.descriptors import Places
from kvpoll.spec.bounded import put_newest

LISTS_MAX: Final = 256
"""Most prepared lists to keep for one agent."""


class Prepared(NamedTuple):
    """A list with one slice of each page of some planes. firsts: where each plane begins in it."""

    handle: object
    firsts: Integers

    def indices(self, lattice: Lattice, planes: slice) -> Any:
        """Return the int32 indices of a lattice's pages in these planes."""
        return sums(self.firsts[planes], lattice.pages, as_list=False)


class Lists:
    """The lists for the regions of one agent, whose name is "" for this process.

    They keep the local agent alive, and are invalid once the remote one has been removed.
    """

    def __init__(self, name: str, regions: Places, device: int) -> None:
        self._name = name
        self._regions = regions
        self._device = device
        self._made: dict[tuple[bytes, int, int, int], Prepared | None] = {}

    def find(self, agent: Any, lattice: Lattice, nbytes: int, memory: str) -> Prepared | None:
        """Return the list for a lattice with one slice, or None if NIXL cannot prepare it."""
        key = lattice.planes.tobytes(), int(lattice.slices[0]), lattice.stride, nbytes
        if key not in self._made:
            put_newest(self._made, key, self._prepare(agent, lattice, nbytes, memory), LISTS_MAX)
        return self._made[key]

    def _prepare(self, agent: Any, lattice: Lattice, nbytes: int, memory: str) -> Prepared | None:
        """List as many pages of each plane as lie in registered memory in all planes."""
        plane_starts = lattice.planes + lattice.slices[0]
        region_starts, region_sizes = np.array(sorted(self._regions)).T
        # Regions may overlap, so the last one that starts before a plane need not reach furthest.
        furthest_ends = np.maximum.accumulate(region_starts + region_sizes)
        regions = np.searchsorted(region_starts, plane_starts, side="right") - 1
        shortest_plane_bytes = int((furthest_ends[regions] - plane_starts).min())
        pages = (shortest_plane_bytes - nbytes) // lattice.stride + 1
        fits_int32 = 0 < pages * len(plane_starts) < 1 << 31
        if not fits_int32 or not hasattr(type(agent), "prep_xfer_dlist"):
            return None
        device = self._device if memory == "VRAM" else 0
        rows = [(start, nbytes, device, lattice.stride, pages) for start in plane_starts.tolist()]
        try:
            handle = agent.prep_xfer_dlist(self._name, np.array(rows, np.uint64), memory)
        except Exception:
            # An older NIXL has no strided lists. Any other cause also fails the transfer by
            # addresses, which reports it.
            return None
        return Prepared(handle=handle, firsts=np.arange(len(rows)) * pages)
