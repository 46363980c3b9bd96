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

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import ROOM_MAX, Incarnation
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.messages import KeepAlive
from kvpoll.statemachine.ranks.rank import Rank

CONFLICT_CHECK_S: Final = 0.5
"""How long a room is only announced before its rank asks whether another DP rank rejected it, and
how often it asks.
"""

CHECKED_ROOMS: Final = 1024
"""The most rooms in one check. If there are more, they take turns."""


def conflict_key(room: int) -> int:
    """The number under which the bootstrap server keeps a conflict. It differs from the room's own
    entry.
    """
    return ROOM_MAX + 1 - room


class ConflictRelay:
    """The queries of one prefill rank."""

    def __init__(self, rank: Rank, backlog: Backlog, decodes: DecodeRanks) -> None:
        self.rank, self._backlog, self._decodes = rank, backlog, decodes
        # by room and decode rank, with an expiry
        self._waiting: dict[tuple[int, str], tuple[KeepAlive, float]] = {}
        self._is_asking = False

    def ask_about(self, message: KeepAlive) -> None:
        """Check a request that is unknown here until its next keep-alive. Without memory, decode
        cannot announce it.
        """
        timers = self.rank.timers
        if not message.has_published:
            kept = message, timers.clock_s() + self.rank.renewal_s
            put_newest(self._waiting, (message.addressed.room, message.node), kept, CHECKED_ROOMS)
            timers.repeat(CONFLICT_CHECK_S, self.check)

    def check(self) -> bool:
        """Ask the server about rooms that have been announced for a while. Returns whether any is
        left.
        """
        rank, before_s = self.rank, self.rank.timers.clock_s() - CONFLICT_CHECK_S
        announced_s = self._backlog.announced_s
        checked = {
            number: announced_s.pop(number) for number in list(islice(announced_s, CHECKED_ROOMS))
        }
        announced_s.update(checked)
        rooms = [
            rank.rooms.get(number) for number, since_s in checked.items() if since_s <= before_s
        ]
        asked = [
            room.incarnation
            for room in rooms
            if room is not None and self._is_awaited(room.incarnation)
        ]
        self._waiting = {
            key: (message, until_s)
            for key, (message, until_s) in self._waiting.items()
            if until_s > before_s and self._is_unopened(message)
        }
        waiting = [message for message, _ in self._waiting.values()]
        keys = dict.fromkeys(map(_entry_of, [*asked, *(each.addressed for each in waiting)]))
        if keys and not self._is_asking and not rank.stopped:
            self._is_asking, config, answered = (
                True,
                rank.config,
                partial(self._answered, asked, waiting),
            )
            detail = (tuple(keys), (config.engine, config.dp, rank.epoch))
            rank.host.request(rank.node, config.engine, "POST /query_dp_ranks", detail, 1, answered)
        return bool(announced_s or self._waiting)

    def _is_unopened(self, message: KeepAlive) -> bool:
        room = self.rank.rooms.get(message.addressed.room)
        return room is None or room.local.poll == "Retired"

    def _is_awaited(self, own: Incarnation) -> bool:
        room = self.rank.rooms.get(own.room)
        return room is not None and (room.incarnation, room.local.poll, room.local.cause) == (
            own,
            "Announced",
            None,
        )

    def _answered(
        self, asked: list[Incarnation], waiting: list[KeepAlive], status: int | str, body: Any
    ) -> None:
        self._is_asking, found = False, body if status == 200 and not self.rank.stopped else {}
        for own in asked:
            if _entry_of(own) in found and self._is_awaited(own):
                self._decodes.fail_all(own, self._relayed(found[_entry_of(own)]))
        for message in waiting:
            if _entry_of(message.addressed) in found and self._is_unopened(message):
                self._decodes.refuse(message, self._relayed(found[_entry_of(message.addressed)]))

    def _relayed(self, dp: int) -> str:
        self.rank.host.mark(self.rank.node, "dp_conflict_relayed")
        return (
            f"dp_conflict: prefill's dp {dp} got the request, "
            f"and decode looked on dp {self.rank.config.dp}"
        )


def _entry_of(own: Incarnation) -> tuple[int, int]:
    return conflict_key(own.room), own.attempt
