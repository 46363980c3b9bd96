"""NIXL's prepared descriptor lists. A transfer then names its pages by index, in half the CPU time
of addresses.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.runtime.transports.plans.compact import Lattice
from kvpoll.runtime.transports.plans.memcpy import sums
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.runtime.transports.writing.posting import Places
from kvpoll.spec.bounded import put_newest

LISTS_MAX: Final = 256


class Prepared(NamedTuple):
    """A list with one slice of each page of some planes. firsts: where each plane begins in it."""

    handle: Any
    firsts: Integers

    def indices(self, lattice: Lattice, planes: slice) -> Any:
        """Where a lattice's pages of these planes are in the list."""
        return sums(self.firsts[planes], lattice.pages, as_list=False)


class Lists:
    """The lists for the regions of one agent, whose name is "" for this process.

    They keep the local agent alive, and are invalid once the remote one has been removed.
    """

    def __init__(self, name: str, regions: Places, device: int) -> None:
        self._name, self._regions, self._device = name, regions, device
        self._made: dict[tuple[bytes, int, int, int], Prepared | None] = {}

    def find(self, agent: Any, lattice: Lattice, nbytes: int, memory: str) -> Prepared | None:
        """The list for a lattice with one slice; None if this release of NIXL has no
        strided lists.
        """
        key = lattice.planes.tobytes(), int(lattice.slices[0]), lattice.stride, nbytes
        if key not in self._made:
            put_newest(self._made, key, self._prepare(agent, lattice, nbytes, memory), LISTS_MAX)
        return self._made[key]

    def _prepare(self, agent: Any, lattice: Lattice, nbytes: int, memory: str) -> Prepared | None:
        starts, (firsts, sizes) = (
            lattice.planes + lattice.slices[0],
            np.array(sorted(self._regions)).T,
        )
        ends = np.maximum.accumulate(firsts + sizes)[
            np.searchsorted(firsts, starts, side="right") - 1
        ]
        pages = (int((ends - starts).min()) - nbytes) // lattice.stride + 1
        if not 0 < pages * len(starts) < 1 << 31 or not hasattr(type(agent), "prep_xfer_dlist"):
            return None
        rows = [
            (at, nbytes, self._device if memory == "VRAM" else 0, lattice.stride, pages)
            for at in starts.tolist()
        ]
        try:
            return Prepared(
                agent.prep_xfer_dlist(self._name, np.array(rows, np.uint64), memory),
                np.arange(len(rows)) * pages,
            )
        except Exception:  # any other cause also fails the transfer by addresses, which reports it
            return None
