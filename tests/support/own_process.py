"""What the test's own process holds, seen from outside the objects that hold it."""

from __future__ import annotations

import contextlib
import socket
import struct
from pathlib import Path


def sockets() -> set[str]:
    """The inodes of the open sockets."""
    targets = []
    for file in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            targets.append(str(file.readlink()))
    return {target[len("socket:[") : -1] for target in targets if target.startswith("socket:[")}


def listening() -> set[tuple[str, int]]:
    """Host and port of every IPv4 TCP socket that listens."""
    own, found = sockets(), set()
    for row in map(str.split, Path("/proc/self/net/tcp").read_text().splitlines()[1:]):
        if row[3] == "0A" and row[9] in own:
            host, port = (int(part, 16) for part in row[1].split(":"))
            found.add((socket.inet_ntoa(struct.pack("=I", host)), port))
    return found
