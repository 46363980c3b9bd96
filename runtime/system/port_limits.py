"""The limits of every port on which kvpoll listens, and the rule by which a full port makes room.

Most of them apply to a client until it has shown a credential. A full port never refuses a new
connection, because it cannot know yet whether that is a real peer. It closes an old one, so holding
connections open locks nobody out. docs/security.md lists these numbers, and a test compares the
two.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Hashable
from typing import Final, Generic, NamedTuple, TypeVar

from kvpoll.runtime.system import linux
from kvpoll.runtime.system.addresses import listen

KIB: Final = 1 << 10


class PortLimits(NamedTuple):
    """What the clients without credentials may take from one port.

    * connections: how many are open at a time.
    * request_bytes: the size of a handshake or an HTTP request.
    * request_s: the time for all of it, however its bytes are spaced.
    * silent_s: how long a connection that has sent nothing stays with the kernel, and is not
      counted. Linux rounds it up to 1, 3, 7, 15 and so on.
    """

    connections: int
    request_bytes: int
    request_s: float
    silent_s: int = 1


CONTROL: Final = PortLimits(connections=256, request_bytes=4 * KIB, request_s=5.0)
# A busy rank may connect, and send its request only just before its own timeout of 5 s.
BOOTSTRAP: Final = PortLimits(connections=192, request_bytes=256 * KIB, request_s=10.0, silent_s=7)
TCP: Final = PortLimits(connections=128, request_bytes=4 * KIB, request_s=5.0)
METRICS: Final = PortLimits(connections=64, request_bytes=32 * KIB, request_s=10.0)

BACKLOG: Final = 4096
"""How many connections the kernel keeps until they are accepted. They take no file descriptor."""

C = TypeVar("C", bound=Hashable)


def listen_for_requests(host: str, port: int, limits: PortLimits) -> socket.socket:
    """Open a listener for a protocol in which the client sends first. Raises OSError."""
    listener = listen(host, port, backlog=BACKLOG)
    # The kernel holds a connection back until its first bytes arrive. Otherwise the ranks of a
    # fleet that connect at the same moment would evict each other before any of them has sent its
    # credentials.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, limits.silent_s)
    # Accepted connections inherit this. Without it, the kernel keeps an answer that nobody reads,
    # even after close().
    listener.setsockopt(socket.IPPROTO_TCP, linux.TCP_USER_TIMEOUT, int(1000 * limits.request_s))
    return listener


def client_host(connection: socket.socket) -> str:
    """Return the IP address of a connection's other end, or "" if the connection has been reset."""
    try:
        return str(connection.getpeername()[0])
    except OSError:
        return ""


class ConnectionLimit(Generic[C]):
    """A bounded set of connections, which chooses the one to close when it is full. Not
    thread-safe.

    That is the oldest one. If one host has more than half of all, it is that host's oldest, so that
    a flood from one machine cannot evict a peer on another in the middle of its handshake.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._hosts: dict[C, Hashable] = {}
        self._counts: Counter[Hashable] = Counter()

    def __len__(self) -> int:
        return len(self._hosts)

    def oldest_first(self) -> list[C]:
        """Return all connections."""
        return list(self._hosts)

    def add(self, connection: C, host: Hashable) -> C | None:
        """Add a connection, or make it the newest. Returns the one that the caller must close, if
        any.
        """
        self.discard(connection)
        self._hosts[connection] = host
        self._counts[host] += 1
        if len(self._hosts) <= self.limit:
            return None
        evicted = self._choose()
        self.discard(evicted)
        return evicted

    def discard(self, connection: C) -> None:
        """Remove a connection that has ended or has shown its credentials, if it is in the set."""
        if connection not in self._hosts:
            return
        host = self._hosts.pop(connection)
        self._counts[host] -= 1
        if not self._counts[host]:
            del self._counts[host]

    def _choose(self) -> C:
        ((busiest, count),) = self._counts.most_common(1)
        if 2 * count > len(self._hosts):
            return next(connection for connection, host in self._hosts.items() if host == busiest)
        return next(iter(self._hosts))
