"""A stand-in for ``mori.io`` with its RDMA backend, without notifications.

mori needs an AMD GPU, so this follows its source: ``src/io/engine.cpp`` for calls,
``src/io/rdma/backend_impl.cpp`` for sessions and ``src/io/rdma/common.cpp`` for the checks of a
batch. ``make test-mori`` compares the names and values with a released wheel. Unlike a real queue
pair, a connection still works after a transfer has failed.
"""

# ruff: noqa: N802

from __future__ import annotations

import dataclasses
import enum
import itertools
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, Self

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

if TYPE_CHECKING:
    import torch

LIBRARIES: Final = dict.fromkeys(("mori", "mori.cpp", "mori.io"), sys.modules[__name__])
"""For the ``libraries`` of a connector or a backend."""

BackendType = enum.Enum("BackendType", "Unknown XGMI RDMA TCP FABRIC", start=0)
MemoryLocationType = enum.Enum("MemoryLocationType", "Unknown CPU GPU", start=0)
PollCqMode = enum.Enum("PollCqMode", "POLLING EVENT", start=0)

Sizes = Sequence[int]

FOREVER: Final = -1
"""As a timeout. One of 0 only polls."""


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

    def __init__(self, *args: object, **settings: object) -> None:
        vars(self).update(settings)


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
        self._outcome = outcome
        self._message = message

    def Wait(self) -> None:
        self.WaitFor()

    def WaitFor(self, timeout_ms: float = FOREVER) -> StatusCode:
        return self._code(timeout_ms)

    def Code(self) -> StatusCode:
        return self._code(timeout_ms=0)

    def Message(self) -> str:
        if self.Code() is StatusCode.ERR_RDMA_OP:
            return "transport retry counter exceeded"
        return self._message

    def Init(self) -> bool:
        return self.Code() is StatusCode.INIT

    def InProgress(self) -> bool:
        return self.Code() is StatusCode.IN_PROGRESS

    def Succeeded(self) -> bool:
        return self.Code() is StatusCode.SUCCESS

    def Failed(self) -> bool:
        return self.Code() not in (StatusCode.SUCCESS, StatusCode.INIT, StatusCode.IN_PROGRESS)

    def _code(self, timeout_ms: float) -> StatusCode:
        if isinstance(self._outcome, StatusCode):
            return self._outcome
        if timeout_ms == 0:
            is_ok = self._outcome.poll()
        else:
            is_ok = self._outcome.wait(None if timeout_ms < 0 else timeout_ms / 1000)
        if is_ok is None:
            return StatusCode.IN_PROGRESS
        return StatusCode.SUCCESS if is_ok else StatusCode.ERR_RDMA_OP


_POSTS: Final = Behavior(failure=returns(TransferStatus(StatusCode.ERR_RDMA_OP)))


