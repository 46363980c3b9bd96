"""Shares the causes of failed requests within a TP group.

Only rank 0 answers the client, so it needs the cause even if another rank has failed.
"""

from __future__ import annotations

from typing import Final, cast

import torch.distributed as dist

from kvpoll.runtime import KVPoll, Transfer

ROOMS_MAX: Final = 1 << 16
"""SGLang does not ask for the cause of every failure, so a table that grows beyond this
is emptied.
"""


class Causes:
    """Holds the causes of failure by room: this rank's, and those that all ranks have exchanged.

    One collective exchanges all failures so far, so a mass failure needs few. Whether a rank
    enters it depends only on ``_shared``, which is the same on all ranks.
    """

    def __init__(self) -> None:
        self._own: dict[int, str] = {}
        self._shared: dict[int, str] = {}

    def opened(self, room: int) -> None:
        """Forget a room's earlier request. All ranks call this in the same order."""
        self._own.pop(room, None)
        self._shared.pop(room, None)

    def polled(self, transfer: Transfer, poll: KVPoll) -> None:
        """Record the cause when a transfer fails. This is the transfer's ``on_poll``.

        A released transfer is skipped: the adapter has given it up, and has its cause already.
        """
        if poll is KVPoll.Failed and not transfer.is_released:
            self.failed(transfer.room, cast("str", transfer.failure))

    def failed(self, room: int, cause: str) -> None:
        """Record a failure on this rank.

        Any thread may call this. A cause that is lost in a race only costs one more collective.
        """
        if len(self._own) >= ROOMS_MAX:
            self._own = {}
        self._own[room] = cause

    def shared(self, room: int, own: str | None, group: dist.ProcessGroup) -> str | None:
        """Return a request's cause on this rank, or else on the first rank that has one.

        All ranks must call this together.
        """
        self._own.pop(room, None)
        if room not in self._shared and dist.get_world_size(group) > 1:
            unshared = self._own.copy()
            self._own = {}
            if own:
                unshared[room] = own
            self._exchange(unshared, group)
        of_first_rank = self._shared.pop(room, None)
        return own or of_first_rank

    def _exchange(self, unshared: dict[int, str], group: dist.ProcessGroup) -> None:
        by_rank = [unshared] * dist.get_world_size(group)
        dist.all_gather_object(by_rank, unshared, group=group)
        if len(self._shared) >= ROOMS_MAX:
            self._shared = {}
        # The lowest rank is merged last, so that its cause wins.
        for causes in reversed(by_rank):
            self._shared |= causes
