"""Sends a decode rank's descriptor and layout to each prefill rank once, and then only their
digests.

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
"""The lengths of the fields that are replaced. A shorter one saves nothing, and a longer one is not
kept.
"""

PEERS_MAX: Final = 4096


class _Last(NamedTuple):
    value: bytes
    reference: bytes


class Repeats:
    """The last value of one field that was sent to each peer, or received from it."""

    def __init__(self) -> None:
        self._last: dict[Hashable, _Last] = {}

    def shorten(self, peer: Hashable, value: bytes) -> bytes:
        """What to send for a value: a reference if it is the same as the last one."""
        last = self._last.get(peer)
        if last is not None and last.value == value:
            return last.reference
        self._keep(peer, value)
        return value

    def restore(self, peer: Hashable, received: bytes) -> bytes | None:
        """The value of a received field; None for an unknown reference. Repeated values share their
        memory.
        """
        last = self._last.get(peer)
        if last is not None and received in last:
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
            put_newest(self._last, peer, _Last(value, reference), PEERS_MAX)
