"""Counts the pages of failed requests that wait for proof that their writes have ended."""

from __future__ import annotations

from typing import ClassVar, Final

from kvpoll.spec.vocabulary import Lease
from kvpoll.statemachine.groups import PageGroup, Pages, split

UNPROVEN: Final[tuple[Lease, ...]] = ("Draining", "Quarantined")
"""A failed room has one of these leases while its pages are still exposed."""

Instance = tuple[str, int]
"""Names an engine of the other side, and its epoch."""


class Quarantine:
    """Tracks the rooms of one rank whose lease is ``UNPROVEN``.

    rooms: the number of pages of each.
    pages, by_peer: their sum, and the sum for each engine that they were exchanged with.
    overdue: for the rooms that are Quarantined, their pages in each cache group.
    """

    FORGETTABLE: ClassVar = {"by_peer", "_peers"}

    def __init__(self, groups: tuple[PageGroup, ...]) -> None:
        self.rooms: dict[int, int] = {}
        self.pages = 0
        self.by_peer: dict[Instance, int] = {}
        self.overdue: dict[int, tuple[int, ...]] = {}
        self._groups = groups
        self._usable = [group.pages for group in groups]
        self._peers: dict[int, set[Instance]] = {}

    @property
    def exhausts_a_group(self) -> bool:
        """Return whether all pages of some cache group are Quarantined."""
        return min(self._usable) <= 0

    def add(self, number: int, lease: Lease, pages: Pages, peers: set[Instance]) -> None:
        """Count a room that is not counted yet."""
        self.rooms[number] = len(pages)
        self._peers[number] = peers
        self.pages += len(pages)
        for peer in peers:
            self.by_peer[peer] = self.by_peer.get(peer, 0) + len(pages)
        if lease == "Quarantined":
            by_group = split(self._groups, pages) if len(self._groups) > 1 else [pages]
            self.overdue[number] = tuple(map(len, by_group))
            for index, count in enumerate(self.overdue[number]):
                self._usable[index] -= count

    def discard(self, number: int) -> None:
        """Stop counting a room."""
        pages = self.rooms.pop(number, 0)
        self.pages -= pages
        for peer in self._peers.pop(number, ()):
            left = self.by_peer.pop(peer, 0) - pages
            if left:
                self.by_peer[peer] = left
        for index, count in enumerate(self.overdue.pop(number, ())):
            self._usable[index] += count
