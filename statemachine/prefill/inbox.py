"""Applies decode's messages on a prefill rank, once ``identity.py`` has accepted them."""

from __future__ import annotations

from kvpoll.spec.declarations import fact_of
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import groups
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.backlog import needs_quota
from kvpoll.statemachine.prefill.conflict_relay import CONFLICT_CHECK_S
from kvpoll.statemachine.ranks.endings import Endings
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Abort, Destination, KeepAlive, Metadata


class Inbox:
    """Handles the metadata, aborts and keep-alives that one prefill rank receives.

    working: the rooms that the engine computes or sends.
    """

    def __init__(self, attempts: Attempts, endings: Endings) -> None:
        self.rank = attempts.rank
        self.decodes = attempts.decodes
        self.backlog = attempts.backlog
        self.attempts = attempts
        self.endings = endings
        self.working: set[int] = set()

    def receive_metadata(self, own: Incarnation, message: Metadata) -> None:
        """Record the pages that a decode rank has published."""
        rank = self.rank
        decodes = self.decodes
        destination = message.destination
        self._meet(own, message, destination.nbytes)
        key = rank.key(own)
        peer = rank.peers.meet(destination.node, Listing(destination.epoch))
        if destination.pages and (destination.groups or rank.config.groups):
            pages, spans = groups.arranged(
                rank.config.all_groups, destination.all_groups, destination.pages
            )
            destination = destination._replace(pages=pages, spans=spans)
        # The step's actions read the destination, so it is stored first. It is removed again
        # if a defect's table creates no room.
        known = decodes.destinations.setdefault(key, {})
        if destination.bit in known:
            rank.unindex([known[destination.bit]], own.room)
        known[destination.bit] = destination
        rank.deliver("DestinationRegistered", own, (destination.bit, destination.siblings), message)
        room = rank.rooms.get(own.room)
        if room is None or rank.key(room.incarnation) != key:
            decodes.destinations.pop(key, None)
            if room is None:
                self.attempts.forget(own.room)
            return
        rank.index(room)
        if room.local.poll == "Announced":
            self._announced(room, destination.node, destination.nbytes)
        elif own.pair in rank.entries:
            self.check(own, destination, peer.is_replaced)
        elif room.local.poll == "Retired" and rank.tracks_attempts:
            decodes.shed(own)

    def receive_abort(self, own: Incarnation, message: Abort) -> None:
        """Record that a decode rank has given a request up."""
        rank = self.rank
        askers = self.decodes.askers
        self._meet(own, message, nbytes=0)
        if message.reason:
            rank.host.explain(own, message.reason)
        key = rank.key(own)
        rank.peers.meet(message.node, Listing(message.sender.epoch))
        askers.setdefault(key, {})[message.bit] = (message.node, message.sender)
        cause = message.cause or "aborted_by_decode"
        rank.deliver("PeerAborted", own, detail=(message.bit, cause), trigger=message)
        room = rank.rooms.get(own.room)
        if room is None or rank.key(room.incarnation) != key:
            askers.pop(key, None)
            if room is None:
                rank.forget_number(own)
        elif room.local.poll == "Announced":
            self._announced(room, message.node, nbytes=0)

    def receive_keep_alive(self, own: Incarnation, message: KeepAlive) -> None:
        """Handle decode's report that it still wants a request, or a declared message."""
        rank = self.rank
        node = message.node
        theirs = message.sender
        room = rank.rooms[own.room]
        rank.peers.meet(node, Listing(theirs.epoch))
        is_over = room.local.poll == "Failed" or room.local.poll == "Retired"
        if not is_over and not message.has_published:
            self.decodes.waiters.setdefault(rank.key(own), {})[node] = theirs
        if message.name:
            # A decode rank's index is its TP rank.
            rank.deliver(fact_of(message.name), own, NodeName.parse(node).tp, trigger=message)
            return
        if is_over:
            rank.deliver("KeepAliveReceived", own, detail=False, trigger=message)
            return
        is_deadlocked = message.has_published and self._waits_for(node, own)
        if not rank.is_stalled and not is_deadlocked:
            is_busy = self._is_busy_since(own.room)
            rank.deliver("KeepAliveReceived", own, detail=is_busy, trigger=message)

    def _waits_for(self, node: str, own: Incarnation) -> bool:
        """Return whether a decode rank's published pages, or its grant, have not arrived here.

        Then a message was lost and each side waits for the other, so neither may renew its timeout.
        """
        entry = self.rank.entries.get(own.pair)
        lacks_pages = all(destination.node != node for destination in self.decodes.of(own))
        lacks_grant = entry is not None and node in (entry.asked or ())
        return lacks_pages or lacks_grant

    def _is_busy_since(self, number: int) -> bool:
        """Return whether the engine is busy, and has admitted nothing since the announcement.

        Then the request may be waiting in its inbox. An engine that is idle, or admits others, has
        lost it. A request that only waits for decode's pages is no work: it may be waiting for
        those of this room.
        """
        since_s = self.backlog.announced_s.get(number)
        newest = next(reversed(self.rank.entries.values()), None)
        return (
            since_s is not None
            and newest is not None
            and newest.admitted_s <= since_s
            and bool(self.working)
        )

    def check(self, own: Incarnation, destination: Destination, is_replaced: bool = False) -> None:
        """Fail a request whose destination cannot be written, before its KV is computed."""
        if own.epoch != self.rank.epoch:
            # Decode meant this rank's predecessor, and may have sent only the digest of a layout
            # which that one knew.
            return
        if is_replaced:
            reason = (
                f"{destination.node} epoch {destination.epoch} has ended; "
                "a restarted process needs a new epoch"
            )
            self.rank.fail(own, "decode_lost", reason)
        elif destination.pages:
            problem = self._problem(destination)
            if problem is not None:
                self.rank.fail(own, "layout_mismatch", problem)

    def _problem(self, destination: Destination) -> str | None:
        problem = None
        config = self.rank.config
        if destination.spans:
            problem = groups.unmatched(
                config.all_groups, destination.all_groups, is_only_stage=config.sizes.pp == 1
            )
        return problem or self.rank.host.problem(destination)

    def _meet(self, own: Incarnation, message: Metadata | Abort, nbytes: int) -> None:
        """Record that decode has found a request, or else make way for its announcement."""
        if needs_quota(self.rank.rooms.get(own.room), message):
            self._evict_until_fits(own.room, message.node, nbytes)
        if own in self.endings.states:
            self.endings.step("SidesMet", own)

    # -- rooms that the engine has not admitted

    def _evict_until_fits(self, number: int, node: str, nbytes: int) -> None:
        """Evict a peer's ended announcements until this one fits."""
        while not self.backlog.fits_quota(number, node, nbytes):
            oldest = self.backlog.pop_oldest_over(node)
            if oldest is None:
                return
            if oldest != number:
                self.rank.host.mark(self.rank.node, "room_evicted")
                self.rank.deliver("RoomEvicted", self.rank.rooms[oldest].incarnation)

    def _announced(self, room: Room, node: str, nbytes: int) -> None:
        """Charge a room that has no request yet to the quota of the peer that announced it."""
        self.backlog.charge(room.incarnation.room, node, nbytes, self.rank.timers.clock_s())
        if room.local.cause is not None:
            self.shed(room.incarnation)
        if self.rank.is_draining:
            self.attempts.never_open(room.incarnation.room)
        elif self.attempts.conflicts is not None:
            self.rank.timers.repeat(CONFLICT_CHECK_S, self.attempts.conflicts.check)

    def shed(self, own: Incarnation) -> None:
        """Drop the page lists of a room that has ended, and allow its eviction."""
        if self.backlog.announced:
            self.backlog.mark_over(own.room)
        self.decodes.shed(own)
