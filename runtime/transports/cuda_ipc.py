"""CUDA IPC between two processes on one host.

The writer sends tcp's frames without the bytes behind them. The owner maps the writer's GPU memory
and copies out of it.

Because the owner's own process places the bytes, it can refuse, as over tcp: they enter only pages
that were published for their incarnation, and a revocation waits for the end of the copy that is
under way. Where a connection ends without an answer, the owner may still be reading the writer's
pages; what it reads then goes to a request that has failed.

The memory must come from cudaMalloc: expandable segments cannot be shared. KV that is still being
computed is waited for before a write is posted (``send(after=event)``).
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from kvpoll.runtime.transports.gpu.bounce import gpu_parts
from kvpoll.runtime.transports.gpu.cuda_device import GATHERED_BYTES, CudaDevice, Mapped, index_of
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import Caps, Copies, Death, Region, Wake, one_line
from kvpoll.runtime.transports.plans.compact import Grid, Placed, place
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Planned, Space, plan_of
from kvpoll.runtime.transports.plans.whole import pack_grid
from kvpoll.runtime.transports.properties import Properties
from kvpoll.runtime.transports.tcp.owner import Lane, Receiver
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.tcp.transport import TcpPeer, TcpTransport
from kvpoll.runtime.transports.tcp.wire import Descriptor, Frame, pack
from kvpoll.runtime.transports.writing.descriptors import Hello
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import REVOKED

RANGES_MAX: Final = 1 << 15
FRAME_BYTES: Final = 512 << 20
"""The limits of a frame, which is one copy."""


class CopyingLane(Lane):
    """Copies out of the memory of a writer, which is mapped when it is first needed."""

    def __init__(
        self,
        device: CudaDevice,
        own: Sequence[Mapped],
        receiver: Receiver,
        connection: socket.socket,
    ) -> None:
        super().__init__(receiver, connection)
        self._device = device
        self._own = own
        self._space = Space.of(own)
        # ``_gather`` shares this list, so it must be filled in place.
        self._theirs: list[Mapped] = []
        self._scatter = StridedCopies(device, own)
        self._gather = StridedCopies(device, self._theirs)

    def _place(
        self, ranges: Copies | Grid, regions: Integers, room: Incarnation | None
    ) -> str | None:
        if room is None:
            return REVOKED
        try:
            if not self._theirs:
                exports = msgspec.msgpack.decode(self.memory, type=list[bytes])
                self._theirs += [self._device.open(export) for export in exports]
            theirs = Space.of(self._theirs)
            plan: Plan | Placed
            if isinstance(ranges, Grid):
                plan = place(ranges, source=theirs, target=self._space)
            else:
                plan = plan_of(ranges, source=theirs, target=self._space)
            with self._gate:
                if not self._may_place(room):
                    return REVOKED
                if isinstance(plan, Placed):
                    self._copy_pages(plan)
                else:
                    self._device.copy(plan, self._theirs, self._own)
        except Exception as error:
            # It may come from torch, from the driver, or from a writer's wrong offsets.
            return f"it cannot be copied: {one_line(error)}"
        return None

    def _copy_pages(self, placed: Placed) -> None:
        """Gather on the writer's GPU and scatter on ours, with one wait for the whole frame."""
        with self._device.until_done():
            for block in placed.blocks(GATHERED_BYTES):
                buffer = self._theirs[0].tensor.new_empty(block.total)
                self._gather.launch(block.staging(is_source=True), buffer, scatters=False)
                buffer = buffer.to(self._device.device, non_blocking=True)
                self._scatter.launch(block.staging(is_source=False), buffer, scatters=True)


class CudaIpcPeer(TcpPeer):
    """An owner that is sent the offsets of the bytes, and copies them itself."""

    def frames(self, plan: Planned) -> Iterator[Plan | Placed]:
        all_regions = self._source.sizes > 0
        return gpu_parts(plan, all_regions, self._on_device, RANGES_MAX, FRAME_BYTES)

    def frame(self, part: Plan | Placed, room: Incarnation, number: int) -> list[Payload]:
        space: Space = self._source
        if isinstance(part, Placed):
            grid = pack_grid(part.as_offsets(space))
            frame = Frame(number, room, target=b"", nbytes=b"", grid=grid)
        else:
            source = space.offsets_of(part.source, part.source_region)
            frame = Frame(
                number,
                room,
                target=part.target.tobytes(),
                nbytes=part.nbytes.tobytes(),
                source=source.tobytes(),
            )
        return Payload.framed(pack(frame))


class CudaIpcTransport(TcpTransport):
    """The CUDA IPC transport.

    device: the GPU's index or a ``CudaDevice``; by default the GPU of the memory.
    """

    name = "cuda_ipc"
    properties = Properties(between_hosts=False, moves_host_memory=False)

    def __init__(
        self, node: str, epoch: int, wake: Wake, on_death: Death, *, device: Any = None
    ) -> None:
        super().__init__(node, epoch, wake, on_death)
        self.device: CudaDevice = (
            CudaDevice(device) if device is None or isinstance(device, int) else device
        )
        self._follows_memory = device is None
        self.caps = Caps(one_sided=False, proves_death=False, memory=frozenset({self.device.kind}))

    def _export(self, regions: Sequence[Region]) -> Descriptor:
        if self._follows_memory and index_of(regions) != self.device.index:
            self.device = CudaDevice(index_of(regions))
        own = self.device.own(regions)
        exports = [self.device.export(*each) for each in zip(regions, own, strict=True)]
        self._memory = msgspec.msgpack.encode(exports)
        return self._listen(regions, partial(CopyingLane, self.device, own))

    def _make_peer(self, body: Descriptor) -> CudaIpcPeer:
        hello = Hello(
            self.node, self.epoch, body.cookie, memory=self._memory, writer=self._writer_id
        )
        return CudaIpcPeer(body, hello, self.space, self.writes)
