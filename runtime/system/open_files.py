"""The files and ports that this process has open. NIXL and Mooncake do not report theirs."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

_WITH_GIL: Final = ctypes.PyDLL(None)
_LISTEN: Final = 10
_ESTABLISHED: Final = 1
_TCP_INFO: Final = struct.Struct("B23xI24xI88xI")
"""The places of ``_TcpInfo``'s fields in Linux's ``tcp_info``."""
_ACCEPT_LIMIT: Final = struct.pack("ll", 0, 20_000)
"""20 ms, as a timeval. A thread that accepts looks this often whether it should end."""
_DIAL_LIMIT_S: Final = 1.0


class _TcpInfo(NamedTuple):
    """``tcpi_state``, ``tcpi_unacked``, ``tcpi_last_data_recv`` and ``tcpi_notsent_bytes``."""

    state: int
    unacknowledged: int
    silent_ms: int
    unsent_bytes: int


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


def descriptors() -> list[int]:
    """Return the numbers of all open files."""
    return [int(name) for name in os.listdir("/proc/self/fd")]  # noqa: PTH208


def listeners() -> dict[int, int]:
    """The TCP ports on which this process listens, and the descriptor of each."""
    found = {}
    for number, _ in _tcp_sockets(descriptors(), _LISTEN):
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(number)) as listener:
            found[listener.getsockname()[1]] = number
    return found


def polled_by(pollers: Iterable[int]) -> set[int]:
    """Return the descriptors that these epoll descriptors watch."""
    texts = [Path(f"/proc/self/fdinfo/{number}").read_text(encoding="ascii") for number in pollers]
    return {int(number) for text in texts for number in re.findall(r"tfd: +(\d+)", text)}


def peers_with_unsent_bytes(among: Iterable[int]) -> set[tuple[str, int]]:
    """Return the IP addresses and ports that have not acknowledged all that these sockets sent."""
    peers = set()
    for number, info in _tcp_sockets(among, _ESTABLISHED):
        if info.unacknowledged or info.unsent_bytes:
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(number)) as connection:
                peers.add(connection.getpeername()[:2])
    return peers


def hang_up(peers: Collection[tuple[str, int]], silent_s: float, among: Iterable[int]) -> None:
    """Shut down those of these sockets that lead to one of ``peers``, and have been silent so long.

    A library thread that waits on one sees its end, and closes the descriptor as usual.
    """
    for number, info in _tcp_sockets(among, _ESTABLISHED):
        if info.silent_ms >= 1000 * silent_s:
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(number)) as connection:
                if connection.getpeername()[:2] in peers:
                    connection.shutdown(socket.SHUT_RDWR)


def _tcp_sockets(numbers: Iterable[int], state: int) -> Iterator[tuple[int, _TcpInfo]]:
    """Yield those of these descriptors that are TCP sockets in this state.

    Linux's table in /proc/net lists the sockets of the whole host, which can take seconds to read.
    """
    buffer = ctypes.create_string_buffer(_TCP_INFO.size)
    for number in numbers:
        size = ctypes.byref(ctypes.c_uint(_TCP_INFO.size))
        if _WITH_GIL.getsockopt(number, socket.SOL_TCP, socket.TCP_INFO, buffer, size) == 0:
            info = _TcpInfo(*_TCP_INFO.unpack(buffer.raw))
            if info.state == state:
                yield number, info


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
        new_port = unknown.getsockname()[1]
        # A thread that is already in poll() keeps the old socket open, and only that can wake it.
        # It then looks at the new socket, and sleeps on unless a connection is waiting there.
        for each in (new_port, port):
            with contextlib.suppress(OSError):  # No thread was waiting, so the old one is closed.
                socket.create_connection((host, each), _DIAL_LIMIT_S).close()
        yield new_port
