"""The network interfaces of this process's namespace that are up, and their IP addresses."""

from __future__ import annotations

import fcntl
import ipaddress
import socket
import struct
import sys
from typing import Final

import psutil

_SIOCGIFFLAGS: Final = 0x8913
_UP: Final = 0x1
_LOOPBACK: Final = 0x8
_IFREQ: Final = struct.Struct("16sH22x")


def addresses_by_interface() -> dict[str, list[str]]:
    """Return the addresses of each interface that is up; nothing if they cannot be listed."""
    try:
        flags, entries = _flags_of_those_up(), psutil.net_if_addrs()
    except OSError:
        return {}
    return {
        name: [each.address for each in own if _is_usable(each.family, each.address)]
        for name, own in entries.items()
        if name.partition(":")[0] in flags  # An alias, such as eth0:1, is up with its interface.
    }


def open_interfaces() -> list[str]:
    """Return the interfaces that are up and not loopback. Raises OSError if that cannot be known.

    A fresh namespace may have tunnels that are down, which can receive nothing.
    """
    return [name for name, bits in _flags_of_those_up().items() if not bits & _LOOPBACK]


def _is_usable(family: int, address: str) -> bool:
    if family == socket.AF_INET6:
        # A peer could use a link-local address only with the name of its own interface.
        return not ipaddress.ip_address(address).is_link_local
    return family == socket.AF_INET


def _flags_of_those_up() -> dict[str, int]:
    # /sys shows the namespace in which it was mounted. psutil would also ask each driver for its
    # speed, and fail if one refuses.
    if sys.platform != "linux":
        raise OSError(f"the flags of interfaces cannot be read on {sys.platform}")
    flags = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, name in socket.if_nameindex():
            answer = fcntl.ioctl(any_socket, _SIOCGIFFLAGS, _IFREQ.pack(name.encode(), 0))
            _, flags[name] = _IFREQ.unpack(answer)
    return {name: bits for name, bits in flags.items() if bits & _UP}
