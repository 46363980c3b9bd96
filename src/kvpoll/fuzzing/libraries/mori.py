"""A stand-in for ``mori.io`` with its RDMA backend, without notifications.

mori needs an AMD GPU, so this follows its source: ``src/io/engine.cpp`` for calls,
``src/io/rdma/backend_impl.cpp`` for sessions and ``src/io/rdma/common.cpp`` for the checks of a
batch. ``make test-mori`` compares the names and values with a released wheel. Unlike a real queue
pair, a connection still works after a transfer has failed.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
import sys
import time
from collections.abc import Sequence
from functools import partialmethod
from typing import Any, Final, Self

import msgspec

from kvpoll.fuzzing.libraries.fabric import Port, Transfer
from kvpoll.fuzzing.libraries.interface import (
    BLOCKS,
    LOCAL,
    Behavior,
    interface,
    raises,
    returns,
)
from kvpoll.fuzzing.virtual.kernel import running

LIBRARIES: Final = dict.fromkeys(("mori", "mori.cpp", "mori.io"), sys.modules[__name__])
"""For the ``libraries`` of a connector or a backend."""

BackendType = enum.Enum("BackendType", "Unknown XGMI RDMA TCP FABRIC", start=0)
MemoryLocationType = enum.Enum("MemoryLocationType", "Unknown CPU GPU", start=0)
PollCqMode = enum.Enum("PollCqMode", "POLLING EVENT", start=0)
Sizes = Sequence[int]


class StatusCode(enum.Enum):
    """The state of a transfer."""

    SUCCESS = 0
    INIT = 1
    IN_PROGRESS = 2
    ERR_INVALID_ARGS = 11
    ERR_NOT_FOUND = 12
    ERR_RDMA_OP = 13
    ERR_BAD_STATE = 14
    ERR_GPU_OP = 15


@dataclasses.dataclass
class IOEngineConfig:
    """Where an engine listens. With port 0, its backend chooses one."""

    host: str = ""
    port: int = 0


class RdmaBackendConfig:
    """Queue pairs and threads, which make no difference here."""

    def __init__(self, *arguments: object, **more: object) -> None:
        vars(self).update(more)


XgmiBackendConfig = RdmaBackendConfig


@interface({"pack": LOCAL, "unpack": LOCAL})
class _Packed(msgspec.Struct, frozen=True):
    def pack(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        return msgspec.msgpack.decode(data, type=cls)


class EngineDesc(_Packed, frozen=True):
    """What a peer needs to connect to an engine."""

    key: str
    host: str
    port: int
    hostname: str = "localhost"


class MemoryDesc(_Packed, frozen=True):
    """Registered memory: ``size`` bytes at the address ``data``."""

    engine_key: str
    id: int
    device_id: int
    data: int
    size: int
    loc: MemoryLocationType


_WAITS: Final = Behavior(waits_for_peer=True)


@interface(
    {
        "Wait": _WAITS,
        "WaitFor": _WAITS,
        **dict.fromkeys(("Code", "Message", "Init", "InProgress", "Succeeded", "Failed"), LOCAL),
    }
)
class TransferStatus:
    """The outcome of one batch: a posted transfer, or the code with which its call has ended."""

    def __init__(self, outcome: Transfer | StatusCode = StatusCode.INIT, message: str = "") -> None:
        self._outcome, self._message = outcome, message

    def WaitFor(self, timeout_ms: float = -1) -> StatusCode:  # noqa: N802
        return self._code(timeout_ms)

    def _code(self, timeout_ms: float) -> StatusCode:
        if isinstance(transfer := self._outcome, StatusCode):
            return transfer
        is_ok = (
            transfer.wait(None if timeout_ms < 0 else timeout_ms / 1000)
            if timeout_ms
            else transfer.poll()
        )
        return {
            None: StatusCode.IN_PROGRESS,
            True: StatusCode.SUCCESS,
            False: StatusCode.ERR_RDMA_OP,
        }[is_ok]

    def Wait(self) -> None:  # noqa: N802
        self.WaitFor()

    def Message(self) -> str:  # noqa: N802
        return "transport retry counter exceeded" if self._is("ERR_RDMA_OP") else self._message

    def _is(self, prefix: str) -> bool:
        return self._code(0).name.startswith(prefix)

    Code, Init, InProgress = (
        partialmethod(_code, 0),
        partialmethod(_is, "INIT"),
        partialmethod(_is, "IN_PROGRESS"),
    )
    Succeeded, Failed = partialmethod(_is, "SUCCESS"), partialmethod(_is, "ERR_")


_POSTS: Final = Behavior(failure=returns(TransferStatus(StatusCode.ERR_RDMA_OP)))


@interface(dict.fromkeys(("read", "write", "batch_read", "batch_write"), _POSTS))
class IOEngineSession:
    """A connection between two registered ranges. Offsets count from their starts."""

    def __init__(self, own: Port, peer: Port, ours: MemoryDesc, theirs: MemoryDesc) -> None:
        self._own, self._peer, self._ours, self._theirs = own, peer, ours, theirs

    def _batch(
        self, how: str, local: Sizes, remote: Sizes, sizes: Sizes, transfer_uid: int
    ) -> TransferStatus:
        ours, theirs, rows = self._ours, self._theirs, list(zip(local, remote, sizes, strict=False))
        if any(min(row) < 0 for row in rows):
            raise TypeError("incompatible function arguments: offsets and sizes are unsigned")
        if not len(local) == len(remote) == len(sizes):
            return TransferStatus(StatusCode.ERR_INVALID_ARGS, "the lists have different lengths")
        if not rows:
            return TransferStatus(StatusCode.SUCCESS)
        if any(here + size > ours.size or there + size > theirs.size for here, there, size in rows):
            return TransferStatus(StatusCode.ERR_INVALID_ARGS, "length out of range")
        if ours.data not in self._own.regions or theirs.data not in self._peer.regions:
            return TransferStatus(StatusCode.ERR_RDMA_OP)
        addresses = [
            (ours.data + int(here), theirs.data + int(there), size) for here, there, size in rows
        ]
        return TransferStatus(getattr(self._own, how)(self._peer, addresses))

    def _single(
        self, how: str, local: int, remote: int, size: int, transfer_uid: int
    ) -> TransferStatus:
        return self._batch(how, [local], [remote], [size], transfer_uid)

    batch_read, batch_write = partialmethod(_batch, "read"), partialmethod(_batch, "write")
    read, write = partialmethod(_single, "read"), partialmethod(_single, "write")


# A session asks the peer for its memory region, and an engine's own batches create sessions.
_CONNECTS: Final = Behavior(
    failure=raises(RuntimeError, "RdmaBackend::CreateSession failed"), waits_for_peer=True
)


@interface(
    {
        "create_backend": Behavior(failure=raises(RuntimeError, "the backend cannot be created")),
        "get_engine_desc": LOCAL,
        "allocate_transfer_uid": LOCAL,
        "register_remote_engine": BLOCKS,
        "deregister_remote_engine": BLOCKS,
        # mori registers memory with the NIC only when a session needs it.
        "register_memory": BLOCKS,
        "register_torch_tensor": BLOCKS,
        "deregister_memory": BLOCKS,
        "create_session": _CONNECTS,
        "batch_read": _CONNECTS,
        "batch_write": _CONNECTS,
        "wait_all": _WAITS,
    }
)
class IOEngine:
    """One engine. As in mori, a connection is kept by the peer's key, even if that
    peer restarts.
    """

    def __init__(self, key: str, config: IOEngineConfig) -> None:
        self._desc, self._numbers = EngineDesc(key, config.host, config.port), itertools.count()
        self._remotes: dict[str, EngineDesc] = {}
        self._connected: dict[str, Port] = {}

    def create_backend(self, type: BackendType, config: object = None) -> None:
        if not hasattr(self, "_port"):
            self._desc = msgspec.structs.replace(
                self._desc, port=self._desc.port or next(running.kernel.ports)
            )
            self._port = Port(repr(self._desc))
            if not self._port.set_up("init"):
                raise RuntimeError("the backend cannot be created")

    def get_engine_desc(self) -> EngineDesc:
        return self._desc

    def register_remote_engine(self, engine_desc: EngineDesc) -> None:
        self._remotes[engine_desc.key] = engine_desc

    def deregister_remote_engine(self, engine_desc: EngineDesc) -> None:
        self._remotes.pop(engine_desc.key, None)

    def register_memory(
        self, ptr: int, size: int, device_id: int, mem_loc: MemoryLocationType
    ) -> MemoryDesc:
        self._port.regions[ptr] = size
        return MemoryDesc(
            self._desc.key, next(self._numbers), device_id, int(ptr), int(size), mem_loc
        )

    def register_torch_tensor(self, tensor: Any) -> MemoryDesc:
        if not tensor.is_contiguous():
            raise RuntimeError("input tensor must be contiguous")
        return self.register_memory(tensor.data_ptr(), tensor.nbytes, -1, MemoryLocationType.CPU)

    def deregister_memory(self, mem_desc: MemoryDesc) -> None:
        self._port.regions.pop(mem_desc.data, None)

    def allocate_transfer_uid(self) -> int:
        return next(self._numbers)

    def create_session(
        self, local_mem: MemoryDesc, remote_mem: MemoryDesc
    ) -> IOEngineSession | None:
        """None if the remote engine is not registered. Raises RuntimeError if it cannot
        be reached.
        """
        if (key := remote_mem.engine_key) not in self._remotes:
            return None
        if key not in self._connected:
            peer = self._port.find(repr(self._remotes[key]))
            if not (peer and peer.is_open and self._port.connect(peer)):
                raise RuntimeError("connect: Connection refused")
            self._connected[key] = peer
        return IOEngineSession(self._port, self._connected[key], local_mem, remote_mem)

    def _batches(self, how: str, *columns: Sequence[Any]) -> list[TransferStatus]:
        """A batch for an unknown engine ends the call, and the later ones stay in INIT."""
        statuses = [TransferStatus() for _ in columns[0]]
        for index, (ours, local, theirs, remote, sizes, number) in enumerate(
            zip(*columns, strict=True)
        ):
            if (session := self.create_session(ours, theirs)) is None:
                statuses[index] = TransferStatus(
                    StatusCode.ERR_BAD_STATE, "No available backend found"
                )
                break
            statuses[index] = session._batch(how, local, remote, sizes, number)
        return statuses

    batch_read, batch_write = partialmethod(_batches, "read"), partialmethod(_batches, "write")

    def wait_all(self, statuses: Sequence[TransferStatus], timeout_ms: int = -1) -> StatusCode:
        """The first error. A failure does not end the wait for the others, but the timeout does."""
        end_t, codes = time.monotonic() + timeout_ms / 1000, []
        for each in statuses:
            codes.append(
                each.WaitFor(
                    max(0, 1000 * (end_t - time.monotonic())) if timeout_ms > 0 else timeout_ms
                )
            )
            if timeout_ms and codes[-1] is StatusCode.IN_PROGRESS:
                break
        errors = (
            each for each in codes if each not in (StatusCode.SUCCESS, StatusCode.IN_PROGRESS)
        )
        return next(
            errors,
            StatusCode.IN_PROGRESS if StatusCode.IN_PROGRESS in codes else StatusCode.SUCCESS,
        )
