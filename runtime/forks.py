"""A forked child has none of kvpoll's threads, and gives up at once its listeners, what they have accepted, and the
sockets of transports. Else a port would stay taken after its parent's end, and peers would not see that end.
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

from kvpoll.runtime import linux

_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()
_addresses: Final[dict[object, tuple[str, int]]] = {}


def keep_from_children(connection: socket.socket) -> socket.socket:
    """A forked child closes its copy of this socket. Returns the socket."""
    _sockets.add(connection)
    return connection


def keep_port_from_children(ip: str, port: int) -> Callable[[], Any]:
    """The same for a library's TCP listener and all that it has accepted. Returns what to call when it is closed."""
    key = object()
    _addresses[key] = ip, port
    return lambda: _addresses.pop(key, None)


def _is_ours(file: int) -> bool:
    """Raises OSError for what is no socket."""
    found = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=file)  # so its mode is not touched
    try:
        if found.getsockopt(socket.SOL_SOCKET, linux.SO_PROTOCOL) != socket.IPPROTO_TCP:
            return False
        ip, port = found.getsockname()[:2]
        return any((each, port) in _addresses.values() for each in (ip, "::" if ":" in ip else "0.0.0.0"))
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
                        os.dup2(nothing.fileno(), file, inheritable=False)  # its library may still close the number
    except OSError as error:
        logging.getLogger("kvpoll.runtime").warning("process %d keeps its parent's ports: %s", os.getpid(), error)
    _addresses.clear()


os.register_at_fork(after_in_child=_close_in_child)
