"""Passes a ``dp_conflict`` from the prefill DP rank that found it to the one that decode has
contacted.

Prefill ranks have no connections to each other, so the bootstrap server's table of DP ranks carries
the news. The action ``ListConflict`` of the first rank writes the entry, and the second rank polls
for it here.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Any, Final

from kvpoll.spec.vocabulary import ROOM_MAX, Incarnation
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.unread import Unread
from kvpoll.statemachine.ranks.messages import KeepAlive
from kvpoll.statemachine.ranks.rank import Rank

CONFLICT_CHECK_S: Final = 0.5
"""When a room has been only announced for this long, its rank asks whether another DP rank rejected
it. It asks again at the same interval.
"""

CHECKED_ROOMS: Final = 1024
"""One check covers at most this many rooms. If there are more, they take turns."""


def conflict_key(room: int) -> int:
    """Return the number under which the bootstrap server keeps a conflict.

    It differs from the room's own entry.
    """
    return ROOM_MAX + 1 - room


class ConflictRelay:
    """Asks, for one prefill rank, whether other DP ranks have rejected its announced rooms."""

    def __init__(self, rank: Rank, backlog: Backlog, unread: Unread, decodes: DecodeRanks) -> None:
        self.rank = rank
        self._backlog = backlog
        self._decodes = decodes
        self._unread = unread
        self._is_asking = False

    def check(self) -> bool:
        """Ask the server about rooms that stay announced. Returns whether any room is left."""
        rank = self.rank
        before_s = self.rank.timers.clock_s() - CONFLICT_CHECK_S
        announced_s = self._backlog.announced_s
        checked = dict(islice(announced_s.items(), CHECKED_ROOMS))
        # The checked rooms move to the end, so that the others come first next time.
        for number, since_s in checked.items():
            del announced_s[number]
            announced_s[number] = since_s
        rooms = [
            rank.rooms.get(number) for number, since_s in checked.items() if since_s <= before_s
        ]
        asked = [
            room.incarnation
            for room in rooms
            if room is not None and self._is_awaited(room.incarnation)
        ]
        # A request is included until its next keep-alive is due.
        recent = self._unread.since(before_s - rank.renewal_s)
        waiting = list(filter(self._is_unopened, recent))[-CHECKED_ROOMS:]
        keys = dict.fromkeys(map(_entry_of, [*asked, *(message.addressed for message in waiting)]))
        if keys and not self._is_asking and not rank.stopped:
            self._is_asking = True
            config = rank.config
            answered = partial(self._answered, asked, waiting)
            asker = (config.engine, config.dp, rank.epoch)
            detail = (tuple(keys), asker)
            rank.host.request(rank.node, config.engine, "POST /query_dp_ranks", detail, 1, answered)
        return bool(announced_s or waiting)

    def _is_unopened(self, message: KeepAlive) -> bool:
        room = self.rank.rooms.get(message.addressed.room)
        return room is None or room.local.poll == "Retired"

    def _is_awaited(self, own: Incarnation) -> bool:
        room = self.rank.rooms.get(own.room)
        if room is None or room.incarnation != own:
            return False
        return room.local.poll == "Announced" and room.local.cause is None

    def _answered(
        self, asked: list[Incarnation], waiting: list[KeepAlive], status: int | str, body: Any
    ) -> None:
        self._is_asking = False
        conflicts = body if status == 200 and (not self.rank.stopped) else {}
        for own in asked:
            if _entry_of(own) in conflicts and self._is_awaited(own):
                self._decodes.fail_all(own, self._relayed(conflicts[_entry_of(own)]))
        for message in waiting:
            if _entry_of(message.addressed) in conflicts and self._is_unopened(message):
                self._decodes.refuse(
                    message, self._relayed(conflicts[_entry_of(message.addressed)])
                )

    def _relayed(self, dp: int) -> str:
        """Mark that a conflict is passed on, and return its failure cause."""
        self.rank.host.mark(self.rank.node, "dp_conflict_relayed")
        return (
            f"dp_conflict: prefill's dp {dp} got the request, "
            f"and decode looked on dp {self.rank.config.dp}"
        )


def _entry_of(own: Incarnation) -> tuple[int, int]:
    return conflict_key(own.room), own.attempt
