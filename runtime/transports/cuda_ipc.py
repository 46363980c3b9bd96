"""CUDA IPC between two processes on one host.

The writer sends tcp's frames without the bytes behind them. The owner maps the writer's GPU memory
and copies out of it.

Because the owner's own process places the bytes, it can refuse, as over tcp: they enter only pages
that were published for their incarnation, and a revocation waits for the end of the copy that is
under way. Where a connection ends without an answer, the owner may still be reading the writer's
pages; what it reads then goes to a request that has failed.

With the copy kernel, a GPU that can reach the writer's reads its pages straight into the owner's.
Otherwise the owner gathers them on the writer's GPU, and scatters them on its own.

The memory must come from cudaMalloc: expandable segments cannot be shared. KV that is still being
computed is waited for before a write is posted (``send(after=event)``).
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from kvpoll.runtime.system.graph_capture import watch_captures
from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, index_of
from kvpoll.runtime.transports.gpu.kernel import KernelCopies, gpu_copies
from kvpoll.runtime.transports.gpu.sharing import export, open_export
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import Caps, Copies, Death, Region, Wake, one_line
from kvpoll.runtime.transports.plans.compact import CompactCopies, Grid, pack_grid
from kvpoll.runtime.transports.plans.plan import Plan, planned
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.runtime.transports.properties import Properties
from kvpoll.runtime.transports.tcp.owner import Lane, Receiver
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.tcp.transport import TcpPeer, TcpTransport
from kvpoll.runtime.transports.tcp.wire import RANGES_MAX, Descriptor, Frame, pack
from kvpoll.runtime.transports.writing.descriptors import Hello
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import REVOKED

FRAME_BYTES: Final = 512 << 20
"""The limit of a frame."""

GATHERED_BYTES: Final = 8 << 20
"""The most temporary memory that a copy takes on each GPU."""

CAPTURE_LIMIT_S: Final = 10.0
"""How long the end of a mapping waits for a graph capture."""


class _Mapping:
    """A writer's memory in this process.

    kernel: copies straight from it, if that is possible.
    """

    def __init__(
        self, device: CudaDevice, copies: KernelCopies | StridedCopies, exports: bytes
    ) -> None:
        kernel = copies if isinstance(copies, KernelCopies) else None
        regions = [
            open_export(device, each, directly=kernel is not None)
            for each in msgspec.msgpack.decode(exports, type=list[bytes])
        ]
        self.device = regions[0].tensor.device
        self.kernel = (
            kernel if all(each.tensor.device == device.device for each in regions) else None
        )
        self.strided = StridedCopies(device, regions)


class CopyingLane(Lane):
    """Copies out of the memory of a writer, which is mapped when it is first needed."""

    def __init__(
        self,
        device: CudaDevice,
        copies: KernelCopies | StridedCopies,
        receiver: Receiver,
        connection: socket.socket,
    ) -> None:
        super().__init__(receiver, connection)
        self._device = device
        self._copies = copies
        self._theirs: _Mapping | None = None

    def _run(self) -> None:
        try:
            super()._run()
        finally:
            if self._theirs is not None:
                # Closing a mapping may wait for the whole GPU, which CUDA forbids during a capture.
                captures = watch_captures(self._device.torch.cuda.CUDAGraph)
                with contextlib.suppress(TimeoutError), captures.excluded(CAPTURE_LIMIT_S):
                    self._theirs = None
                self._theirs = None

    def _place(
        self, ranges: Copies | Grid, regions: Integers, room: Incarnation | None
    ) -> str | None:
        if room is None:
            return REVOKED
        try:
            if self._theirs is None:
                self._theirs = _Mapping(self._device, self._copies, self.memory)
            theirs = self._theirs
            copies = CompactCopies([ranges]) if isinstance(ranges, Grid) else ranges
            plan = planned(copies, source=theirs.strided.space, target=self._copies.space)
            # A revocation waits for one step.
            step_bytes = FRAME_BYTES if theirs.kernel is None else theirs.kernel.launch_bytes
            for step in plan.windows(step_bytes):
                with self._gate:
                    if not self._may_place(room):
                        return REVOKED
                    with self._device.until_done():
                        self._launch(step, theirs)
        except Exception as error:
            # It may come from torch, from the driver, or from a writer's wrong offsets.
            return f"it cannot be copied: {one_line(error)}"
        return None

    def _launch(self, step: Plan, theirs: _Mapping) -> None:
        if theirs.kernel is not None:
            for grid in step.grids:
                theirs.kernel.copy(grid, step.source, step.target)
            return
        torch = self._device.torch
        for window in step.windows(GATHERED_BYTES):
            for grid in window.grids:
                buffer = torch.empty(grid.total, dtype=torch.uint8, device=theirs.device)
                theirs.strided.launch(grid.gathered(), buffer, scatters=False)
                buffer = buffer.to(self._device.device, non_blocking=True)
                self._copies.launch(grid.scattered(), buffer, scatters=True)


class CudaIpcPeer(TcpPeer):
    """An owner that is sent the offsets of the bytes, and copies them itself."""

    def frames(self, plan: Plan) -> Iterator[Plan]:
        return plan.windows(FRAME_BYTES, RANGES_MAX, stays_grid=self._takes_grid)

    def frame(self, window: Plan, room: Incarnation, number: int) -> list[Payload]:
        grid = window.grids[0]
        if self._takes_grid(grid):
            frame = Frame(number, room, target=b"", nbytes=b"", grid=pack_grid(grid))
        else:
            source, target, nbytes = (column.tobytes() for column in window.listed())
            frame = Frame(number, room, target=target, nbytes=nbytes, source=source)
        return Payload.framed(pack(frame))


class CudaIpcTransport(TcpTransport):
    """The CUDA IPC transport.

    device: the GPU's index or a ``CudaDevice``; by default the GPU of the memory.
    copy_kernel: see ``PostingTransport``.
    """

    name = "cuda_ipc"
    properties = Properties(between_hosts=False, moves_host_memory=False)

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        device: Any = None,
        copy_kernel: bool | int = False,
    ) -> None:
        super().__init__(node, epoch, wake, on_death, copy_kernel=copy_kernel)
        self.device: CudaDevice = (
            CudaDevice(device) if device is None or isinstance(device, int) else device
        )
        self._follows_memory = device is None
        self.caps = Caps(one_sided=False, proves_death=False, memory=frozenset({self.device.kind}))

    def _export(self, regions: Sequence[Region]) -> Descriptor:
        if self._follows_memory and index_of(regions) != self.device.index:
            self.device = CudaDevice(index_of(regions))
        own = self.device.own(regions)
        self._memory = msgspec.msgpack.encode([export(self.device, each) for each in own])
        copies = gpu_copies(self.device, own, self.kernel_blocks)
        self.gpu_copies = copies.name
        # The end of a mapping must also know of the captures that have begun before it.
        watch_captures(self.device.torch.cuda.CUDAGraph)
        return self._listen(regions, partial(CopyingLane, self.device, copies))

    def _make_peer(self, body: Descriptor) -> CudaIpcPeer:
        hello = Hello(
            self.node, self.epoch, body.cookie, memory=self._memory, writer=self._writer_id
        )
        return CudaIpcPeer(body, hello, None, self.writes)
