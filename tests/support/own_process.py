"""What the test's own process holds, seen from outside the objects that hold it."""

from __future__ import annotations

import contextlib
from pathlib import Path

from support import tcp_sockets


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
    return {
        (each.host, each.port)
        for each in tcp_sockets.table()
        if each.state == tcp_sockets.LISTEN and each.inode in own_inodes
    }
