"""What the test's own process holds, seen from outside the objects that hold it."""

from __future__ import annotations

import contextlib
import socket
import struct
from pathlib import Path

TCP_LISTEN = "0A"
"""The state of a listening socket in /proc/net/tcp."""


def sockets() -> set[str]:
    """The inodes of the open sockets."""
    targets = []
    for file in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            targets.append(str(file.readlink()))
    return {target[len("socket:[") : -1] for target in targets if target.startswith("socket:[")}


def listening() -> set[tuple[str, int]]:
    """Return the host and port of every IPv4 TCP socket on which this process listens."""
    own_inodes = sockets()
    addresses = set()
    _header, *rows = Path("/proc/self/net/tcp").read_text().splitlines()
    for row in rows:
        _, local_address, _, state, _, _, _, _, _, inode, *_ = row.split()
        if state == TCP_LISTEN and inode in own_inodes:
            host_hex, port_hex = local_address.split(":")
            host = socket.inet_ntoa(struct.pack("=I", int(host_hex, 16)))
            addresses.add((host, int(port_hex, 16)))
    return addresses
