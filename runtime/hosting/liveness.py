"""Shows prefill's transport that a decode instance was still running at some time.

NIXL and Mooncake know a peer only by its address, which a successor can have too. Any message of
the instance may have waited in a socket while this process was paused. Only its answer to a ping
shows that it ran after that ping was sent. So such a ping has its time as its serial number, which
every release of kvpoll returns.
"""

from __future__ import annotations

import math
from typing import Final

from kvpoll.runtime.control.messages import Envelope, Ping, Pong
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.system import clock
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import OwnName
from kvpoll.statemachine.ranks.peers import PeerTable

INSTANCES_MAX: Final = 4096
MICROSECONDS: Final = 1_000_000

Instance = tuple[str, int]


class Liveness:
    """Implements ``transports.capabilities.Liveness``, whose methods any thread may call."""

    def __init__(self, loop: Loop, peers: PeerTable) -> None:
        self._loop = loop
        self._peers = peers
        self._alive_s: dict[Instance, float] = {}
        self._guests: dict[Instance, str] = {}  # The addresses of the owners that are no peers.

    def ask(self, node: str, epoch: int) -> None:
        """Ping an instance."""
        self._loop.post(self._ping, OwnName(node), epoch)

    def alive_s(self, node: str, epoch: int) -> float:
        """Return when the latest ping that an instance has answered was sent, or 0."""
        return self._alive_s.get((node, epoch), 0.0)

    def add_guest(self, sender: Envelope) -> None:
        """Remember the address of an owner that is no peer of the rank, such as the doctor."""
        put_newest(self._guests, (sender.node, sender.epoch), sender.endpoint, INSTANCES_MAX)

    def take_pong(self, sender: Envelope, pong: Pong) -> None:
        """Record an answer. That to an ordinary heartbeat has a small number, and proves little."""
        sent_s = pong.serial / MICROSECONDS
        if sent_s > self.alive_s(sender.node, sender.epoch):
            put_newest(self._alive_s, (sender.node, sender.epoch), sent_s, INSTANCES_MAX)

    def _ping(self, node: OwnName, epoch: int) -> None:
        peer = self._peers.find(node, epoch)
        address = self._guests.get((node, epoch)) if peer is None else peer.address
        if address is not None:
            # It names no epoch, so that a successor answers too, and the rank learns of it.
            ping = Ping(math.ceil(clock.wall_s() * MICROSECONDS))
            self._loop.plane.send(address, node, None, ping)
