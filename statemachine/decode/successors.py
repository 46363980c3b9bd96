"""The search for the successor of a prefill instance that is silent or has ended, to notify it of
failed requests.

Decode caches its routes. After a restart it may address the old instance, although the router gave
the request to the new one. With prefill first, nobody else can tell the new instance, which would
hold the KV until its timeout (L2). ``spec/endings.toml`` decides which requests need the search;
this module makes the queries.
"""

from __future__ import annotations

from functools import partial
from itertools import dropwhile
from typing import Any, NamedTuple

from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.endings import Endings
from kvpoll.statemachine.ranks.host import Listing, PeerInstance, engine_of
from kvpoll.statemachine.ranks.rank import Rank


class Search(NamedTuple):
    """An instance that is gone. until_s: by then its successor has timed out the requests by
    itself.
    """

    node: str
    epoch: int
    until_s: float


class Successors:
    """The searches of one decode rank. searches: by engine; only the first of each has a query
    under way.
    checks: the silent ranks that the bootstrap server is being asked about.
    """

    def __init__(self, rank: Rank, endings: Endings) -> None:
        self.rank, self._endings = rank, endings
        self.searches: dict[str, list[Search]] = {}
        self.checks: set[str] = set()

    def check(self, peer: PeerInstance) -> None:
        """An instance has missed a heartbeat. Ask its server whether a successor listens at another
        address.
        """
        rank, node = self.rank, peer.name
        if node not in self.checks and not peer.is_replaced and rank.concerns(node, peer.epoch):
            self.checks.add(node)
            rank.host.request(
                rank.node,
                engine_of(node),
                "GET /route",
                node,
                0,
                partial(self._checked, node, peer.epoch),
            )

    def _checked(self, node: str, epoch: int, status: int | str, body: Any) -> None:
        self.checks.remove(node)
        if (
            status == 200
            and not self.rank.stopped
            and (listing := Listing.of(body[node])).epoch != epoch
        ):
            self.rank.host.mark(self.rank.node, "successor_listed")
            self.rank.peers.listed(node, listing)

    def _found(self, room: Room) -> None:
        self._endings.step("SuccessorFound", room.incarnation)

    def _is_needed(self, room: Room) -> bool:
        return self._endings.orders("FindSuccessor", "SuccessorMissing", room.incarnation)

    def look_for(self, name: str, epoch: int) -> None:
        """An instance of a rank or engine has ended. Search for the successors that are not known
        yet.

        A known one has been notified. A much later repeat could bring back a room that it has
        deleted (S4).
        """
        rank, engine = self.rank, engine_of(name)
        until_s = rank.timers.clock_s() + rank.host.profile.number("bootstrap_timeout_s")
        known = self.searches.get(engine, [])
        sought = {each.node for each in known if each.epoch == epoch}
        new = [
            node
            for node in rank.nodes_of(name, epoch)
            if node not in sought and rank.concerns(node, epoch)
        ]
        gone = [node for node in new if not rank.peers.has_successor(node, epoch)]
        self.searches[engine] = known + [Search(node, epoch, until_s) for node in gone]
        if not known:
            self._ask(engine, 0)

    def _finish(self, search: Search) -> bool:
        """Tell the successor if it is known. Returns False if the search has to go on."""
        rank, (node, epoch, until_s) = self.rank, search
        if rank.stopped or rank.timers.clock_s() > until_s:
            return True
        if not rank.peers.has_successor(node, epoch):
            return not any(map(self._is_needed, rank.rooms_of(node, epoch)))
        rank.for_rooms(node, epoch, self._found, with_owed=True)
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
