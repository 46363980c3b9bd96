"""Prefill's transport for both shm and tcp: it writes to each decode rank as that one asks.

A decode rank uses tcp in place of shm when it listens beyond loopback, or when its memory cannot be
shared. Prefill only writes, so it listens nowhere.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np

from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES, Bounces, gpu_parts
from kvpoll.runtime.transports.interface import Copies, Region, Tag, Wake
from kvpoll.runtime.transports.plans.compact import NO_RANGES, CompactCopies, Placed
from kvpoll.runtime.transports.plans.memcpy import ADDRESSES
from kvpoll.runtime.transports.plans.ranges import Plan, Planned, Space
from kvpoll.runtime.transports.plans.whole import planned
from kvpoll.runtime.transports.shm import wire as shm_wire
from kvpoll.runtime.transports.shm.transport import ShmTransport
from kvpoll.runtime.transports.shm.writer import PIECE_RANGES, ShmPeer, pieces
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.runtime.transports.tcp import wire as tcp_wire
from kvpoll.runtime.transports.writing.descriptors import Body, Hello, decode, is_descriptor_of
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.runtime.transports.writing.posting_transport import PostingTransport
from kvpoll.runtime.transports.writing.writer_thread import Peer, Refused

FOLLOWED: Final[dict[str, Any]] = {"shm": ShmTransport, "tcp": tcp.TcpTransport}
"""The transports between which decode may choose."""


class GatheringPeer(ShmPeer):
    """An owner with shared host memory that is written from a GPU, through bounce buffers."""

    def __init__(
        self,
        owner: shm_wire.Descriptor,
        bounces: Bounces,
        writes: PostedWrites,
        node: str,
        epoch: int,
    ) -> None:
        super().__init__(owner, ADDRESSES, writes, node, epoch)
        self._bounces = bounces
        self._cut = self._buffer_sized_parts

    def _buffer_sized_parts(self, plan: Planned) -> Iterator[Any]:
        is_shared = np.array(self.descriptor.shared)
        return gpu_parts(plan, self._bounces.on_device, is_shared, PIECE_RANGES, BOUNCE_BYTES)

    def begin(self, part: Any, tag: Tag) -> None:
        try:
            with self._bounces.borrowed() as bounce:
                finish_copy = bounce.start_copy(part, gathers=True)
                finish_copy()
                for piece in pieces(self._from_buffer(part, bounce.region.address)):
                    super().begin(piece, tag)
                    if self._current is None or not self._current.is_pending:
                        return
        except RuntimeError as error:  # It comes from torch or the driver.
            raise Refused(f"the copy from the GPU failed: {error}") from None

    def _from_buffer(self, part: Plan | Placed, address: int) -> Planned:
        """The plan that copies a gathered part into the owner's pool."""
        buffer = Space([part.total], [address])
        if isinstance(part, Placed):
            grid = part.grid._replace(source=part.staging(is_source=True).buffer)
            return planned(CompactCopies([grid], NO_RANGES), buffer, self.space)
        offsets = np.cumsum(part.nbytes) - part.nbytes
        return planned(Copies(offsets, part.target, part.nbytes), buffer, self.space)


class ShmOrTcpWriter(PostingTransport[Peer[Any, Any]]):
    """Writes over shm or tcp, as each owner's descriptor requires.

    name: the configured transport, "shm" or "tcp".
    """

    def __init__(self, name: str, node: str, epoch: int, wake: Wake) -> None:
        self.name = name
        self.caps = FOLLOWED[name].caps._replace(memory=frozenset({"host", "cuda"}))
        super().__init__(node, epoch, wake)
        self._writer_id = os.urandom(8)

    def _export(self, regions: Sequence[Region]) -> Body:
        self._bounces = Bounces(regions)
        return Body(self.node, self.epoch)

    def _decode(self, descriptor: bytes, node: str, epoch: int) -> Body:
        name = next((name for name in FOLLOWED if is_descriptor_of(name, descriptor)), self.name)
        form: type[Body] = FOLLOWED[name].form
        return decode(name, descriptor, form, node, epoch)

    def _make_peer(self, body: shm_wire.Descriptor | tcp_wire.Descriptor) -> Peer[Any, Any]:
        if isinstance(body, tcp_wire.Descriptor):
            hello = Hello(self.node, self.epoch, body.cookie, writer=self._writer_id)
            return tcp.TwoConnections(body, hello, self._bounces, self.writes)
        if self._bounces.device is not None:
            return GatheringPeer(body, self._bounces, self.writes, self.node, self.epoch)
        return ShmPeer(body, self.space, self.writes, self.node, self.epoch)

    def post(self, peer: Peer[Any, Any], copies: Copies | CompactCopies, tag: Tag) -> int:
        """As ``PostingTransport.post``; a small write over shm may be done when this returns."""
        # A ``GatheringPeer`` must not take this shortcut: a memcpy from GPU memory would crash.
        if type(peer) is ShmPeer and not self._closed and peer.place_at_once(copies):
            return self.writes.add_ended(tag, wakes=False)
        return super().post(peer, copies, tag)

    def _close(self) -> None:
        self._end_peers(linger_s=0, limit_s=tcp.CLOSE_LIMIT_S)
