"""The files and ports that this process has open. NIXL and Mooncake do not report theirs."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

_WITH_GIL: Final = ctypes.PyDLL(None)
_LISTEN: Final = "0A"
_ESTABLISHED: Final = "01"
_SILENT_MS: Final = struct.Struct("52xI")
"""``tcpi_last_data_recv`` in Linux's ``tcp_info``."""
_ACCEPT_LIMIT: Final = struct.pack("ll", 0, 20_000)
"""20 ms, as a timeval. A thread that accepts looks this often whether it should end."""


def open_files() -> set[tuple[int, str]]:
    """Each descriptor, and what it refers to."""
    found = set()
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found.add((int(path.name), str(path.readlink())))
    return found


def can_open_file() -> bool:
    """Is a descriptor left? Calls of ``os`` would release the GIL, which a busy engine returns
    after 5 ms.
    """
    file: int = _WITH_GIL.eventfd(0, os.EFD_CLOEXEC)
    if file >= 0:
        _WITH_GIL.close(file)
    return file >= 0


def listeners() -> dict[int, int]:
    """The TCP ports on which this process listens, and the descriptor of each."""
    return {port: number for number, port, _ in _tcp_sockets(_LISTEN)}


def hang_up(peers: Collection[tuple[str, int]], silent_s: float) -> None:
    """Shut down this process's connections to these IP addresses and ports, if they have received
    nothing for so long.

    A library thread that waits on one sees its end, and closes the descriptor as usual.
    """
    ports = {port for _, port in peers}
    for number in [number for number, _, port in _tcp_sockets(_ESTABLISHED) if port in ports]:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(number)) as connection:
            (silent_ms,) = _SILENT_MS.unpack(
                connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, _SILENT_MS.size)
            )
            if connection.getpeername()[:2] in peers and silent_ms >= 1000 * silent_s:
                connection.shutdown(socket.SHUT_RDWR)


def peers_with_unsent_bytes() -> set[tuple[str, int]]:
    """The IP addresses and ports that have not acknowledged all that this host has sent them."""
    peers = set()
    for row in _tcp_rows(_ESTABLISHED):
        unsent, _, _ = row[4].partition(":")
        if int(unsent, 16):
            host, _, port = row[2].partition(":")
            peers.add((_ip_address(host), int(port, 16)))
    return peers


def _ip_address(text: str) -> str:
    """Convert an address of Linux's tables, which print it as numbers of 32 bits."""
    words = struct.iter_unpack(">I", bytes.fromhex(text))
    packed = b"".join(struct.pack("=I", word) for (word,) in words)
    return socket.inet_ntop(socket.AF_INET if len(packed) == 4 else socket.AF_INET6, packed)


def _tcp_sockets(state: str) -> Iterator[tuple[int, int, int]]:
    """The descriptor, the local port and the peer's port of this process's TCP sockets in one
    state.
    """
    own = {name: number for number, name in open_files()}
    for row in _tcp_rows(state):
        if (number := own.get(f"socket:[{row[9]}]")) is not None:
            yield (
                number,
                int(row[1].rpartition(":")[2], 16),
                int(row[2].rpartition(":")[2], 16),
            )


def _tcp_rows(state: str) -> Iterator[list[str]]:
    """The columns of each TCP socket of this network namespace in one state."""
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            lines = Path("/proc/self/net", table).read_text(encoding="ascii").splitlines()
            yield from (row for row in map(str.split, lines[1:]) if row[3] == state)


@contextlib.contextmanager
def diverted(port: int, host: str) -> Iterator[int]:
    """Take a port away from the library thread that accepts on it, and give it one on ``host`` that
    no peer knows.

    Yields that port. The library keeps its descriptor, and closes it as before. Raises OSError, and
    KeyError if this process does not listen on the port.
    """
    with socket.create_server(
        (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET
    ) as unknown:
        unknown.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _ACCEPT_LIMIT)
        os.dup2(unknown.fileno(), listeners()[port], inheritable=False)
        yield unknown.getsockname()[1]
