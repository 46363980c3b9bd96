"""The IP addresses of this process's network interfaces, which the standard library cannot list."""

from __future__ import annotations

import ctypes
import ipaddress
import socket
from typing import Final

_PLACES: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""Offset and length of the address in each family's ``sockaddr``."""

_UP: Final = 0x1


class _Entry(ctypes.Structure):
    """The first fields of Linux's ``struct ifaddrs``."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def addresses_by_interface() -> dict[str, list[str]]:
    """Return the addresses of each interface that is up; nothing if they cannot be listed."""
    libc = ctypes.CDLL(None)
    first = ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)) != 0:
        return {}
    found: dict[str, list[str]] = {}
    try:
        position = first.value
        while position:
            entry = _Entry.from_address(position)
            if entry.flags & _UP and (address := _address_of(entry)):
                found.setdefault(entry.name.decode(errors="replace"), []).append(address)
            position = entry.next
    finally:
        libc.freeifaddrs(first)
    return found


def _address_of(entry: _Entry) -> str | None:
    family = entry.address and ctypes.c_ushort.from_address(entry.address).value
    if family not in _PLACES:
        return None
    offset, length = _PLACES[family]
    address = ipaddress.ip_address(ctypes.string_at(entry.address + offset, length))
    # A peer could use such an address only with the name of its own interface.
    needs_zone = address.version == 6 and address.is_link_local
    return None if needs_zone else str(address)
