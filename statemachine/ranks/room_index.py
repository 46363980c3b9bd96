"""An index of rooms by peer, so that a lost peer or a repair costs only the rooms that
it affects.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

RoomIndex = dict[str, dict[int, dict[int, None]]]
"""Name of a rank -> its epoch -> room numbers."""


class Counterpart(Protocol):
    """A rank of the other side that takes part in a room."""

    @property
    def node(self) -> str:
        """Its name."""

    @property
    def epoch(self) -> int:
        """Its process instance."""


def add(index: RoomIndex, others: Iterable[Counterpart], number: int) -> None:
    """Note that a room involves these ranks."""
    for each in others:
        index.setdefault(each.node, {}).setdefault(each.epoch, {})[number] = None


def discard(index: RoomIndex, others: Iterable[Counterpart], number: int) -> None:
    """Undo ``add``. No empty entry is left."""
    for each in others:
        if (epochs := index.get(each.node)) and (numbers := epochs.get(epoch := each.epoch)):
            numbers.pop(number, None)
            if not numbers:
                del epochs[epoch]
                if not epochs:
                    del index[each.node]
