"""A stand-in for ``mooncake.engine``, with peer-to-peer handshakes."""

from __future__ import annotations

import itertools
import os
import weakref
from collections.abc import Sequence
from typing import Final

import numpy as np

from kvpoll.fuzzing.checks.memory import Ranges
from kvpoll.fuzzing.libraries.fabric import Port, Rows, Transfer, is_registered
from kvpoll.fuzzing.libraries.interface import (
    BLOCKS,
    LOCAL,
    Behavior,
    interface,
    returns,
)
from kvpoll.fuzzing.virtual.kernel import polled, running, wait

# Mooncake's return values.
OK: Final = 0
FAILED: Final = -1
NOT_REGISTERED: Final = -3
OVERLAPPED: Final = -7
NO_BATCH: Final = 0

TIMEOUT_S: Final = 30
TIMEOUT_MIN_S: Final = 5

Numbers = Sequence[int]


def ranges_of(rows: Rows, is_read: bool) -> Ranges:
    """Convert rows of (local address, remote address, bytes) to (source, target, bytes)."""
    columns = [1, 0, 2] if is_read else [0, 1, 2]
    return list(rows[:, columns].tolist())


# As in Mooncake's transfer_engine_py.cpp. A call that submits a batch first opens the peer's
# segment, and returns the batch number 0 if it fails.
_FAILS: Final = Behavior(failure=returns(FAILED))
_ASKS_PEER: Final = Behavior(failure=returns(FAILED), waits_for_peer=True)
_SUBMITS: Final = Behavior(failure=returns(NO_BATCH), waits_for_peer=True)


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
    """One engine. As in Mooncake, failures are return values, and a transfer outlasts a timeout.

    A subclass for the real library overrides ``_listen``, ``_register``, ``_unregister`` and
    ``_post``.
    """

    def initialize(self, *arguments: object) -> int:
        self._open(*arguments)
        if not self._port.set_up("init"):
            self._port.close()
            return FAILED
        return OK

    def _open(self, *arguments: object) -> None:
        self._port = Port(name=str(self._listen(*arguments)))
        timeout_s = int(os.environ.get("MC_TRANSFER_TIMEOUT", TIMEOUT_S))
        self._timeout_s = max(TIMEOUT_MIN_S, timeout_s)
        self._connected: set[Port] = set()
        self._batches: dict[int, Transfer] = {}
        self._batch_numbers = itertools.count(1)
        weakref.finalize(self, self._port.close)

    def _listen(self, *arguments: object) -> int:
        """Return the RPC port, which also names the engine in the fabric."""
        return next(running.kernel.ports)

    def get_rpc_port(self) -> int:
        return int(self._port.name)

    # -- memory

    def register_memory(self, buffer_addr: int, capacity: int, location: str = "*") -> int:
        if not self._port.is_open or not self._port.set_up("register"):
            return FAILED
        return self._register(buffer_addr, capacity)

    def _register(self, address: int, size: int) -> int:
        for start, length in self._port.regions.items():
            if start < address + size and address < start + length:
                return OVERLAPPED
        self._port.regions[address] = size
        return OK

    def unregister_memory(self, address: int) -> int:
        return self._unregister(address)

    def _unregister(self, address: int) -> int:
        return NOT_REGISTERED if self._port.regions.pop(address, None) is None else OK

    def batch_register_memory(
        self, buffer_addresses: list[int], capacities: list[int], location: str = "*"
    ) -> int:
        return min(map(self.register_memory, buffer_addresses, capacities), default=OK)

    def batch_unregister_memory(self, addresses: list[int]) -> int:
        return min(map(self.unregister_memory, addresses), default=OK)

    # -- peers

    def send_probe(self, peer_server_name: str) -> int:
        peer = self._connect(peer_server_name)
        return OK if peer and peer.is_open else FAILED

    def _connect(self, session: str) -> Port | None:
        """Return the peer of a session "host:port". A connection is kept even if the peer dies."""
        peer = self._port.find(session.rpartition(":")[2])
        if peer is None or peer in self._connected:
            return peer
        if not peer.is_open or not self._port.connect(peer):
            return None
        self._connected.add(peer)
        return peer

    # -- transfers

    def batch_transfer_async_write(
        self, session: str, local: Numbers, remote: Numbers, lengths: Numbers
    ) -> int:
        return self._submit(session, local, remote, lengths, is_read=False)

    def batch_transfer_async_read(
        self, session: str, local: Numbers, remote: Numbers, lengths: Numbers
    ) -> int:
        return self._submit(session, local, remote, lengths, is_read=True)

    def batch_transfer_sync_write(
        self, session: str, local: Numbers, remote: Numbers, lengths: Numbers
    ) -> int:
        return self._finish(self._submit(session, local, remote, lengths, is_read=False))

    def batch_transfer_sync_read(
        self, session: str, local: Numbers, remote: Numbers, lengths: Numbers
    ) -> int:
        return self._finish(self._submit(session, local, remote, lengths, is_read=True))

    def transfer_sync_write(self, session: str, local: int, remote: int, length: int) -> int:
        return self._finish(self._submit(session, [local], [remote], [length], is_read=False))

    def transfer_sync_read(self, session: str, local: int, remote: int, length: int) -> int:
        return self._finish(self._submit(session, [local], [remote], [length], is_read=True))

    def get_batch_transfer_status(self, numbers: list[int]) -> int:
        batches = [self._batches.pop(number) for number in numbers]
        signals = [batch.changed for batch in batches]
        wait(lambda: all(batch.is_ok is not None for batch in batches), signals, self._timeout_s)
        return OK if all(batch.is_ok for batch in batches) else FAILED

    def transfer_check_status(self, number: int) -> int:
        """Return 0 while a batch is in progress, and then 1 or FAILED."""
        polled()
        is_ok = self._batches[number].is_ok
        if is_ok is None:
            return 0
        return 1 if is_ok else FAILED

    def _submit(
        self, session: str, local: Numbers, remote: Numbers, lengths: Numbers, is_read: bool
    ) -> int:
        """Return the number of the new batch, or NO_BATCH."""
        peer = self._connect(session)
        if peer is None or not len(local) == len(remote) == len(lengths):
            return NO_BATCH
        transfer = self._post(peer, np.array([local, remote, lengths], int).T, is_read)
        if transfer is None:
            return NO_BATCH
        number = next(self._batch_numbers)
        self._batches[number] = transfer
        return number

    def _post(self, peer: Port, rows: Rows, is_read: bool) -> Transfer | None:
        """Post rows of (local address, remote address, bytes), if all of that is registered."""
        if not is_registered(self._port.regions, rows[:, [0, 2]]):
            return None
        if not is_registered(peer.regions, rows[:, [1, 2]]):
            return None
        post = self._port.read if is_read else self._port.write
        return post(peer, rows.tolist())

    def _finish(self, number: int) -> int:
        return FAILED if number == NO_BATCH else self.get_batch_transfer_status([number])
