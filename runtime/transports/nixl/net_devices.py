"""Keeps the fallback ``tcp`` on the network that ``UCX_NET_DEVICES`` names for the KV."""

from __future__ import annotations

import contextlib
from fnmatch import fnmatchcase

from kvpoll.runtime.system.addresses import is_loopback, resolve_all
from kvpoll.runtime.system.interfaces import addresses_by_interface
from kvpoll.spec.source import BadInput


class NoAddress(Exception):
    """The fallback cannot follow the setting. The message has the reason and the remedy."""


def data_address(devices: str, advertised: str) -> str:
    """Return the address at which decode is to take KV over tcp. Raises NoAddress.

    devices: the value of ``UCX_NET_DEVICES``.
    advertised: the rank's address, which is kept if it is on one of these devices.
    """
    if devices in ("", "all"):
        return advertised
    interfaces = addresses_by_interface()
    known = []
    with contextlib.suppress(BadInput):  # Only the peers may be able to resolve a name.
        known = resolve_all(advertised)
    current = [name for name, own in interfaces.items() if not set(own).isdisjoint(known)]
    named = [
        name
        for pattern in devices.removeprefix("^").split(",")
        for name in interfaces
        if fnmatchcase(name, pattern.strip())
    ]
    is_exclusion = devices.startswith("^")
    if any((name in named) != is_exclusion for name in current):
        return advertised
    if not current and not is_loopback(advertised):
        raise NoAddress(
            "that address is on no interface of this host, as behind NAT; set decode's transport "
            "option advertise to the address by which prefill reaches the data network"
        )
    # Prefills on other hosts could not reach loopback.
    usable = [each for name in named for each in interfaces[name] if not is_loopback(each)]
    if is_exclusion or not usable:
        raise NoAddress(
            "it names no IP interface that other hosts can reach; name the data network's "
            "interface in it, or forbid the fallback with the option tcp_fallback=false"
        )
    is_ipv6 = ":" in known[0]
    return next((each for each in usable if (":" in each) == is_ipv6), usable[0])
