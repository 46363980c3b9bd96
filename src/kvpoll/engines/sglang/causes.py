"""Shares the causes of failed requests within a TP group. The client reads rank 0's, whichever rank
has failed.
"""

from __future__ import annotations

from typing import Any, Final

import torch.distributed as dist

from kvpoll.runtime import KVPoll

ROOMS_MAX: Final = 1 << 16
"""SGLang does not ask for the cause of every failure, so a table that grows beyond this
is emptied.
"""


class Causes:
    """One collective exchanges all failures so far, so a mass failure needs few.

    Whether a rank enters it depends only on ``_shared``, which is the same on all ranks. Both
    tables are by room.
    """

    def __init__(self) -> None:
        self._own: dict[int, str] = {}
        self._shared: dict[int, str] = {}

    def opened(self, room: int) -> None:
        """A new request has this room. All ranks call this in the same order."""
        self._own.pop(room, None)
        self._shared.pop(room, None)

    def polled(self, transfer: Any, poll: KVPoll) -> None:
        """The ``on_poll`` of a transfer. A released one was given up by the adapter, which has its
        cause.
        """
        if poll is KVPoll.Failed and not transfer.is_released:
            self.failed(transfer.room, transfer.failure)

    def failed(self, room: int, cause: str) -> None:
        """A request has failed on this rank. Any thread; a cause that a race loses costs one more
        collective.
        """
        if len(self._own) >= ROOMS_MAX:
            self._own = {}
        self._own[room] = cause

    def shared(self, room: int, own: str | None, group: dist.ProcessGroup) -> str | None:
        """A request's cause on this rank, or else on the first rank that has one. All ranks must
        call it together.
        """
        self._own.pop(room, None)
        if room not in self._shared and dist.get_world_size(group) > 1:
            news, self._own = self._own | ({room: own} if own else {}), {}
            ranks = [news] * dist.get_world_size(group)
            dist.all_gather_object(ranks, news, group=group)
            if len(self._shared) >= ROOMS_MAX:
                self._shared = {}
            for each in reversed(ranks):
                self._shared |= each
        found = self._shared.pop(room, None)
        return own or found
