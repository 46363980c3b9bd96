"""Searches for the successor of a silent or ended prefill, to notify it of failed requests.

Decode caches its routes. After a restart it may address the old instance, although the router gave
the request to the new one. With prefill first, nobody else can tell the new instance, which would
hold the KV until its timeout (L2). ``spec/endings.toml`` decides which requests need the search;
this module makes the queries.
"""

from __future__ import annotations

from functools import partial
from itertools import dropwhile
from typing import Any, NamedTuple

from kvpoll.spec.trace import engine_of
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.host import Listing, PeerInstance
from kvpoll.statemachine.ranks.rank import Rank, Repair


class Search(NamedTuple):
    """Names a prefill instance that is gone, and whose successor is sought.

    until_s: by then its successor has timed out the requests by itself.
    """

    node: str
    epoch: int
    until_s: float


class Successors:
    """Runs one decode rank's searches for restarted prefill instances.

    searches: by engine; only the first of each has a query under way.
    checks: the silent ranks that the bootstrap server is being asked about.
    """

    def __init__(self, rank: Rank, endings: DecodeEndings) -> None:
        self.rank = rank
        self._endings = endings
        self.searches: dict[str, list[Search]] = {}
        self.checks: set[str] = set()

    def check(self, peer: PeerInstance) -> None:
        """After a missed heartbeat, ask the server whether a successor listens elsewhere."""
        rank = self.rank
        node = peer.name
        if node not in self.checks and not peer.is_replaced and rank.concerns(node, peer.epoch):
            self.checks.add(node)
            answered = partial(self._checked, node, peer.epoch)
            rank.host.request(rank.node, engine_of(node), "GET /route", node, 0, answered)

    def _checked(self, node: str, epoch: int, status: int | str, body: Any) -> None:
        self.checks.remove(node)
        if status != 200 or self.rank.stopped:
            return
        listing = Listing.of(body[node])
        if listing.epoch != epoch:
            self.rank.host.mark(self.rank.node, "successor_listed")
            self.rank.peers.listed(node, listing)

    def _found(self, node: str, room: Room) -> None:
        self._endings.step_repair("SuccessorFound", Repair(node), room)

    def _is_needed(self, room: Room) -> bool:
        return self._endings.step_requests("FindSuccessor", "SuccessorMissing", room.incarnation)

    def look_for(self, name: str, epoch: int) -> None:
        """Search for the unknown successors of an ended instance of a rank or engine.

        A known one has been notified. A much later repeat could bring back a room that it has
        deleted (S4).
        """
        rank = self.rank
        engine = engine_of(name)
        until_s = rank.timers.clock_s() + rank.host.profile.number("bootstrap_timeout_s")
        known = self.searches.get(engine, [])
        sought = {search.node for search in known if search.epoch == epoch}
        needed = [
            node
            for node in rank.nodes_of(name, epoch)
            if node not in sought and rank.concerns(node, epoch)
        ]
        without_successor = [node for node in needed if not rank.peers.has_successor(node, epoch)]
        self.searches[engine] = known + [
            Search(node=node, epoch=epoch, until_s=until_s) for node in without_successor
        ]
        if not known:
            self._ask(engine, repeat=0)

    def _finish(self, search: Search) -> bool:
        """Notify the successor if it is known. Returns False if the search has to go on."""
        rank = self.rank
        (node, epoch, until_s) = search
        if rank.stopped or rank.timers.clock_s() > until_s:
            return True
        if not rank.peers.has_successor(node, epoch):
            return not any(map(self._is_needed, rank.rooms_of(node, epoch)))
        rank.for_rooms(node, epoch, partial(self._found, node), with_owed=True)
        return True

    def _ask(self, engine: str, repeat: int) -> None:
        """Finish an engine's searches in order, and send a query for the first that needs one."""
        searches = list(dropwhile(self._finish, self.searches.pop(engine)))
        if searches:
            self.searches[engine] = searches
            node = searches[0].node
            answered = partial(self._answered, engine, node)
            self.rank.host.request(self.rank.node, engine, "GET /route", node, repeat, answered)

    def _answered(self, engine: str, node: str, status: int | str, body: Any) -> None:
        rank = self.rank
        if status == 200 and not rank.stopped:
            rank.peers.listed(node, Listing.of(body[node]))
        is_finished = self._finish(self.searches[engine][0])
        if is_finished:
            del self.searches[engine][0]
            self._ask(engine, repeat=0)
        else:
            rank.host.later(rank.host.profile.number("topology_retry_s"), self._ask, engine, 1)
