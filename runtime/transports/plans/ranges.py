"""Offset spaces of registered regions.

Plans and the protocol use offsets (``interface.py``); libraries and kernels need addresses. Every
range is checked against the registered regions, because not every library does: Mooncake over tcp
accepts an unregistered local address, and sends whatever is there.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.transports.interface import Offsets, Region

Integers = NDArray[np.int64]

LOCATED_MAX: Final = 256
PLANES_KEPT_MAX: Final = 1024
"""Most sets of planes whose places a space caches, and most planes in such a set."""


class BadRange(ValueError):
    """A copy that may not be made. The message is one line and names the first such range."""


class Located(NamedTuple):
    """The address and the region of some planes.

    kinds: for the kinds of memory among them, whether it is on a GPU.
    """

    addresses: Integers
    regions: Integers
    kinds: frozenset[bool]


class Space:
    """Regions of ``sizes[i]`` bytes at ``addresses[i]``, end to end in the order registered.

    Without ``addresses``, as for a peer over tcp or shm, each address equals its offset. NIXL and
    Mooncake need the peer's real addresses.

    on_device: the indices of the regions that are on a GPU. The attribute is a mask.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        addresses: Sequence[int] | None = None,
        on_device: Collection[int] = (),
    ) -> None:
        self.sizes: Integers = np.array(sizes, np.int64)
        self.ends: Integers = np.cumsum(self.sizes)
        self.starts: Integers = self.ends - self.sizes
        self.addresses: Integers = (
            self.starts if addresses is None else np.array(addresses, np.int64)
        )
        marked = set(on_device)
        self.on_device = np.array([index in marked for index in range(len(sizes))], np.bool_)
        self.has_device = bool(self.on_device.any())
        # This is the form that ``_memcpy.c`` reads.
        self.table = np.stack((self.starts, self.ends, self.addresses), 1).tobytes()
        self._starts: list[int] = self.starts.tolist()
        self._located: dict[bytes, Located] = {}

    @classmethod
    def of(cls, regions: Sequence[Region]) -> Space:
        """Return the space of these regions of this process."""
        return cls(
            sizes=[each.nbytes for each in regions],
            addresses=[each.address for each in regions],
            on_device=[index for index, each in enumerate(regions) if each.kind == "cuda"],
        )

    @property
    def total(self) -> int:
        """Length of the offset space in bytes."""
        return int(self.sizes.sum())

    def regions_of(self, side: str, offsets: Offsets, nbytes: Integers) -> Integers:
        """Return the index of each range's region. Raises BadRange unless each lies within one.

        side: "source" or "target", for the message.
        """
        if len(self.sizes) == 0:
            raise BadRange(f"the {side} has registered no memory")
        empty = nbytes <= 0
        if empty.any():
            first = int(np.argmax(empty))
            raise BadRange(
                f"range {first} has {int(nbytes[first])} bytes; each must have 1 or more"
            )
        region = np.searchsorted(self.starts, offsets, side="right") - 1
        # Compared by subtraction: offset + nbytes could overflow.
        outside = (offsets < 0) | (offsets > self.ends[region] - nbytes)
        if outside.any():
            first = int(np.argmax(outside))
            raise BadRange(
                f"range {first} of the {side} ({int(nbytes[first])} bytes at offset "
                f"{int(offsets[first])}) is in no registered region ({len(self.sizes)} regions, "
                f"{self.total} bytes)"
            )
        return region

    def addresses_of(self, offsets: Offsets, regions: Integers) -> Integers:
        """Addresses of offsets that lie in these regions, int64[n]."""
        return offsets + (self.addresses - self.starts)[regions]

    def place_of(self, offset: int) -> tuple[int, bool]:
        """Return the address of a checked offset, and whether it is on a GPU."""
        region = bisect_right(self._starts, offset) - 1
        address = self.addresses.item(region) + offset - self._starts[region]
        return address, self.on_device.item(region)

    def locate(self, planes: Offsets) -> Located:
        """Return where the planes of a checked lattice are. Any thread may ask.

        A peer's writes have the same planes again and again. So the answer is cached, which also
        saves calls of numpy that release the GIL.
        """
        key = planes.tobytes()
        found = self._located.get(key)
        if found is None:
            regions = np.searchsorted(self.starts, planes, side="right") - 1
            kinds = frozenset(self.on_device[regions].tolist())
            found = Located(self.addresses_of(planes, regions), regions, kinds)
            if len(self._located) >= LOCATED_MAX:
                self._located = {}
            if len(planes) <= PLANES_KEPT_MAX:
                self._located[key] = found
        return found


def as_bytes(array: NDArray[np.integer]) -> bytes:
    """An array's bytes, without a copy if ``np.frombuffer`` has made it from them."""
    base: object = array.base
    is_whole = isinstance(base, bytes) and len(base) == array.nbytes and array.flags.c_contiguous
    return cast(bytes, base) if is_whole else array.tobytes()
