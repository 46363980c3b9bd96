"""shm and tcp with a limited speed, so that a fault can hit the middle of a write."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from kvpoll.runtime.transports.interface import Copies, Death, Tag, Wake
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.shm import transport as shm
from kvpoll.runtime.transports.shm.writer import PIECE_RANGES, ShmPeer
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.runtime.transports.tcp.wire import RANGES_MAX
from kvpoll.runtime.transports.writing.descriptors import Hello
from kvpoll.spec.vocabulary import Incarnation


class SlowShmPeer(ShmPeer):
    """Sleeps after each part for as long as its bytes would take."""

    bytes_per_s = 0.0

    def place_at_once(self, copies: Copies) -> bool:
        return False

    def begin(self, part: Plan, tag: Tag) -> None:
        super().begin(part, tag)
        time.sleep(part.total / self.bytes_per_s)


class SlowShm(shm.ShmTransport):
    """The shm transport, with parts that take at most a twentieth of a second."""

    def __init__(
        self, node: str, epoch: int, wake: Wake, on_death: Death, *, bytes_per_s: float
    ) -> None:
        super().__init__(node, epoch, wake, on_death)
        self._bytes_per_s = bytes_per_s

    def _make_peer(self, body: shm.Descriptor) -> SlowShmPeer:
        peer = SlowShmPeer(body, self.space, self.writes, self.node, self.epoch)
        piece_bytes = max(1, int(self._bytes_per_s / 20))
        peer.bytes_per_s = self._bytes_per_s
        peer._cut = lambda plan: plan.windows(piece_bytes, PIECE_RANGES)
        return peer


class SlowTcpPeer(tcp.TcpPeer):
    """Delays each frame for as long as the previous one would take. The first goes at once."""

    bytes_per_s = next_s = 0.0

    def frames(self, plan: Plan) -> Iterator[Plan]:
        return plan.windows(4 << 20, RANGES_MAX)

    def frame(self, part: Plan, room: Incarnation, number: int) -> list[Any]:
        time.sleep(max(0.0, self.next_s - time.monotonic()))
        self.next_s = time.monotonic() + part.total / self.bytes_per_s
        return super().frame(part, room, number)


class SlowTcp(tcp.TcpTransport):
    """The tcp transport, limited to ``bytes_per_s`` for each peer."""

    def __init__(
        self, node: str, epoch: int, wake: Wake, on_death: Death, *, bytes_per_s: float
    ) -> None:
        super().__init__(node, epoch, wake, on_death)
        self._bytes_per_s = bytes_per_s

    def _make_peer(self, body: Any) -> SlowTcpPeer:
        peer = SlowTcpPeer(
            body, Hello(self.node, self.epoch, body.cookie), self._source, self.writes
        )
        peer.bytes_per_s = self._bytes_per_s
        return peer


SLOW = {"shm": SlowShm, "tcp": SlowTcp}
