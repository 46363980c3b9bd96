"""Host names and addresses, in every form that people and engines write them.

A host is a name, an IPv4 address or an IPv6 address, with or without brackets. An address is a host
and a port. Both may be written as a URL, such as ``http://[::1]:8998/``.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

from kvpoll.spec.source import BadInput

WILDCARDS: Final = ("0.0.0.0", "::")
"""The hosts that mean every interface."""

_SCHEME: Final = re.compile(r"^(?:http|tcp)://", re.IGNORECASE)
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")
_DOCUMENTATION: Final = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Addresses that belong to nobody (RFC 5737, RFC 3849), so the route to them is the
default route.
"""


class Address(NamedTuple):
    """A host without brackets, and a port. ``str`` gives HOST:PORT, with brackets around IPv6."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_host(text: str, what: str = "host") -> str:
    """The bare host: no scheme and no brackets, IPv6 in its shortest form, "*" as 0.0.0.0. Raises
    BadInput.
    """
    host = _host(_without_scheme(text))
    if host is None:
        raise BadInput(
            f"{what} {text!r} is not a host name or address; give one without a port, "
            "such as 10.0.0.5"
        )
    return host


@lru_cache(4096)
def parse_address(text: str, lowest_port: int = 1) -> Address:
    """The host and port of a bootstrap server. ``lowest_port=0`` admits "any free port". Raises
    BadInput.

    The port always follows the last colon, so ``::1:8998``, which engines make by joining two
    strings, is accepted.
    """
    name, _, port = _without_scheme(text).rpartition(":")
    host = _host(name)
    if host is None or not (
        port.isascii() and port.isdigit() and len(port) < 10 and lowest_port <= int(port) < 65536
    ):
        raise BadInput(
            f"{text!r}: is not the address of a bootstrap server; give HOST:PORT, "
            "such as 127.0.0.1:8998"
        )
    return Address(host, int(port))


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach the host."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def resolve(host: str) -> str:
    """Return a host's IP address; IPv4 if it has both, like peers that try only one. Blocks. Raises
    BadInput.
    """
    return resolve_all(host)[0]


def resolve_all(host: str) -> list[str]:
    """All IP addresses of a host, IPv4 first. Blocks. Raises BadInput."""
    try:
        found = _look_up(host, None)
    except OSError as error:
        raise BadInput(
            f"the name {host!r} cannot be resolved: {error}; check it, or give an IP address"
        ) from None
    # getaddrinfo drops the zone
    return [host] if "%" in host else list(dict.fromkeys(place[0] for _, place in found))


def listen(host: str, port: int, backlog: int = 128) -> socket.socket:
    """A TCP listener on the first address of a host that this machine has. "::" accepts IPv4 too.
    Raises OSError.
    """
    *others, last = [
        partial(
            socket.create_server, place, family=family, backlog=backlog, dualstack_ipv6=host == "::"
        )
        for family, place in _look_up(host, port)
    ]
    try:
        for create in others:
            try:
                return create()
            except OSError as error:
                if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    raise
        return last()
    except ValueError:  # of dualstack_ipv6, on a machine without IPv6
        raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT)) from None


def is_own(host: str) -> bool:
    """Whether a name or address belongs to an interface of this machine. Blocks for a name. No
    packet is sent to it.
    """
    with suppress(BadInput, OSError):
        family, place = _look_up(parse_host(host), 9)[0]
        # bind takes any address under ip_nonlocal_bind
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(place)
            return is_loopback(place[0]) or bool(probe.getsockname()[0] == place[0])
    return False


def listening_host(host: str, advertise: str | None) -> str:
    """The IP address to bind for ``host``. Blocks. Raises BadInput.

    0.0.0.0 becomes "::", which includes it, if what is advertised has only IPv6 addresses: no peer
    could connect else.
    """
    found = resolve(parse_host(host))
    if found == WILDCARDS[0] and advertise:
        with suppress(BadInput):  # only the peers may be able to resolve it
            return WILDCARDS[1] if ":" in resolve(parse_host(advertise)) else found
    return found


def _look_up(host: str, port: int | None) -> list[tuple[socket.AddressFamily, Any]]:
    """The family and socket address of each record, IPv4 first. Raises socket.gaierror."""
    if port is not None and not 0 <= port < 65536:  # getaddrinfo would wrap it around
        raise OSError(errno.EINVAL, "the port must be between 0 and 65535")
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (ValueError, TypeError) as error:  # no valid name
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from None
    return sorted(
        ((family, place) for family, *_, place in found), key=lambda each: each[0] != socket.AF_INET
    )


def advertised(host: str, advertise: str | None = None, towards: str | None = None) -> str:
    """The host by which peers reach a process that listens on ``host``. Raises BadInput.

    That is ``advertise`` if given. For a wildcard it is this machine's address on the route to the
    host ``towards``, or else on the default route. No packet is sent to find it.
    """
    host = parse_host(host)
    if advertise:
        found = parse_host(advertise, "advertise")
        if found in WILDCARDS:
            raise BadInput(
                f"advertise {advertise!r} is no address that peers can connect to; "
                "give one of this host"
            )
        return found
    if host not in WILDCARDS:
        return host
    # "::" accepts IPv4 too
    families = [socket.AF_INET6, socket.AF_INET] if ":" in host else [socket.AF_INET]
    is_remote = towards is not None and towards not in WILDCARDS and not is_loopback(towards)
    routes = [(family, str(towards)) for family in families if is_remote]
    for family, target in routes + [(family, _DOCUMENTATION[family]) for family in families]:
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((target, 9))
                return str(probe.getsockname()[0])
        except OSError:
            continue
    raise BadInput(
        f"host {host} means every interface, and there is no default route; "
        "say which address to advertise"
    )


def _without_scheme(text: str) -> str:
    return _SCHEME.sub("", text.strip()).rstrip("/")


def _host(text: str) -> str | None:
    is_bracketed = text.startswith("[") and text.endswith("]")
    if ":" in text or is_bracketed:
        try:
            return str(ipaddress.IPv6Address(text[1:-1] if is_bracketed else text))
        except ValueError:
            return None
    return WILDCARDS[0] if text == "*" else text.lower() if _NAME.fullmatch(text) else None
