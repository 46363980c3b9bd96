"""Prefill's transport for both shm and tcp: it writes to each decode rank as that one asks.

A decode rank uses tcp in place of shm when it listens beyond loopback, or when its memory cannot be
shared. Prefill only writes, so it listens nowhere.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final

from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES, Bounces
from kvpoll.runtime.transports.interface import Copies, Region, Tag, Wake
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.plan import Plan, checked
from kvpoll.runtime.transports.shm import wire as shm_wire
from kvpoll.runtime.transports.shm.transport import ShmTransport
from kvpoll.runtime.transports.shm.writer import ShmPeer, pieces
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
        super().__init__(owner, bounces.space, writes, node, epoch)
        self._bounces = bounces
        self._cut = lambda plan: plan.windows(BOUNCE_BYTES)

    def begin(self, part: Plan, tag: Tag) -> None:
        from_device, _ = part.kinds()
        if not from_device:
            self._place(checked(part.grids, part.source, self.space), tag)
            return
        try:
            with self._bounces.borrowed() as bounce:
                finish_copy = bounce.start_copy(part, gathers=True)
                finish_copy()
                offsets = accumulate((grid.total for grid in part.grids), initial=0)
                grids = [grid.scattered(at) for grid, at in zip(part.grids, offsets, strict=False)]
                self._place(checked(grids, bounce.space, self.space), tag)
        except RuntimeError as error:  # It comes from torch or the driver.
            raise Refused(f"the copy from the GPU failed: {error}") from None

    def _place(self, from_host: Plan, tag: Tag) -> None:
        for piece in pieces(from_host):
            super().begin(piece, tag)
            if self._current is None or not self._current.is_pending:
                return


class ShmOrTcpWriter(PostingTransport[Peer[Any, Any]]):
    """Writes over shm or tcp, as each owner's descriptor requires.

    name: the configured transport, "shm" or "tcp".
    """

    def __init__(
        self, name: str, node: str, epoch: int, wake: Wake, copy_kernel: bool | int = False
    ) -> None:
        self.name = name
        self.caps = FOLLOWED[name].caps._replace(memory=frozenset({"host", "cuda"}))
        super().__init__(node, epoch, wake, copy_kernel)
        self._writer_id = os.urandom(8)

    def _export(self, regions: Sequence[Region]) -> Body:
        self._bounces = self._make_bounces(regions)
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
