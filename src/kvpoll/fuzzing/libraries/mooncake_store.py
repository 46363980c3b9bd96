"""A stand-in for ``mooncake.store``.

Each client lends a segment, whose objects are lost when its process ends. An object exists once its
put has ended. A lookup or a get leases it for ``LEASE_S``. A put that finds no room evicts the
objects whose leases ended first, and fails if that is not enough. One that is larger than any
segment fails, and still starts a round of eviction.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

import numpy as np

from kvpoll.fuzzing.checks.memory import Ranges
from kvpoll.fuzzing.libraries.fabric import Fabric, Port, is_registered
from kvpoll.fuzzing.libraries.interface import (
    Behavior,
    interface,
    returns,
)
from kvpoll.fuzzing.virtual.kernel import running, switch_point

# Mooncake's error codes.
NO_AVAILABLE_HANDLE: Final = -200
INVALID_PARAMS: Final = -600
NOT_READY: Final = -703
NOT_FOUND: Final = -704
TRANSFER_FAIL: Final = -800
RPC_FAIL: Final = -900

LEASE_S: Final = 10.0
EVICTION_RATIO: Final = 0.05

Buffers = Sequence[Sequence[int]]
"""For each key, the addresses or the sizes of its parts."""


@dataclass
class _Object:
    """A stored value, in the segment of some client. is_complete: its put has ended."""

    data: ctypes.Array[ctypes.c_char]
    segment: Port
    leased_until_t: float
    is_complete: bool = False

    @property
    def is_evictable(self) -> bool:
        return self.is_complete and self.leased_until_t <= running.kernel.clock.now

    def parts(self, addresses: Sequence[int], sizes: Sequence[int]) -> Ranges:
        """Return rows of (the caller's address, the object's address, bytes)."""
        rows = []
        inside = ctypes.addressof(self.data)
        for address, size in zip(addresses, sizes, strict=False):
            rows.append([int(address), inside, int(size)])
            inside += int(size)
        return rows


@dataclass
class _Master:
    """The store's metadata service. segments: the capacity that each client lends, in bytes."""

    objects: dict[str, _Object] = field(default_factory=dict)
    segments: dict[Port, int] = field(default_factory=dict)

    def allocate(self, key: str, size: int) -> _Object | None:
        """Add an incomplete object, or return None if there is no room for it."""
        can_ever_fit = size <= max(self.segments.values(), default=0)
        while can_ever_fit:
            segment = self._segment_with_room(size)
            if segment is not None:
                data = ctypes.create_string_buffer(size)
                new = _Object(data, segment, leased_until_t=running.kernel.clock.now)
                return self.objects.setdefault(key, new)
            if not self._evict(1):
                break
        self._evict(math.ceil(EVICTION_RATIO * len(self.objects)))
        return None

    def lease(self, key: str) -> _Object | None:
        """Return a complete object, and protect it from eviction for a while."""
        stored = self.objects.get(key)
        if stored is None or not stored.is_complete:
            return None
        stored.leased_until_t = running.kernel.clock.now + LEASE_S
        return stored

    def _segment_with_room(self, size: int) -> Port | None:
        for segment, capacity in self.segments.items():
            inside = [stored for stored in self.objects.values() if stored.segment is segment]
            if size + sum(len(stored.data) for stored in inside) <= capacity:
                return segment
        return None

    def _evict(self, count: int) -> bool:
        """Remove up to so many objects without a lease, and return whether there were any."""
        evictable = [key for key, stored in self.objects.items() if stored.is_evictable]
        evictable.sort(key=lambda key: self.objects[key].leased_until_t)
        for key in evictable[:count]:
            del self.objects[key]
        return bool(evictable)


_masters: Final = WeakKeyDictionary[Fabric, _Master]()


class ReplicateConfig:
    """No setting changes what the stand-in does."""


def _fail_each_key(
    store: object, keys: Sequence[str], *arguments: object, **keywords: object
) -> list[int]:
    return [RPC_FAIL] * len(keys)


# As in Mooncake's real_client.cpp. These calls need an answer from the master.
_ASKS_MASTER: Final = Behavior(failure=returns(RPC_FAIL), waits_for_peer=True)
_ASKS_FOR_KEYS: Final = Behavior(failure=_fail_each_key, waits_for_peer=True)


