"""Lets decode prove that it has the token, without giving a listener anything that it could use.

A request can name any address as its bootstrap server, and a listener there can pass on whatever
it receives to the real server. So a proof is a MAC of one end of the connection that carries it,
and of the server's epoch. It is worthless on another connection, and at a later server.

* One MAC names the IP address and port that decode has connected to.
* A second names decode's own end, because a server behind a Kubernetes Service or a published port
  does not know the first. It is left out if the listener is on decode's host, where it could take
  over that end.

A proxy changes both ends, and cannot be told from such a listener. Its clients only read DP
entries, unless the operator has named the server (``allowed.py``).
"""

from __future__ import annotations

import hmac
from asyncio import BaseTransport
from typing import Final

from kvpoll.runtime.system.addresses import Address, is_loopback
from kvpoll.spec.bounded import put_newest

PROOF_HEADER: Final = "X-Kvpoll-Proof"
"""The request header with a server's epoch and one or two MACs. Older servers ignore it."""

CLAIMED_HEADER: Final = "X-Kvpoll-Claimed"
"""The response header that is "yes" if a query was allowed to claim its entries, and else "no"."""

STALE_PROOF: Final = 409
"""The status of a query whose proof is for another epoch. The response has the right one."""

EPOCHS_MAX: Final = 4096


class Prover:
    """Makes the proofs of one rank, and remembers the epoch of each server. Not thread-safe."""

    def __init__(self, token: str) -> None:
        self._token = token
        self._epochs: dict[str, int] = {}

    def note_epoch(self, server: str, epoch: int) -> None:
        """Record the epoch that the server at this address has reported."""
        put_newest(self._epochs, server, epoch, EPOCHS_MAX)

    def proof(self, server: str, connection: BaseTransport) -> str:
        """Return the value of ``PROOF_HEADER`` for a request on this connection."""
        epoch = str(self._epochs.get(server, "unknown"))
        own = _end(connection, "sockname")
        theirs = _end(connection, "peername")
        parts = [epoch, _mac(self._token, epoch, f"to {theirs}")]
        if theirs.host != own.host and not is_loopback(own.host):
            parts.append(_mac(self._token, epoch, f"from {own}"))
        return " ".join(parts)


def proven_epoch(token: str, proof: str, connection: BaseTransport) -> str | None:
    """Return the epoch in a proof that is valid on a server's connection, or else None."""
    if not proof.isascii():
        return None
    epoch, *macs = proof.split(" ", 2)
    ends = (f"to {_end(connection, 'sockname')}", f"from {_end(connection, 'peername')}")
    for mac, end in zip(macs, ends, strict=False):
        if hmac.compare_digest(mac, _mac(token, epoch, end)):
            return epoch
    return None


def _mac(token: str, epoch: str, end: str) -> str:
    key = token.encode(errors="surrogateescape")
    return hmac.digest(key, f"kvpoll query {epoch} {end}".encode(), "sha256").hex()


def _end(connection: BaseTransport, which: str) -> Address:
    """Return one end of a connection, written as both sides write it."""
    host, port, *_ = connection.get_extra_info(which) or ("", 0)
    # A listener on "::" sees IPv4 addresses with this prefix. A zone differs from host to host.
    return Address(host.removeprefix("::ffff:").partition("%")[0], port)
