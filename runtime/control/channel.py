"""One outgoing channel of the control plane: its socket, and what is known about its connection."""

from __future__ import annotations

import ipaddress
import struct
from dataclasses import dataclass, field
from typing import Final

import zmq

from kvpoll.runtime.control.messages import Message
from kvpoll.spec.node_name import OwnName

FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)

SWITCH_PAUSE_MIN_S: Final = 0.05
SWITCH_PAUSE_MAX_S: Final = 1.0
"""The time that one address family is tried doubles between these two while neither connects."""


class FamilySearch:
    """Finds the address family in which a peer that advertises a host name listens.

    A ZeroMQ socket looks a name up in one family only. So while there is no connection, the channel
    alternates between IPv4 and IPv6, with a new socket each time. ``unsent`` has copies of the
    frames that were queued meanwhile, for the next socket; it is None while there is a connection.
    The socket's own queue limit bounds it.
    """

    def __init__(self) -> None:
        self.is_ipv6 = False
        self.unsent: list[bytes] | None = []
        self._pause_s = self._switch_s = 0.0

    @classmethod
    def of(cls, endpoint: str) -> FamilySearch | None:
        """A search for an endpoint with a host name; None for one with an IP address."""
        if "[" in endpoint:
            return None
        try:
            ipaddress.IPv4Address(endpoint.removeprefix("tcp://").rpartition(":")[0])
        except ValueError:
            return cls()
        return None

    def keep(self, frame: bytes) -> None:
        """Record a frame that the socket has queued."""
        if self.unsent is not None:
            self.unsent.append(frame)

    def connected(self) -> None:
        """The socket has a connection, and sends what it has queued."""
        self.unsent, self._pause_s, self._switch_s = None, 0.0, 0.0

    def retried(self) -> bool:
        """The socket is about to connect again. True if an attempt has failed, False if a
        connection has ended.
        """
        if self.unsent is None:
            self.unsent = []
            return False
        return True

    def switch(self, now_s: float) -> bool:
        """Change to the other family, if this one has been tried for long enough."""
        if now_s < self._switch_s:
            return False
        self._pause_s = min(SWITCH_PAUSE_MAX_S, max(SWITCH_PAUSE_MIN_S, 2 * self._pause_s))
        self.is_ipv6, self._switch_s = not self.is_ipv6, now_s + self._pause_s
        return True


@dataclass(slots=True)
class Channel:
    """One PUSH socket to a peer.

    monitor: reports the socket's connection events. A channel to a name always has one, any other
    only while its peer is silent. serial: the last one used. heard: when the peer last sent
    something, or the channel was opened. waiting, target: the messages of the next frame, and whom
    they are for. is_refused, rejections: see ``ControlPlane.is_refused`` and ``is_rejected``.
    """

    socket: zmq.Socket[bytes]
    monitor: zmq.Socket[bytes] | None
    serial: int
    heard: float
    search: FamilySearch | None
    waiting: list[Message] = field(default_factory=list)
    target: tuple[OwnName, int | None] = (OwnName(""), None)
    is_refused: bool = False
    rejections: int = 0
    failed_handshakes: int = 0

    def observe(self, now_s: float) -> bool:
        """Read the monitor's events. True if the channel should move to a socket of the other
        address family.
        """
        has_failed = False
        while self.monitor is not None and self.monitor.poll(0):
            event, _ = struct.unpack("=HI", self.monitor.recv_multipart()[0])
            if event & FAILED:
                self.failed_handshakes += 1
                continue
            self.is_refused = event == zmq.EVENT_CONNECT_RETRIED
            has_failed = self.search is not None and self.is_refused and self.search.retried()
            if self.search is not None and not self.is_refused:
                self.search.connected()
        return has_failed and self.search is not None and self.search.switch(now_s)

    def move_to(self, socket: zmq.Socket[bytes], monitor: zmq.Socket[bytes] | None) -> None:
        """Continue on a new socket, and queue there what the old one could not send."""
        self.socket, self.monitor = socket, monitor
        for frame in (self.search and self.search.unsent) or ():
            socket.send(frame, zmq.DONTWAIT)

    def stop_suspecting(self) -> None:
        """The peer has sent something."""
        self.is_refused, self.failed_handshakes = False, 0
        if self.search is None:
            unwatch(self.socket, self.monitor)
            self.monitor = None


def watch(socket: zmq.Socket[bytes], number: int) -> zmq.Socket[bytes]:
    """A monitor of a socket's connection. number: unique in its context. Raises ZMQError when no
    files are left.
    """
    address = f"inproc://channel-{number}"
    monitor: zmq.Socket[bytes] = socket.context.socket(zmq.PAIR)
    try:
        monitor.setsockopt(zmq.RCVHWM, 0)
        socket.monitor(address, zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_CONNECTED | FAILED)
        monitor.connect(address)
    except zmq.ZMQError:
        unwatch(socket, monitor)
        raise
    return monitor


def unwatch(socket: zmq.Socket[bytes], monitor: zmq.Socket[bytes] | None) -> None:
    """Close a socket's monitor, if it has one."""
    if monitor is not None:
        socket.disable_monitor()
        monitor.close(linger=0)