@interface(dict.fromkeys(("read", "write", "batch_read", "batch_write"), _POSTS))
class IOEngineSession:
    """A connection between two registered ranges. Offsets count from their starts."""

    def __init__(
        self, port: Port, peer: Port, local_memory: MemoryDesc, remote_memory: MemoryDesc
    ) -> None:
        self._port = port
        self._peer = peer
        self._local_memory = local_memory
        self._remote_memory = remote_memory

    def read(self, local: int, remote: int, size: int, transfer_uid: int) -> TransferStatus:
        return self._post([local], [remote], [size], is_read=True)

    def write(self, local: int, remote: int, size: int, transfer_uid: int) -> TransferStatus:
        return self._post([local], [remote], [size], is_read=False)

    def batch_read(
        self, local: Sizes, remote: Sizes, sizes: Sizes, transfer_uid: int
    ) -> TransferStatus:
        return self._post(local, remote, sizes, is_read=True)

    def batch_write(
        self, local: Sizes, remote: Sizes, sizes: Sizes, transfer_uid: int
    ) -> TransferStatus:
        return self._post(local, remote, sizes, is_read=False)

    def _post(self, local: Sizes, remote: Sizes, sizes: Sizes, is_read: bool) -> TransferStatus:
        """Check a batch of offsets in mori's order, and post it."""
        rows = list(zip(local, remote, sizes, strict=False))
        if any(min(row) < 0 for row in rows):
            raise TypeError("incompatible function arguments: offsets and sizes are unsigned")
        if not len(local) == len(remote) == len(sizes):
            return TransferStatus(StatusCode.ERR_INVALID_ARGS, "the lists have different lengths")
        if not rows:
            return TransferStatus(StatusCode.SUCCESS)
        near = self._local_memory
        far = self._remote_memory
        addresses = []
        for local_offset, remote_offset, size in rows:
            if local_offset + size > near.size or remote_offset + size > far.size:
                return TransferStatus(StatusCode.ERR_INVALID_ARGS, "length out of range")
            addresses.append((near.data + int(local_offset), far.data + int(remote_offset), size))
        if near.data not in self._port.regions or far.data not in self._peer.regions:
            return TransferStatus(StatusCode.ERR_RDMA_OP)
        post = self._port.read if is_read else self._port.write
        return TransferStatus(post(self._peer, addresses))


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
    """One engine. As in mori, a connection is kept by the peer's key, even if the peer restarts."""

    def __init__(self, key: str, config: IOEngineConfig) -> None:
        self._desc = EngineDesc(key, config.host, config.port)
        self._numbers = itertools.count()
        self._remotes: dict[str, EngineDesc] = {}
        self._connected: dict[str, Port] = {}

    def create_backend(self, type: BackendType, config: object = None) -> None:
        if hasattr(self, "_port"):
            return  # All backends of an engine share one port here.
        port_number = self._desc.port or next(running.kernel.ports)
        self._desc = msgspec.structs.replace(self._desc, port=port_number)
        self._port = Port(name=repr(self._desc))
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

    def register_torch_tensor(self, tensor: torch.Tensor) -> MemoryDesc:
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
        """Return None for an unregistered engine. Raises RuntimeError if it cannot be reached."""
        key = remote_mem.engine_key
        if key not in self._remotes:
            return None
        if key not in self._connected:
            peer = self._port.find(repr(self._remotes[key]))
            if not (peer and peer.is_open and self._port.connect(peer)):
                raise RuntimeError("connect: Connection refused")
            self._connected[key] = peer
        return IOEngineSession(self._port, self._connected[key], local_mem, remote_mem)

    def batch_read(self, *columns: Sequence[Any]) -> list[TransferStatus]:
        return self._post_batches(columns, is_read=True)

    def batch_write(self, *columns: Sequence[Any]) -> list[TransferStatus]:
        return self._post_batches(columns, is_read=False)

    def _post_batches(
        self, columns: Sequence[Sequence[Any]], is_read: bool
    ) -> list[TransferStatus]:
        """Post a batch for each row of the columns.

        One for an unknown engine ends the call, and the later ones stay in INIT.
        """
        statuses = [TransferStatus() for _ in columns[0]]
        for index, batch in enumerate(zip(*columns, strict=True)):
            local_memory, local_offsets, remote_memory, remote_offsets, sizes, _uid = batch
            session = self.create_session(local_memory, remote_memory)
            if session is None:
                message = "No available backend found"
                statuses[index] = TransferStatus(StatusCode.ERR_BAD_STATE, message)
                break
            statuses[index] = session._post(local_offsets, remote_offsets, sizes, is_read)
        return statuses

    def wait_all(self, statuses: Sequence[TransferStatus], timeout_ms: int = FOREVER) -> StatusCode:
        """Return the first error. That does not end the wait for the others, but a timeout does."""
        end_t = time.monotonic() + timeout_ms / 1000
        codes = []
        for status in statuses:
            left_ms = max(0, 1000 * (end_t - time.monotonic())) if timeout_ms > 0 else timeout_ms
            code = status.WaitFor(left_ms)
            codes.append(code)
            if timeout_ms and code is StatusCode.IN_PROGRESS:
                break
        for code in codes:
            if code not in (StatusCode.SUCCESS, StatusCode.IN_PROGRESS):
                return code
        return StatusCode.IN_PROGRESS if StatusCode.IN_PROGRESS in codes else StatusCode.SUCCESS
