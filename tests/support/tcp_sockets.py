"""The kernel's view of TCP sockets, whichever process owns them."""

import ctypes
import os
import socket
import struct
from pathlib import Path
from typing import NamedTuple

ESTABLISHED = "01"
LISTEN = "0A"

# System call numbers, because some builds of Python have no os.pidfd_open.
_PIDFD_OPEN = 434
_PIDFD_GETFD = 438
_libc = ctypes.CDLL(None, use_errno=True)


class TcpSocket(NamedTuple):
    """A row of ``/proc/net/tcp`` or ``tcp6``. ``host`` and ``port`` are its local address."""

    host: str
    port: int
    state: str
    unread_bytes: int
    inode: str


def table(family=socket.AF_INET):
    """Return the sockets of one address family in this network namespace."""
    path = Path("/proc/self/net", "tcp" if family == socket.AF_INET else "tcp6")
    if family == socket.AF_INET6 and not path.exists():
        return []
    _header, *rows = path.read_text().splitlines()
    return [_parse(row, family) for row in rows]


def _parse(row, family):
    _, local_address, _, state, queues, _, _, _, _, inode, *_ = row.split()
    host_hex, port_hex = local_address.split(":")
    _, unread_hex = queues.split(":")
    # The kernel prints an address as 32-bit words in the machine's byte order.
    words = struct.iter_unpack(">I", bytes.fromhex(host_hex))
    host = socket.inet_ntop(family, b"".join(struct.pack("=I", word) for (word,) in words))
    return TcpSocket(host, int(port_hex, 16), state, int(unread_hex, 16), inode)


def listening_ports():
    """Return the ports on which any process listens."""
    sockets = table(socket.AF_INET) + table(socket.AF_INET6)
    return {each.port for each in sockets if each.state == LISTEN}


def unread_bytes(port):
    """Return how many bytes have arrived at a local port, and have not been read."""
    connections = [each for each in table() if each.state == ESTABLISHED]
    return sum(each.unread_bytes for each in connections if each.port == port)


def reset_connections(pid, port):
    """Reset the connections that a process has accepted on a port, and return their number.

    What it has not read is lost. The process may be paused, because this borrows its sockets.
    Raises PermissionError where that is forbidden.
    """
    pidfd = _libc.syscall(_PIDFD_OPEN, pid, 0)
    if pidfd < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    count = 0
    try:
        for file in Path(f"/proc/{pid}/fd").iterdir():
            if not str(file.readlink()).startswith("socket:"):
                continue
            with _borrow(pidfd, int(file.name)) as borrowed:
                if _is_accepted_on(borrowed, port) and _reset(borrowed):
                    count += 1
    finally:
        os.close(pidfd)
    return count


def _borrow(pidfd, descriptor):
    own_descriptor = _libc.syscall(_PIDFD_GETFD, pidfd, descriptor, 0)
    if own_descriptor < 0:
        raise PermissionError(ctypes.get_errno(), "pidfd_getfd")
    return socket.socket(fileno=own_descriptor)


def _is_accepted_on(borrowed, port):
    if borrowed.family != socket.AF_INET or borrowed.type != socket.SOCK_STREAM:
        return False
    try:
        borrowed.getpeername()
    except OSError:  # It is the listening socket.
        return False
    return borrowed.getsockname()[1] == port


def _reset(connection):
    """Connect to AF_UNSPEC, which also empties the queues, and return whether that has worked."""
    unspecified = ctypes.create_string_buffer(16)  # A struct sockaddr of zeros.
    return _libc.connect(connection.fileno(), unspecified, len(unspecified)) == 0
