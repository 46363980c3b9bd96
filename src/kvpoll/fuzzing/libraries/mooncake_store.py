"""A stand-in for ``mooncake.store``. Each client lends a segment, whose objects are lost when its
process ends.

An object exists once its put has ended. A lookup or a get leases it for ``LEASE_S``. A put that
finds no room evicts the objects whose leases ended first, and fails if that is not enough. One that
is larger than any segment fails, and still starts a round of eviction.
"""

from __future__ import annotations

import ctypes
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakKeyDictionary

import numpy as np

from kvpoll.fuzzing.libraries.fabric import Fabric, Port, Ranges, is_registered
from kvpoll.fuzzing.libraries.interface import (
    Behavior,
    interface,
    returns,
)
from kvpoll.fuzzing.virtual.kernel import running, switch_point

NO_AVAILABLE_HANDLE, INVALID_PARAMS, NOT_READY, NOT_FOUND, TRANSFER_FAIL = (
    -200,
    -600,
    -703,
    -704,
    -800,
)
RPC_FAIL: Final = -900
LEASE_S: Final = 10.0
EVICTION_RATIO: Final = 0.05

Buffers = Sequence[Sequence[int]]
"""For each key, the addresses or the sizes of its parts."""


@dataclass
class _Object:
    data: ctypes.Array[ctypes.c_char]
    segment: Port
    leased_t: float
    is_complete: bool = False

    def parts(self, addresses: Sequence[int], sizes: Sequence[int]) -> Ranges:
        """Rows of (the caller's address, the object's address, bytes)."""
        starts = itertools.accumulate(map(int, sizes), initial=ctypes.addressof(self.data))
        return [
            [int(at), start, int(size)]
            for at, start, size in zip(addresses, starts, sizes, strict=False)
        ]


@dataclass
class _Master:
    objects: dict[str, _Object] = field(default_factory=dict)
    segments: dict[Port, int] = field(default_factory=dict)

    def allocate(self, key: str, size: int) -> _Object | None:
        now, objects = running.kernel.clock.now, self.objects
        while size <= max(self.segments.values(), default=0):
            for segment, capacity in self.segments.items():
                if (
                    size
                    + sum(len(each.data) for each in objects.values() if each.segment is segment)
                    <= capacity
                ):
                    return objects.setdefault(
                        key, _Object(ctypes.create_string_buffer(size), segment, now)
                    )
            if not self._evict(1):
                break
        self._evict(math.ceil(EVICTION_RATIO * len(objects)))
        return None

    def _evict(self, count: int) -> bool:
        """Remove up to so many objects without a lease. Returns whether there was any."""
        now, objects = running.kernel.clock.now, self.objects
        idle = [key for key, each in objects.items() if each.is_complete and each.leased_t <= now]
        for key in sorted(idle, key=lambda key: objects[key].leased_t)[:count]:
            del objects[key]
        return bool(idle)

    def lease(self, key: str) -> _Object | None:
        if (found := self.objects.get(key)) and found.is_complete:
            found.leased_t = running.kernel.clock.now + LEASE_S
            return found
        return None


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
        *_: Any,
        **more: Any,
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
            key: each for key, each in master.objects.items() if each.segment is not self._port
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
        return [int(self._master.lease(key) is not None) for key in keys]

    def remove_all(self, force: bool = False) -> int:
        objects, now = self._master.objects, running.kernel.clock.now
        removed = [
            key
            for key, each in objects.items()
            if each.is_complete and (force or each.leased_t <= now)
        ]
        return len([objects.pop(key) for key in removed])

    def batch_put_from_multi_buffers(
        self, keys: Sequence[str], addresses: Buffers, sizes: Buffers, *_: Any
    ) -> list[int]:
        """A key that exists keeps its value, and counts as stored."""
        master, results, new = self._master, [0] * len(keys), dict[int, _Object]()
        for index, key in enumerate(keys):
            if key not in master.objects:
                if made := master.allocate(key, int(sum(sizes[index]))):
                    new[index] = made
                else:
                    results[index] = NO_AVAILABLE_HANDLE
        for index, is_ok in self._move(new, addresses, sizes, is_read=False).items():
            new[index].is_complete = is_ok
            if not is_ok:
                results[index] = TRANSFER_FAIL
                master.objects.pop(keys[index], None)
        return results

    def batch_get_into_multi_buffers(
        self, keys: Sequence[str], addresses: Buffers, sizes: Buffers
    ) -> list[int]:
        """Returns the bytes of each object."""
        results, found = [INVALID_PARAMS] * len(keys), dict[int, _Object]()
        for index, key in enumerate(keys):
            if (stored := self._master.lease(key)) is None:
                results[index] = NOT_READY if key in self._master.objects else NOT_FOUND
            elif len(stored.data) == sum(sizes[index]):
                found[index] = stored
            elif len(stored.data) < sum(sizes[index]):
                results[index] = TRANSFER_FAIL
        for index, is_ok in self._move(found, addresses, sizes, is_read=True).items():
            results[index] = len(found[index].data) if is_ok else TRANSFER_FAIL
        return results

    def _move(
        self, objects: dict[int, _Object], addresses: Buffers, sizes: Buffers, is_read: bool
    ) -> dict[int, bool]:
        """Transfer the objects of one call, and return which of them have arrived whole."""
        parts = {
            index: each.parts(addresses[index], sizes[index]) for index, each in objects.items()
        }
        rows, port = [row for each in parts.values() for row in each], self._port
        if not rows or not is_registered(port.regions, np.array(rows)[:, ::2]):
            return dict.fromkeys(parts, False)
        transfer = port.read(port, rows) if is_read else port.write(port, rows)
        transfer.wait()
        ends = itertools.accumulate(map(len, parts.values()))
        return {index: end <= transfer.landed for index, end in zip(parts, ends, strict=True)}
