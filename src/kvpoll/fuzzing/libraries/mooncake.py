"""A stand-in for ``mooncake.engine``, with peer-to-peer handshakes."""

from __future__ import annotations

import itertools
import os
import weakref
from functools import partialmethod
from typing import Any, Final

import numpy as np

from kvpoll.fuzzing.libraries.fabric import Port, Ranges, Transfer, is_registered
from kvpoll.fuzzing.libraries.interface import (
    BLOCKS,
    LOCAL,
    Behavior,
    interface,
    returns,
)
from kvpoll.fuzzing.virtual.kernel import polled, running, wait

FAILED, NOT_REGISTERED, OVERLAPPED = -1, -3, -7
TIMEOUT_S: Final = 30


def ranges_of(rows: Any, is_read: bool) -> Ranges:
    """Convert rows of (local address, remote address, bytes)."""
    return list((rows[:, [1, 0, 2]] if is_read else rows).tolist())


# As in Mooncake's transfer_engine_py.cpp. A call that submits a batch first opens the peer's
# segment, and returns the batch number 0 if it fails.
_FAILS: Final = Behavior(failure=returns(FAILED))
_ASKS_PEER: Final = Behavior(failure=returns(FAILED), waits_for_peer=True)
_SUBMITS: Final = Behavior(failure=returns(0), waits_for_peer=True)


def _fail_to_initialize(engine: TransferEngine, *arguments: object) -> int:
    """Leave an engine that can still be called, because a caller may ignore the result."""
    engine._open(*arguments)
    engine._port.close()
    return FAILED


@interface(
    {
        "initialize": Behavior(failure=_fail_to_initialize),
        "get_rpc_port": LOCAL,
        "register_memory": _FAILS,
        "unregister_memory": _FAILS,
        "batch_register_memory": _FAILS,
        "batch_unregister_memory": _FAILS,
        "send_probe": _ASKS_PEER,
        "transfer_sync_write": _ASKS_PEER,
        "transfer_sync_read": _ASKS_PEER,
        "batch_transfer_sync_write": _ASKS_PEER,
        "batch_transfer_sync_read": _ASKS_PEER,
        "batch_transfer_async_write": _SUBMITS,
        "batch_transfer_async_read": _SUBMITS,
        "get_batch_transfer_status": Behavior(waits_for_peer=True),
        "transfer_check_status": BLOCKS,
    }
)
class TransferEngine:
    """One engine. As in Mooncake, failures are return values, and a transfer goes on after its call
    has timed out.
    """

    def _open(self, *arguments: Any) -> None:
        self._port = Port(str(self._listen(*arguments)))
        self._timeout_s = max(5, int(os.environ.get("MC_TRANSFER_TIMEOUT", TIMEOUT_S)))
        self._connected: set[Port] = set()
        self._batches: dict[int, Transfer] = {}
        self._numbers = itertools.count(1)
        weakref.finalize(self, self._port.close)

    def initialize(self, *arguments: Any) -> int:
        self._open(*arguments)
        if not self._port.set_up("init"):
            self._port.close()
            return FAILED
        return 0

    def _listen(self, *arguments: Any) -> int:
        return next(running.kernel.ports)

    def get_rpc_port(self) -> int:
        return int(self._port.name)

    def register_memory(self, buffer_addr: int, capacity: int, location: str = "*") -> int:
        return (
            self._register(buffer_addr, capacity)
            if self._port.is_open and self._port.set_up("register")
            else FAILED
        )

    def _register(self, address: int, size: int) -> int:
        regions = self._port.regions
        if any(
            start < address + size and address < start + length for start, length in regions.items()
        ):
            return OVERLAPPED
        regions[address] = size
        return 0

    def unregister_memory(self, address: int) -> int:
        return self._unregister(address)

    def _unregister(self, address: int) -> int:
        return NOT_REGISTERED if self._port.regions.pop(address, None) is None else 0

    def batch_register_memory(
        self, buffer_addresses: list[int], capacities: list[int], location: str = "*"
    ) -> int:
        return min(map(self.register_memory, buffer_addresses, capacities), default=0)

    def batch_unregister_memory(self, addresses: list[int]) -> int:
        return min(map(self.unregister_memory, addresses), default=0)

    def send_probe(self, peer_server_name: str) -> int:
        return 0 if (peer := self._peer(peer_server_name)) and peer.is_open else FAILED

    def _peer(self, session: str) -> Port | None:
        peer = self._port.find(session.rpartition(":")[2])
        if peer is None or not (
            peer in self._connected or (peer.is_open and self._port.connect(peer))
        ):
            return None
        self._connected.add(peer)
        return peer

    def _submit(self, is_read: bool, session: str, ours: Any, theirs: Any, lengths: Any) -> int:
        """Returns the number of the batch, or 0."""
        if (peer := self._peer(session)) is None or not len(ours) == len(theirs) == len(lengths):
            return 0
        if (
            transfer := self._post(peer, np.array([ours, theirs, lengths], int).T, is_read)
        ) is None:
            return 0
        self._batches[number := next(self._numbers)] = transfer
        return number

    def _post(self, peer: Port, rows: Any, is_read: bool) -> Transfer | None:
        if is_registered(self._port.regions, rows[:, ::2]) and is_registered(
            peer.regions, rows[:, 1:]
        ):
            return (self._port.read if is_read else self._port.write)(peer, rows.tolist())
        return None

    def get_batch_transfer_status(self, numbers: list[int]) -> int:
        batches = [self._batches.pop(number) for number in numbers]
        wait(
            lambda: all(each.is_ok is not None for each in batches),
            [each.changed for each in batches],
            self._timeout_s,
        )
        return 0 if all(each.is_ok for each in batches) else FAILED

    def transfer_check_status(self, number: int) -> int:
        polled()
        return {None: 0, True: 1, False: FAILED}[self._batches[number].is_ok]

    def _batch(self, is_read: bool, session: str, ours: Any, theirs: Any, lengths: Any) -> int:
        number = self._submit(is_read, session, ours, theirs, lengths)
        return self.get_batch_transfer_status([number]) if number else FAILED

    def _single(self, is_read: bool, session: str, ours: int, theirs: int, length: int) -> int:
        return self._batch(is_read, session, [ours], [theirs], [length])

    batch_transfer_async_write, batch_transfer_async_read = (
        partialmethod(_submit, False),
        partialmethod(_submit, True),
    )
    batch_transfer_sync_write, batch_transfer_sync_read = (
        partialmethod(_batch, False),
        partialmethod(_batch, True),
    )
    transfer_sync_write, transfer_sync_read = (
        partialmethod(_single, False),
        partialmethod(_single, True),
    )
