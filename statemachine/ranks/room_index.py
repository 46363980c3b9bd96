"""Indexes rooms by peer, so that a lost peer or a repair costs only its own rooms."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Protocol

RoomIndex = dict[str, dict[int, dict[int, None]]]
"""Maps a rank's name, and then its epoch, to room numbers."""


class Counterpart(Protocol):
    """Identifies a rank of the other side that takes part in a room."""

    @property
    def node(self) -> str:
        """Return the rank's name."""

    @property
    def epoch(self) -> int:
        """Return the epoch of the rank's process."""


def add(index: RoomIndex, others: Iterable[Counterpart], number: int) -> None:
    """Note that a room involves these ranks."""
    for other in others:
        index.setdefault(other.node, {}).setdefault(other.epoch, {})[number] = None


def discard(index: RoomIndex, others: Iterable[Counterpart], number: int) -> None:
    """Undo ``add``. No empty entry is left."""
    for other in others:
        by_epoch = index.get(other.node)
        if by_epoch is None:
            continue
        epoch = other.epoch
        rooms = by_epoch.get(epoch)
        if rooms is None:
            continue
        rooms.pop(number, None)
        if not rooms:
            del by_epoch[epoch]
        if not by_epoch:
            del index[other.node]


def numbers(index: RoomIndex, nodes: Iterable[str], epoch: int | None) -> Iterable[int]:
    """Return the room numbers of these ranks: of one instance, or of all if ``epoch`` is None."""
    matches = []
    for node in nodes:
        for known_epoch, rooms in index.get(node, {}).items():
            if epoch in (None, known_epoch):
                matches.append(rooms)
    # The numbers are not copied, because some callers need only the first.
    return chain.from_iterable(matches)