@interface(
    {
        "setup": _ASKS_MASTER,
        "close": Behavior(waits_for_peer=True),
        "register_buffer": Behavior(failure=returns(INVALID_PARAMS)),
        "unregister_buffer": Behavior(failure=returns(INVALID_PARAMS)),
        "remove_all": _ASKS_MASTER,
        "batch_is_exist": _ASKS_FOR_KEYS,
        "batch_put_from_multi_buffers": _ASKS_FOR_KEYS,
        "batch_get_into_multi_buffers": _ASKS_FOR_KEYS,
    },
    is_cache=True,
)
class MooncakeDistributedStore:
    """One client. As in Mooncake, calls block, and a failure is a negative number for each key."""

    def setup(
        self,
        local_hostname: str,
        metadata_server: str,
        global_segment_size: int,
        *_: object,
        **kwargs: object,
    ) -> int:
        self._port = Port(is_cache=True)
        self._master = _masters.setdefault(self._port.fabric, _Master())
        if not self._port.set_up("init"):
            return INVALID_PARAMS
        self._master.segments[self._port] = global_segment_size
        self._port.process.at_exit[self.close] = None
        return 0

    def close(self) -> int:
        master = self._master
        master.segments.pop(self._port, None)
        master.objects = {
            key: stored
            for key, stored in master.objects.items()
            if stored.segment is not self._port
        }
        return 0

    def register_buffer(self, address: int, size: int) -> int:
        if not self._port.set_up("register"):
            return INVALID_PARAMS
        self._port.regions[address] = size
        return 0

    def unregister_buffer(self, address: int) -> int:
        return 0 if self._port.regions.pop(address, None) else INVALID_PARAMS

    def batch_is_exist(self, keys: Sequence[str]) -> list[int]:
        switch_point()
        return [1 if self._master.lease(key) else 0 for key in keys]

    def remove_all(self, force: bool = False) -> int:
        """Return how many objects were removed. force: also those with a lease."""
        objects = self._master.objects
        complete = [key for key, stored in objects.items() if stored.is_complete]
        removed = [key for key in complete if force or objects[key].is_evictable]
        for key in removed:
            del objects[key]
        return len(removed)

    def batch_put_from_multi_buffers(
        self, keys: Sequence[str], addresses: Buffers, sizes: Buffers, *_: object
    ) -> list[int]:
        """Return 0 or an error for each key. One that exists keeps its value, and gets 0."""
        master = self._master
        results = [0] * len(keys)
        allocated: dict[int, _Object] = {}
        for index, key in enumerate(keys):
            if key in master.objects:
                continue
            if new := master.allocate(key, int(sum(sizes[index]))):
                allocated[index] = new
            else:
                results[index] = NO_AVAILABLE_HANDLE
        for index, has_arrived in self._move(allocated, addresses, sizes, is_read=False).items():
            allocated[index].is_complete = has_arrived
            if not has_arrived:
                results[index] = TRANSFER_FAIL
                master.objects.pop(keys[index], None)
        return results

    def batch_get_into_multi_buffers(
        self, keys: Sequence[str], addresses: Buffers, sizes: Buffers
    ) -> list[int]:
        """Return the object's size or an error for each key."""
        results = [0] * len(keys)
        readable: dict[int, _Object] = {}
        for index, key in enumerate(keys):
            stored = self._master.lease(key)
            if stored is None:
                results[index] = NOT_READY if key in self._master.objects else NOT_FOUND
            elif len(stored.data) > sum(sizes[index]):
                results[index] = INVALID_PARAMS
            elif len(stored.data) < sum(sizes[index]):
                results[index] = TRANSFER_FAIL
            else:
                readable[index] = stored
        for index, has_arrived in self._move(readable, addresses, sizes, is_read=True).items():
            results[index] = len(readable[index].data) if has_arrived else TRANSFER_FAIL
        return results

    def _move(
        self, objects: dict[int, _Object], addresses: Buffers, sizes: Buffers, is_read: bool
    ) -> dict[int, bool]:
        """Transfer the objects of one call, and return which of them have arrived whole."""
        rows: Ranges = []
        rows_needed = {}  # For each object, how many of the call's rows must land.
        for index, stored in objects.items():
            rows += stored.parts(addresses[index], sizes[index])
            rows_needed[index] = len(rows)
        port = self._port
        if not rows or not is_registered(port.regions, np.array(rows)[:, [0, 2]]):
            return dict.fromkeys(objects, False)
        transfer = port.read(port, rows) if is_read else port.write(port, rows)
        transfer.wait()
        return {index: needed <= transfer.landed for index, needed in rows_needed.items()}
