"""Lets the ranks of a server share the reading of its weights at the start."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    import torch

T = TypeVar("T")


class RankGroup(Protocol):
    """Declares what is used of an engine's ``GroupCoordinator``."""

    world_size: int
    rank_in_group: int
    cpu_group: torch.distributed.ProcessGroup


class Share(NamedTuple):
    """Selects what one of several ranks reads, in whatever order they meet the names."""

    rank: int
    size: int

    @classmethod
    def of(cls, *groups: RankGroup) -> Share:
        """Return this rank's share, in groups that span the server together, such as TP and PP."""
        rank, size = 0, 1
        for group in groups:
            rank += size * group.rank_in_group
            size *= group.world_size
        return cls(rank, size)

    def has(self, name: str) -> bool:
        """Return whether this rank reads the tensor or file of this name."""
        return zlib.crc32(name.encode()) % self.size == self.rank


EVERYTHING: Final = Share(rank=0, size=1)


def gathered(own: T, group: RankGroup) -> list[T]:
    """Return the value of each rank, in their order. A collective."""
    if group.world_size == 1:
        return [own]
    import torch

    found: list[Any] = [None] * group.world_size
    torch.distributed.all_gather_object(found, own, group.cpu_group)
    return found
