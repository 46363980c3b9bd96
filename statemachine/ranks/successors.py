"""The search for the successor of a prefill instance that has ended, so that it hears of the failed requests.

Decode caches its routes. After a restart it may address the old instance, although the router gave the request to the
new one. With prefill first, nobody else can tell the new instance, which would hold the KV until its timeout (L2).
"""

from __future__ import annotations

from functools import partial
from itertools import dropwhile
from typing import Any, NamedTuple

from kvpoll.statemachine.decisions import tells_failure
from kvpoll.statemachine.ranks.host import Listing, engine_of, is_of
from kvpoll.statemachine.ranks.rank import Rank


class Search(NamedTuple):
    """An instance that is gone. until_s: by then its successor has timed out the requests by itself."""

    node: str
    epoch: int
    until_s: float


class Successors:
    """The searches of one decode rank. searches: by engine; only the first of each has a query under way."""

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.searches: dict[str, list[Search]] = {}

    def look_for(self, name: str, epoch: int) -> None:
        """An instance of a rank or engine has ended or is replaced, and its requests have failed."""
        rank, engine = self.rank, engine_of(name)
        until_s = rank.timers.clock_s() + rank.host.profile.number("bootstrap_timeout_s")
        known = self.searches.get(engine, [])
        routes = {(each.node, each.epoch) for room in rank.rooms_of(name, epoch) for each in rank.others(room)}
        new = routes - {each[:2] for each in known}
        gone = sorted((node, its) for node, its in new if is_of(node, name) and its == epoch)
        self.searches[engine] = known + [Search(*each, until_s) for each in gone]
        if not known:
            self._ask(engine, 0)

    def _finish(self, search: Search) -> bool:
        """Tell the successor if it is known. Returns False if the search has to go on."""
        rank, (node, epoch, until_s) = self.rank, search
        if rank.stopped or rank.timers.clock_s() > until_s:
            return True
        failed = [room for room in rank.rooms_of(node, epoch) if tells_failure(rank.host.profile, room.local)]
        if failed and set(rank.peers.recipients(node, epoch, with_successor=True)) <= {epoch}:
            return False
        for room in failed:
            rank.host.mark(rank.node, "successor_told")
            rank.deliver("LinkRestored", room.incarnation)
        return True

    def _ask(self, engine: str, repeat: int) -> None:
        searches = list(dropwhile(self._finish, self.searches.pop(engine)))
        if searches:
            self.searches[engine], node = searches, searches[0].node
            answered = partial(self._answered, engine, node)
            self.rank.host.request(self.rank.node, engine, "GET /route", node, repeat, answered)

    def _answered(self, engine: str, node: str, status: int | str, body: Any) -> None:
        rank = self.rank
        if status == 200 and not rank.stopped:
            rank.peers.listed(node, Listing.of(body[node]))
        if self._finish(self.searches[engine][0]):
            del self.searches[engine][0]
            self._ask(engine, 0)
        else:
            rank.host.later(rank.host.profile.number("topology_retry_s"), self._ask, engine, 1)
