"""Sends a decode rank's descriptor and layout to each prefill rank once, and then only digests.

Prefill may lack what a digest stands for, because the first message was lost or its entry was
evicted. The message then counts as lost: prefill answers with ``Missed``, and decode sends its open
rooms again, the first of them in full.
"""

from __future__ import annotations

import hashlib
from collections.abc import Hashable
from typing import Final, NamedTuple

from kvpoll.spec.bounded import put_newest

PREFIX: Final = b"\xc1kvpoll="
DIGEST_BYTES: Final = 16
"""A reference is the prefix and a BLAKE2b digest. Neither MessagePack nor UTF-8 text can begin with
that prefix.
"""

LENGTHS: Final = range(64, 1 << 20)
"""Only fields of these lengths are replaced.

A shorter one saves nothing, and a longer one is not kept.
"""

PEERS_MAX: Final = 4096


class _Last(NamedTuple):
    value: bytes
    reference: bytes


class Repeats:
    """Remembers the last value of one field that was sent to each peer, or received from it."""

    def __init__(self) -> None:
        self._last: dict[Hashable, _Last] = {}

    def shorten(self, peer: Hashable, value: bytes) -> bytes:
        """Return what to send for a value: a reference if the peer got the same value last time."""
        last = self._last.get(peer)
        if last is not None and last.value == value:
            return last.reference
        self._keep(peer, value)
        return value

    def restore(self, peer: Hashable, received: bytes) -> bytes | None:
        """Return the value of a received field, or None for an unknown reference."""
        last = self._last.get(peer)
        # A value that comes in full again is replaced too, so that all rooms share one copy.
        if last is not None and received in (last.value, last.reference):
            return last.value
        if len(received) == len(PREFIX) + DIGEST_BYTES and received.startswith(PREFIX):
            return None
        self._keep(peer, received)
        return received

    def forget(self, peer: Hashable) -> None:
        """Drop the value of a peer."""
        self._last.pop(peer, None)

    def _keep(self, peer: Hashable, value: bytes) -> None:
        if len(value) in LENGTHS:
            reference = PREFIX + hashlib.blake2b(value, digest_size=DIGEST_BYTES).digest()
            put_newest(self._last, peer, _Last(value=value, reference=reference), PEERS_MAX)
