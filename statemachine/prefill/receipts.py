"""Records which prompt a prefill rank has written to which pages, for the receipt of its Success.

The record is taken from the chunks, and not from the pairing of requests and pages. So it is true
even if that pairing is wrong. ``decode/receipts.py`` explains the check.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar, Final

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.messages import Destination, Receipt
from kvpoll.statemachine.ranks.rank import Rank

CLOSED_MAX: Final = 1 << 16
"""How many publications of each kind are remembered after their rooms."""

Written = tuple[tuple[int, ...], bytes]
"""Pairs the publications that have been sent every chunk so far with the digest of the prompt."""


class Receipts:
    """Keeps what each request of one prefill rank has written, by ``Rank.key``.

    A publication is *closed* once its room is gone. A late copy must not be given to the room's
    next request, because its pages may be in use again.

    doubtful: closed publications that decode is likely to repeat. Other traffic leaves them alone.
    recent, older: all closed publications. When ``recent`` is full, it replaces ``older``. They
        matter only if a message outlasts a tombstone unnoticed, as in a pause of this process, so
        the explorer leaves them out.
    """

    FORGETTABLE: ClassVar = {"recent", "older"}

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.written: dict[tuple[int, ...], Written] = {}
        self.doubtful: dict[int, None] = {}
        self.recent: set[int] = set()
        self.older: set[int] = set()

    def note_chunk(self, entry: Entry, targets: list[Destination], aux: Any) -> None:
        """Record that a request's next chunk goes to these destinations."""
        key = self.rank.key(entry.incarnation)
        earlier, _ = self.written.get(key, ((), b""))
        publications = []
        digest_bytes = 0
        for target in targets:
            if not entry.chunks or target.publication in earlier:
                publications.append(target.publication)
                digest_bytes = max(digest_bytes, target.digest_bytes)
        digest = self.rank.client.digest_of(entry, aux)[:digest_bytes] if digest_bytes else b""
        self.written[key] = (tuple(publications), digest)

    def of(self, own: Incarnation, destination: Destination) -> Receipt | None:
        """Return the receipt for a destination that wants one, if this request has written it."""
        publications, digest = self.written.get(self.rank.key(own), ((), b""))
        if not destination.publication or destination.publication not in publications:
            return None
        return destination.receipt(digest)

    def is_closed(self, number: int) -> bool:
        """Return whether nothing may be written to this publication any more."""
        return number in self.recent or number in self.older or number in self.doubtful

    def expect_copies(self, destinations: Iterable[Destination]) -> None:
        """Close publications that decode may still repeat."""
        for destination in destinations:
            if destination.publication:
                put_newest(self.doubtful, destination.publication, None, CLOSED_MAX)

    def forget(self, own: Incarnation, destinations: Iterable[Destination]) -> None:
        """Drop the record of a request whose room is gone, and close its publications."""
        self.written.pop(self.rank.key(own), None)
        if len(self.recent) >= CLOSED_MAX:
            self.older = self.recent
            self.recent = set()
        for destination in destinations:
            if destination.publication:
                self.recent.add(destination.publication)
