"""Tells the other side about a request that one side rejected before the two had met.

A router may wait for both legs of a request. Without this, the other leg would run until its timeout.
Both classes are active only if the profile has ``late_search``.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import ROOM_MAX, Incarnation
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.messages import Abort, KeepAlive
from kvpoll.statemachine.ranks.rank import LIVE, Rank
from kvpoll.statemachine.ranks.room_index import Counterpart

CONFLICT_CHECK_S: Final = 0.5
"""How long a room is only announced before its rank asks whether another DP rank rejected it, and how often it asks."""

CHECKED_ROOMS: Final = 1024
"""The most rooms in one check. If there are more, they take turns."""


def conflict_key(room: int) -> int:
    """The number under which the bootstrap server keeps a conflict. It differs from the room's own entry."""
    return ROOM_MAX + 1 - room


class Conflicts:
    """Passes a ``dp_conflict`` from the prefill DP rank that found it to the one that decode has contacted.

    Prefill ranks have no connections to each other, so the bootstrap server's table of DP ranks carries the news.
    The first rank's ``Registrar`` writes the entry, and this class looks for it.
    """

    def __init__(self, rank: Rank, backlog: Backlog, decodes: DecodeRanks) -> None:
        self.rank, self._backlog, self._decodes = rank, backlog, decodes
        self._waiting: dict[tuple[int, str], tuple[KeepAlive, float]] = {}  # by room and decode rank, with an expiry
        self._is_asking = False

    def ask_about(self, message: KeepAlive) -> None:
        """Check a request that is unknown here until its next keep-alive. Without memory, decode cannot announce it."""
        timers = self.rank.timers
        if not message.has_published and timers.has_clock:
            kept = message, timers.clock_s() + self.rank.renewal_s
            put_newest(self._waiting, (message.addressed.room, message.node), kept, CHECKED_ROOMS)
            timers.repeat(CONFLICT_CHECK_S, self.check)

    def check(self) -> bool:
        """Ask the server about rooms that have been announced for a while. Returns whether any is left."""
        rank, before_s = self.rank, self.rank.timers.clock_s() - CONFLICT_CHECK_S
        announced_s = self._backlog.announced_s
        checked = {number: announced_s.pop(number) for number in list(islice(announced_s, CHECKED_ROOMS))}
        announced_s.update(checked)
        rooms = [rank.rooms.get(number) for number, since_s in checked.items() if since_s <= before_s]
        asked = [room.incarnation for room in rooms if room is not None and self._is_awaited(room.incarnation)]
        self._waiting = {
            key: (message, until_s)
            for key, (message, until_s) in self._waiting.items()
            if until_s > before_s and self._is_unopened(message)
        }
        waiting = [message for message, _ in self._waiting.values()]
        keys = dict.fromkeys(map(_entry_of, [*asked, *(each.addressed for each in waiting)]))
        if keys and not self._is_asking and not rank.stopped:
            self._is_asking, config, answered = True, rank.config, partial(self._answered, asked, waiting)
            detail = (tuple(keys), (config.engine, config.dp, rank.epoch))
            rank.host.request(rank.node, config.engine, "POST /query_dp_ranks", detail, 1, answered)
        return bool(announced_s or self._waiting)

    def _is_unopened(self, message: KeepAlive) -> bool:
        room = self.rank.rooms.get(message.addressed.room)
        return room is None or room.local.poll == "Retired"

    def _is_awaited(self, own: Incarnation) -> bool:
        room = self.rank.rooms.get(own.room)
        return room is not None and (room.incarnation, room.local.poll, room.local.cause) == (own, "Announced", None)

    def _answered(self, asked: list[Incarnation], waiting: list[KeepAlive], status: int | str, body: Any) -> None:
        self._is_asking, found = False, body if status == 200 and not self.rank.stopped else {}
        for own in asked:
            if _entry_of(own) in found and self._is_awaited(own):
                self._decodes.fail_all(own, self._relayed(found[_entry_of(own)]))
        for message in waiting:
            if _entry_of(message.addressed) in found and self._is_unopened(message):
                self._decodes.refuse(message, self._relayed(found[_entry_of(message.addressed)]))

    def _relayed(self, dp: int) -> str:
        self.rank.host.mark(self.rank.node, "dp_conflict_relayed")
        return f"dp_conflict: prefill's dp {dp} got the request, and decode looked on dp {self.rank.config.dp}"


def _entry_of(own: Incarnation) -> tuple[int, int]:
    return conflict_key(own.room), own.attempt


class Rivals:
    """Sends an abort to the prefill ranks of each request that decode rejected because its room was in use.

    routes: by room, for each such request, its prefill ranks; None while they are looked up.
    """

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.routes: dict[int, dict[Entry, Sequence[Counterpart] | None]] = {}

    def put(self, entry: Entry, routes: Sequence[Counterpart] | None) -> None:
        """Note a rejected request, or the result of its lookup."""
        self.routes.setdefault(entry.incarnation.room, {})[entry] = routes

    def discard(self, entry: Entry) -> None:
        """Send no abort for a request, or no further one."""
        waiting = self.routes.get(entry.incarnation.room, {})
        waiting.pop(entry, None)
        if not waiting:
            self.forget(entry.incarnation.room)

    def notify(self, number: int) -> None:
        """Send the aborts for a room that cannot harm the request that holds it.

        A prefill rank that serves the holder may not have heard of it yet, and would apply the abort to it. Such a
        rank gets the abort only when the holder has ended.
        """
        if number not in self.routes:
            return
        rank, holder = self.rank, self.rank.rooms.get(number)
        is_over = holder is None or holder.local.poll not in LIVE
        serving = set() if holder is None else {each.node for each in rank.others(holder)}
        for entry, routes in list(self.routes[number].items()):
            own = entry.incarnation
            if routes is None:
                continue
            if is_over or (serving and serving.isdisjoint(each.node for each in routes)):
                self.discard(entry)
                rank.host.mark(rank.node, "rival_aborted")
                for each in routes:
                    abort = Abort(own._replace(epoch=each.epoch), rank.config.tp, rank.node, own, "room_in_use")
                    rank.host.send(rank.node, each.node, abort)

    def forget(self, number: int) -> None:
        """Stop looking: the room is gone or has a new holder, whose prefill ranks a lookup would now find."""
        self.routes.pop(number, None)
