"""Ends UCX's TCP connections to a peer that takes no bytes, before their endpoint is closed.

UCX keeps a closed endpoint until the peer has closed its own. If that notice arrives just when the
socket has room again, ``uct_tcp_iface_handle_events`` frees the endpoint for the first event, and
uses it for the second. With a socket that is shut down, UCX frees the endpoint at once.
"""

from __future__ import annotations

import ipaddress
import re
import threading
from collections.abc import Callable
from typing import Final

from kvpoll.runtime.system.open_files import hang_up, open_files, peers_with_unsent_bytes, polled_by

STALLED_S: Final = 0.5
"""Silence after which a connection is ended."""

_BEFORE_PORT: Final = rb".{0,24}[\x02\x82]"
"""What lies between the IP address and the port in UCX's address: attributes, and a length."""

_EPOLL: Final = "anon_inode:[eventpoll]"
_starting: Final = threading.Lock()


class Connections:
    """Finds the TCP connections of one agent, which another agent's may resemble.

    UCX polls them with epoll descriptors that it opens when the agent starts.
    """

    def __init__(self, start_backend: Callable[[], None]) -> None:
        with _starting:
            before = open_files()
            start_backend()
            self._pollers = [number for number, name in open_files() - before if name == _EPOLL]

    def end_stalled(self, metadata: bytes) -> None:
        """End those to the agent with this metadata that have stalled. Raises OSError."""
        own = polled_by(self._pollers)
        peers = {peer for peer in peers_with_unsent_bytes(own) if listens_on(metadata, *peer)}
        if peers:
            hang_up(peers, STALLED_S, among=own)


def listens_on(metadata: bytes, host: str, port: int) -> bool:
    """Return whether an agent's metadata has this TCP address. NIXL does not report them."""
    address = ipaddress.ip_address(host)
    # For loopback, UCX names the network namespace instead.
    named = b"" if address.is_loopback else address.packed
    pattern = re.escape(named) + _BEFORE_PORT + re.escape(port.to_bytes(2, "big"))
    return re.search(pattern, metadata, re.DOTALL) is not None
