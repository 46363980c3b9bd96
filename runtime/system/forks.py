"""Closes kvpoll's listeners, their accepted connections and the transports' sockets in a forked
child.

The child has none of kvpoll's threads. If it kept the sockets, a port would stay in use after the
parent's exit, and peers would not notice that exit.
"""

from __future__ import annotations

import logging
import os
import socket
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.system import linux

_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()
_addresses: Final[dict[object, tuple[str, int]]] = {}


def keep_from_children(connection: socket.socket) -> socket.socket:
    """Make forked children close their copy of this socket. Returns the socket."""
    _sockets.add(connection)
    return connection


def keep_port_from_children(ip: str, port: int) -> Callable[[], Any]:
    """Make forked children close a library's TCP listener and its connections. Returns a function
    to undo that.
    """
    key = object()
    _addresses[key] = ip, port
    return lambda: _addresses.pop(key, None)


def _is_ours(file: int) -> bool:
    """Whether a file descriptor is a TCP socket on a registered port. Raises OSError if it is not a
    socket.
    """
    # so its mode is not touched
    found = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=file)
    try:
        if found.getsockopt(socket.SOL_SOCKET, linux.SO_PROTOCOL) != socket.IPPROTO_TCP:
            return False
        ip, port = found.getsockname()[:2]
        return any(
            (each, port) in _addresses.values() for each in (ip, "::" if ":" in ip else "0.0.0.0")
        )
    finally:
        found.detach()


def _close_in_child() -> None:
    for connection in list(_sockets):
        if connection.fileno() >= 0:
            os.close(connection.detach())
    if not _addresses:
        return
    try:
        with Path(os.devnull).open("rb", 0) as nothing:
            for file in [int(each.name) for each in Path("/proc/self/fd").iterdir()]:
                with suppress(OSError):
                    if _is_ours(file):
                        # its library may still close the number
                        os.dup2(nothing.fileno(), file, inheritable=False)
    except OSError as error:
        logging.getLogger("kvpoll.runtime").warning(
            "process %d keeps its parent's ports: %s", os.getpid(), error
        )
    _addresses.clear()


os.register_at_fork(after_in_child=_close_in_child)
