"""Implements ``Settings.allowed_prefills``, the addresses that a decode rank may contact.

Names are compared as text and never resolved, since whoever owns a name can point it anywhere.
"""

from __future__ import annotations

import ipaddress
import logging
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from kvpoll.runtime.system.addresses import WILDCARDS, Address, parse_address, parse_host
from kvpoll.spec.source import BadInput

EVERY_ADDRESS: Final = "*"

THIS_HOST: Final = ("127.0.0.0/8", "::1", "localhost", "0.0.0.0/32", "::/128")
"""A decode on loopback allows these by default. A connection to a wildcard address stays here."""

SERVERS_KEPT: Final = 1024

_LIKE_IPV4: Final = re.compile(r"[0-9]+\.[0-9x._-]*")

_WIDEST_PRIVATE_PREFIX: Final = {4: 8, 6: 7}
_SUBNET_PREFIX: Final = {4: 24, 6: 64}
"""By IP version. A host's address with such a prefix, as ``ip address`` prints it, is no typo."""

_log = logging.getLogger("kvpoll.runtime")


class AllowedPrefills:
    """Decides which bootstrap servers and prefill ranks may be contacted.

    entries: networks, hosts, patterns such as ``*.example.com``, servers as HOST:PORT, and ``*``
        for every address. None stands for ``THIS_HOST``.

    Raises BadInput for anything else.
    """

    def __init__(self, entries: Sequence[str] | None = None) -> None:
        self._allows_all = False
        self._networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
        self._suffixes: list[str] = []
        self._names: set[str] = set()
        self._servers: set[Address] = set()
        self._doubts: dict[str, str] = {}
        # Every request names a server, and ``ipaddress`` is slow.
        self.check_server = lru_cache(SERVERS_KEPT)(self._check_server)
        if entries is None:
            entries = THIS_HOST
        if not isinstance(entries, list | tuple) or not entries:
            raise BadInput(f'allowed_prefills is {entries!r}; give a list such as ["10.0.0.0/24"]')
        for entry in entries:
            try:
                self._doubts[entry] = self._add(entry)
            except (BadInput, ValueError):
                raise BadInput(
                    f"allowed_prefills has the entry {entry!r}; give a network (10.0.0.0/24), "
                    "a host, a domain (*.example.com) or a server (HOST:PORT)"
                ) from None

    def _add(self, entry: object) -> str:
        """Add an entry. Returns why it is probably a mistake, or ""."""
        if not isinstance(entry, str):
            raise ValueError("not a string")
        if entry == EVERY_ADDRESS:
            self._allows_all = True
            return ""
        if entry.startswith("*."):
            domain = parse_host(entry.removeprefix("*."))
            self._suffixes.append(f".{domain}")
            return _doubt_of_host(domain)
        if "/" in entry and "://" not in entry:
            self._networks.append(ipaddress.ip_network(entry, strict=False))
            return _doubt_of_network(entry)
        try:
            host = parse_host(entry)
        except BadInput:
            server = parse_address(entry)
            self._servers.add(server)
            return _doubt_of_host(server.host)
        if host in WILDCARDS:
            raise ValueError("an address to listen on")
        self._names.add(host)
        return _doubt_of_host(host)

    def warn_of_typos(self) -> None:
        """Log each entry that is valid, but probably does not allow what was meant."""
        for entry, doubt in self._doubts.items():
            if doubt:
                _log.warning("allowed_prefills has the entry %r, which %s", entry, doubt)

    def names_server(self, server: str) -> bool:
        """Return whether a server is listed with its port, which vouches for what listens there."""
        return bool(self._servers) and parse_address(server) in self._servers

    def _check_server(self, server: str) -> str:
        """Return a bootstrap address as HOST:PORT. Raises BadInput unless it is allowed."""
        address = parse_address(server)
        if address not in self._servers and not self._allows_host(address.host):
            raise BadInput(f"{address} is not in allowed_prefills; add it if it is your prefill")
        return str(address)

    def rank_problem(self, server: str, host: str) -> str | None:
        """Return why a rank that this server lists on this host may not be contacted, or None."""
        bare_host = host.strip("[]").lower()
        if self._allows_host(bare_host) or self.names_server(server):
            return None
        remedy = "add the network of prefill's ranks"
        if _as_ip(bare_host) is None:
            remedy = "add that name or its domain, since names are not resolved"
        return f"it lists a rank on {host}, which is not in allowed_prefills; {remedy}"

    def _allows_host(self, host: str) -> bool:
        if self._allows_all or host in self._names:
            return True
        ip = _as_ip(host)
        if ip is None:
            return host.endswith(tuple(self._suffixes))
        return any(ip in network for network in self._networks)


def _as_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _doubt_of_host(host: str) -> str:
    remedy = "write a range as a network, such as 10.0.0.0/24"
    if _as_ip(host) is None:
        is_typo = _LIKE_IPV4.fullmatch(host)
        return f"is no IP address, and counts as a name; correct it, or {remedy}" if is_typo else ""
    return f"allows only one host; {remedy}" if host.endswith((".0", "::")) else ""


def _doubt_of_network(entry: str) -> str:
    given = ipaddress.ip_interface(entry)
    network = given.network
    has_host_bits = given.ip != network.network_address
    is_wider_than_written = has_host_bits and network.prefixlen < _SUBNET_PREFIX[given.version]
    is_vast = 0 < network.prefixlen < _WIDEST_PRIVATE_PREFIX[given.version]
    if is_wider_than_written or is_vast:
        return f"allows all of {network}; check the number after the slash"
    return ""
