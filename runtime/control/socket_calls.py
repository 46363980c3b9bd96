"""Reads ZeroMQ's connection events, and inspects and ends its TCP connections, without releasing
the GIL.

Every call of ``socket`` or pyzmq releases the GIL, and a busy engine then keeps it for a whole
switch interval. One pass over a few hundred connections would take seconds, during which ZeroMQ's
own thread keeps receiving.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
import struct
import sys
from collections.abc import Callable
from typing import Final, NamedTuple

import zmq

_LIBC: Final = ctypes.PyDLL(None)
_EVENT: Final = struct.Struct("=HI")
_TCP_INFO: Final = struct.Struct("=120xQQ64xQQ")
"""The bytes acknowledged, received, sent and retransmitted in Linux's ``tcp_info``. The last two
need Linux 4.19.
"""

_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
_ADDRESS_BYTES: Final = 28
_HOST_FIELD: Final[dict[int, slice]] = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}
_PORT_FIELD: Final = slice(2, 4)


class Traffic(NamedTuple):
    """The payload that has crossed a connection so far, as the kernel counts it."""

    received_bytes: int
    sent_bytes: int


def traffic(file: int) -> Traffic | None:
    """Return the traffic of a file descriptor, or None if it is not a TCP socket any more."""
    info = ctypes.create_string_buffer(_TCP_INFO.size)
    size = ctypes.c_uint(_TCP_INFO.size)
    if _LIBC.getsockopt(file, socket.IPPROTO_TCP, socket.TCP_INFO, info, ctypes.byref(size)):
        return None
    acknowledged, received, sent, retransmitted = _TCP_INFO.unpack(info.raw)
    return Traffic(received_bytes=received, sent_bytes=max(acknowledged, sent - retransmitted))


def resident_bytes() -> int:
    """Return how much memory this process uses, or 0 if that cannot be read."""
    text = ctypes.create_string_buffer(b"0 0", 256)
    file = _LIBC.open(b"/proc/self/statm", os.O_RDONLY | os.O_CLOEXEC)
    if file >= 0:
        _LIBC.read(file, text, ctypes.c_size_t(len(text) - 1))
        _LIBC.close(file)
    return int(text.value.split()[1]) * mmap.PAGESIZE


def remote_host(file: int) -> bytes:
    """Return the packed IP address of a connection's other end, or no bytes if it has ended."""
    host, _ = _address(_LIBC.getpeername, file)
    return host


def shut_down(file: int, port: int, only_if: Callable[[int], bool]) -> None:
    """End a connection that was accepted on this port, if ``only_if`` holds for its descriptor.
    ZeroMQ closes it.
    """
    # ZeroMQ may close the number at any moment, and any thread may reuse it. A duplicate stays the
    # same socket.
    duplicate: int = _LIBC.dup(file)
    # If no descriptor is left for it, ending this connection is what frees one.
    checked = duplicate if duplicate >= 0 else file
    try:
        _, own_port = _address(_LIBC.getsockname, checked)
        if own_port == port and only_if(checked):
            # Otherwise the kernel keeps the closed connection for a minute, and a blocked sender is
            # not told.
            _LIBC.setsockopt(
                checked, socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE, len(_RESET_ON_CLOSE)
            )
            _LIBC.shutdown(checked, socket.SHUT_RDWR)
    finally:
        if duplicate >= 0:
            _LIBC.close(duplicate)


def _address(get_name: Callable[..., int], file: int) -> tuple[bytes, int]:
    """Return the packed IP address and the port of one end of a socket. Both are empty for any
    other file.
    """
    address = ctypes.create_string_buffer(_ADDRESS_BYTES)
    get_name(file, address, ctypes.byref(ctypes.c_uint(_ADDRESS_BYTES)))
    family = int.from_bytes(address.raw[:2], sys.byteorder)
    if family not in _HOST_FIELD:
        return b"", 0
    return address.raw[_HOST_FIELD[family]], int.from_bytes(address.raw[_PORT_FIELD], "big")


def _find_zmq_recv() -> Callable[..., int] | None:
    """Return ``zmq_recv`` of the libzmq that pyzmq has loaded, or None if this build of pyzmq hides
    it.
    """
    backend = sys.modules[zmq.backend.Socket.__module__]
    try:
        receive = ctypes.PyDLL(backend.__file__).zmq_recv
    except (OSError, AttributeError):
        return None
    receive.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    return receive


_ZMQ_RECV: Final = _find_zmq_recv()


def next_event(monitor: zmq.Socket[bytes]) -> tuple[int, int] | None:
    """Return the kind and the value of a monitor's next event, or None if it has none. Never
    blocks.
    """
    if not int(monitor.get(zmq.EVENTS)) & zmq.POLLIN:
        return None
    handle = getattr(monitor, "underlying", None)  # The fuzzer's virtual sockets have none.
    if _ZMQ_RECV is None or handle is None:
        return _EVENT.unpack(monitor.recv_multipart()[0])
    event = ctypes.create_string_buffer(_EVENT.size)
    # Both parts are there, so only a signal can interrupt these calls. The second part is the
    # listener's address.
    for size in (_EVENT.size, 0):
        while _ZMQ_RECV(handle, event, size, zmq.DONTWAIT) < 0:
            monitor.get(zmq.EVENTS)  # This raises if the cause is not a signal.
    return _EVENT.unpack(event.raw)
