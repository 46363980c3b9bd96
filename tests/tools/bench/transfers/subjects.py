"""One process's side of a transfer, for kvpoll's transports and for each bare library.

The libraries are called as in their own documentation, without any code of kvpoll. What can be
prepared before a transfer is done in ``connect``, and is not timed.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray
from tools.bench.transfers.workload import Pool, Workload, allocate

from kvpoll.runtime import transports
from kvpoll.runtime.transports.interface import Copies, Region, Tag
from kvpoll.spec.vocabulary import Incarnation

MOONCAKE_BATCH: Final = 1024
"""The most ranges in one call of Mooncake. More would overflow its queue."""

NIXL_POLL_PAUSE_S: Final = 0.0002
"""On a machine with few cores, polling without a pause would starve NIXL's progress threads."""

ROOM: Final = Incarnation(1, 0, 0)

Transfer = Callable[[], None]
"""Moves the whole workload once, and returns when it has arrived."""


class Side(Protocol):
    """The writer or the owner, with its registered pool."""

    pool: Pool

    def invite(self) -> Any:
        """On the owner: return what the writer needs to reach this pool."""

    def connect(self, invitation: Any) -> Transfer:
        """On the writer: connect to the owner, and prepare the transfer."""


def start(subject: str, node: str, workload: Workload) -> Side:
    """Start the side "prefill" or "decode".

    subject: "mooncake" or "nixl" for the bare library. kvpoll's transports are "shm", "tcp",
    "kvpoll-mooncake" and "kvpoll-nixl".
    """
    if subject == "mooncake":
        return MooncakeSide(workload)
    if subject == "nixl":
        return NixlSide(node, workload)
    return KvpollSide(subject.removeprefix("kvpoll-"), node, workload)


class KvpollSide:
    """One of kvpoll's transports, through the interface that the runtime uses."""

    def __init__(self, kind: str, node: str, workload: Workload) -> None:
        self._workload = workload
        self._woken = threading.Event()
        self._transport = transports.make(
            kind, node, epoch=0, wake=self._woken.set, on_death=lambda node, epoch: None
        )
        region = transports.allocate(kind, workload.pool_bytes)
        if region is None:  # This transport can use any memory.
            memory = allocate(workload.pool_bytes)
            region = Region(memory.ctypes.data, memory.nbytes, keep=memory)
        self._descriptor = self._transport.register([region])
        region_bytes = (ctypes.c_uint8 * region.nbytes).from_address(region.address)
        self.pool = np.ctypeslib.as_array(region_bytes)

    def invite(self) -> bytes:
        self._transport.accept(ROOM, lambda target, nbytes: True)
        return self._descriptor

    def connect(self, invitation: bytes) -> Transfer:
        transport = self._transport
        workload = self._workload
        peer = transport.connect(invitation, "decode", 0)
        sources = np.asarray(workload.addresses(workload.source_pages))
        targets = np.asarray(workload.addresses(workload.target_pages))
        copies = Copies(sources, targets, np.full(len(sources), workload.page_bytes, np.int64))

        def transfer() -> None:
            handle = transport.post(peer, copies, Tag(ROOM, 0))
            while transport.poll(handle).state == "pending":
                self._woken.wait(1.0)
                self._woken.clear()
            assert transport.poll(handle).state == "done", transport.poll(handle)
            transport.forget(handle)

        return transfer


class MooncakeInvitation(NamedTuple):
    session: str
    pool_address: int


class MooncakeSide:
    """Mooncake's transfer engine over TCP, with synchronous batches."""

    def __init__(self, workload: Workload) -> None:
        os.environ.update(MC_TCP_BIND_ADDRESS="127.0.0.1", MC_LOG_LEVEL="ERROR", MC_TE_METRIC="0")
        from mooncake.engine import TransferEngine

        self._workload = workload
        self._engine = TransferEngine()
        self.pool = allocate(workload.pool_bytes)
        status = self._engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "")
        assert status == 0
        self._engine.register_memory(self.pool.ctypes.data, self.pool.nbytes)

    def invite(self) -> MooncakeInvitation:
        return MooncakeInvitation(f"127.0.0.1:{self._engine.get_rpc_port()}", self.pool.ctypes.data)

    def connect(self, invitation: MooncakeInvitation) -> Transfer:
        workload = self._workload
        sources = workload.addresses(workload.source_pages, self.pool.ctypes.data)
        targets = workload.addresses(workload.target_pages, invitation.pool_address)
        lengths = [workload.page_bytes] * len(sources)

        def transfer() -> None:
            for first in range(0, len(sources), MOONCAKE_BATCH):
                batch = slice(first, first + MOONCAKE_BATCH)
                status = self._engine.batch_transfer_sync_write(
                    invitation.session, sources[batch], targets[batch], lengths[batch]
                )
                assert status == 0, f"batch_transfer_sync_write answered {status}"

        return transfer


class NixlInvitation(NamedTuple):
    agent_metadata: bytes
    pool_address: int


class NixlSide:
    """A NIXL agent over UCX's TCP, with a progress thread and prepared descriptor lists."""

    def __init__(self, node: str, workload: Workload) -> None:
        os.environ.update(UCX_NET_DEVICES="lo", UCX_TLS="tcp", NIXL_LOG_LEVEL="ERROR")
        from nixl_cu12._api import nixl_agent, nixl_agent_config

        self._workload = workload
        self.pool = allocate(workload.pool_bytes)
        self._agent = nixl_agent(node, nixl_agent_config(enable_prog_thread=True, backends=["UCX"]))
        self._agent.register_memory([(self.pool.ctypes.data, self.pool.nbytes, 0, "")], "DRAM")

    def invite(self) -> NixlInvitation:
        return NixlInvitation(self._agent.get_agent_metadata(), self.pool.ctypes.data)

    def connect(self, invitation: NixlInvitation) -> Transfer:
        agent = self._agent
        peer = agent.add_remote_agent(invitation.agent_metadata)
        local = agent.prep_xfer_dlist("NIXL_INIT_AGENT", self._pages(self.pool.ctypes.data), "DRAM")
        remote = agent.prep_xfer_dlist(peer, self._pages(invitation.pool_address), "DRAM")
        sources = self._workload.source_pages.astype(np.int32)
        targets = self._workload.target_pages.astype(np.int32)

        def transfer() -> None:
            handle = agent.make_prepped_xfer("WRITE", local, sources, remote, targets, b"")
            state = agent.transfer(handle)
            while state == "PROC":
                time.sleep(NIXL_POLL_PAUSE_S)
                state = agent.check_xfer_state(handle)
            assert state == "DONE", f"the transfer ended as {state}"
            agent.release_xfer_handle(handle)

        return transfer

    def _pages(self, pool_address: int) -> NDArray[np.uint64]:
        """Describe every page of a pool, as a row of address, length and device."""
        page_bytes = self._workload.page_bytes
        offsets = np.arange(0, self.pool.nbytes, page_bytes, dtype=np.uint64)
        addresses = offsets + np.uint64(pool_address)
        return np.stack([addresses, np.full_like(offsets, page_bytes), np.zeros_like(offsets)], 1)
