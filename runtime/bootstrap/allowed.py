"""Implements ``Settings.allowed_prefills``, the addresses that a decode rank may contact.

Names are compared as text and never resolved, since whoever owns a name can point it anywhere.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from contextlib import suppress

from kvpoll.runtime.system.addresses import WILDCARDS, Address, parse_address, parse_host
from kvpoll.spec.source import BadInput


class AllowedPrefills:
    """Decides which bootstrap servers and prefill ranks may be contacted.

    entries: networks, hosts, patterns such as ``*.example.com``, and servers as HOST:PORT. None
        allows every address.

    Raises BadInput for anything else.
    """

    def __init__(self, entries: Sequence[str] | None = None) -> None:
        self._allows_all = entries is None
        self._networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
        self._suffixes: list[str] = []
        self._names: set[str] = set()
        self._servers: set[Address] = set()
        if entries is None:
            return
        if not isinstance(entries, list | tuple) or not entries:
            raise BadInput(
                f'allowed_prefills is {entries!r}; give a list such as ["10.0.0.0/24"], '
                "or leave it out to allow every address"
            )
        for entry in entries:
            try:
                self._add(entry)
            except (BadInput, ValueError):
                raise BadInput(
                    f"allowed_prefills has the entry {entry!r}; give a network (10.0.0.0/24), "
                    "a host, a domain (*.example.com) or a server (HOST:PORT)"
                ) from None

    def _add(self, entry: object) -> None:
        if not isinstance(entry, str):
            raise ValueError("not a string")
        if entry.startswith("*."):
            self._suffixes.append("." + parse_host(entry.removeprefix("*.")))
            return
        if "/" in entry and "://" not in entry:
            self._networks.append(ipaddress.ip_network(entry, strict=False))
            return
        try:
            host = parse_host(entry)
        except BadInput:
            self._servers.add(parse_address(entry))
            return
        if host in WILDCARDS:
            raise ValueError("an address to listen on")
        self._names.add(host)

    def names_server(self, server: str) -> bool:
        """Return whether a server is listed with its port, which vouches for what listens there."""
        return bool(self._servers) and parse_address(server) in self._servers

    def check_server(self, server: str) -> str:
        """Return a bootstrap address as HOST:PORT. Raises BadInput unless it is allowed."""
        address = parse_address(server)
        if address not in self._servers and not self._allows_host(address.host):
            raise BadInput(f"{address} is not in allowed_prefills; add it if it is your prefill")
        return str(address)

    def allows_rank(self, server: str, host: str) -> bool:
        """Return whether a rank may be contacted, which this server lists on this host."""
        return self._allows_host(host.strip("[]").lower()) or self.names_server(server)

    def _allows_host(self, host: str) -> bool:
        if self._allows_all or host in self._names:
            return True
        with suppress(ValueError):
            ip = ipaddress.ip_address(host)
            return any(ip in network for network in self._networks)
        return host.endswith(tuple(self._suffixes))
