"""Decode's messages on a prefill rank: which attempt each is about, and the rooms that only decode has announced."""

from __future__ import annotations

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import decisions, groups
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.epoch_check import refuses_epochs
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Abort, Destination, Inquiry, KeepAlive, Metadata
from kvpoll.statemachine.ranks.rank import KEYS, Rank
from kvpoll.statemachine.ranks.rejections import CONFLICT_CHECK_S, Conflicts
from kvpoll.statemachine.ranks.uses import unless_taken, use_of


class Inbox:
    """The messages of one prefill rank.

    admits_first: decode gets a request only after this rank has admitted it. working: the rooms that the engine
    computes or sends. Both are kept only where there is a clock.
    """

    def __init__(self, rank: Rank, decodes: DecodeRanks) -> None:
        self.rank, self.decodes = rank, decodes
        self.backlog = Backlog()
        self.admits_first = False
        self.working: set[int] = set()
        self.conflicts: Conflicts | None = None
        if rank.config.sizes.dp > 1 and decisions.searches_late(rank.host.profile):
            self.conflicts = Conflicts(rank, self.backlog, decodes)

    def receive_metadata(self, message: Metadata) -> None:
        """A decode rank has published its pages."""
        rank, decodes, destination = self.rank, self.decodes, message.destination
        if destination.siblings > 1 and refuses_epochs(decodes, message):
            return
        own = self._local_incarnation(message, destination.nbytes)
        if own is None:
            return
        key, peer = rank.key(own), rank.peers.meet(destination.node, Listing(destination.epoch))
        aborted = rank.rooms.get(own.room) if decodes.askers else None
        if aborted is not None and rank.key(aborted.incarnation) not in decodes.askers:
            aborted = None
        if destination.pages and (destination.groups or rank.config.groups):
            pages, spans = groups.arranged(rank.config.all_groups, destination.all_groups, destination.pages)
            destination = destination._replace(pages=pages, spans=spans)
        known = decodes.destinations.setdefault(key, {})
        if destination.bit in known:
            rank.unindex([known[destination.bit]], own.room)
        known[destination.bit] = destination
        rank.deliver("DestinationRegistered", own, (destination.bit, destination.siblings), message)
        room = rank.rooms.get(own.room)
        if room is None or rank.key(room.incarnation) != key:
            decodes.destinations.pop(key, None)
            return
        rank.index(room)
        if room.local.poll == "Announced":
            self._announced(room, destination.node, destination.nbytes)
            if aborted is not None and aborted.incarnation != own:
                self._expire_announcement_soon(room, aborted)
        elif own.pair in rank.entries:
            self.check(own, destination, peer.is_replaced)
        elif room.local.poll == "Retired" and rank.key is KEYS[True]:
            decodes.shed(own)

    def receive_abort(self, message: Abort) -> None:
        """A decode rank has given up. The abort applies to this instance even if decode addressed its predecessor."""
        rank, askers = self.rank, self.decodes.askers
        if message.addressed.epoch != rank.epoch:
            message = message._replace(addressed=message.addressed._replace(epoch=rank.epoch))
        own = self._local_incarnation(message, 0)
        if own is None:
            return
        if message.reason:
            rank.host.explain(own, message.reason)
        key = rank.key(own)
        rank.peers.meet(message.node, Listing(message.sender.epoch))
        askers.setdefault(key, {})[message.bit] = (message.node, message.sender)
        rank.deliver("PeerAborted", own, (message.bit, message.cause or "aborted_by_decode"), message)
        room = rank.rooms.get(own.room)
        if room is None or rank.key(room.incarnation) != key:
            askers.pop(key, None)
            if room is None:
                rank.forget_number(own)
            elif (former := rank.former.get(own.room)) and former[0].incarnation == own:
                self._expire_announcement_soon(room, former[0])
        elif room.local.poll == "Announced":
            self._announced(room, message.node, 0)

    def receive_keep_alive(self, message: KeepAlive) -> None:
        """A decode rank still holds a request. This creates no room, and does not decide which attempt is meant."""
        rank, node, theirs = self.rank, message.node, message.sender
        room = rank.rooms.get(message.addressed.room)
        if (room is None and self._refuses_late(message)) or not rank.renewal_s:
            return
        if room is None or rank.uses.peek(room, message.addressed, use_of(node, theirs)) != room.incarnation:
            if self.conflicts is not None:
                self.conflicts.ask_about(message)
            return
        own = room.incarnation
        rank.peers.meet(node, Listing(theirs.epoch))
        if room.local.poll == "Failed" or room.local.poll == "Retired":
            rank.deliver("KeepAliveReceived", own, False, message)
            return
        if not message.has_published and rank.timers.has_clock:
            self.decodes.waiters.setdefault(rank.key(own), {})[node] = theirs
        if not rank.is_stalled:
            if (entry := rank.entries.get(own.pair)) is not None:
                entry.earlier_abort = None
            if not (message.has_published and self._waits_for(node, own)):
                rank.deliver("KeepAliveReceived", own, self._is_busy_since(own.room), message)

    def _waits_for(self, node: str, own: Incarnation) -> bool:
        """Does this rank lack the pages, or the grant, of a decode rank that has published?

        Then a message was lost and each side waits for the other, so neither may renew its timeout.
        """
        entry, known = self.rank.entries.get(own.pair), self.decodes.of(own)
        return all(each.node != node for each in known) or (entry is not None and node in (entry.asked or ()))

    def _is_busy_since(self, number: int) -> bool:
        """Has the engine worked on earlier requests, and admitted none, since this room was announced?

        Then the request may be waiting in its inbox. An engine that is idle, or admits others, has lost it. A request
        that only waits for decode's pages is no work: it may be waiting for those of this room.
        """
        since_s, newest = self.backlog.announced_s.get(number), next(reversed(self.rank.entries.values()), None)
        return since_s is not None and newest is not None and newest.admitted_s <= since_s and bool(self.working)

    def check(self, own: Incarnation, destination: Destination, is_replaced: bool = False) -> None:
        """Fail a request at once, not after its KV is computed, if this rank cannot write to its destination."""
        if is_replaced:
            reason = f"{destination.node} epoch {destination.epoch} has ended; a restarted process needs a new epoch"
            self.rank.fail(own, "decode_lost", reason)
        elif destination.pages and (problem := self._problem(destination)) is not None:
            self.rank.fail(own, "layout_mismatch", problem)

    def _problem(self, destination: Destination) -> str | None:
        problem, config = None, self.rank.config
        if destination.spans:
            problem = groups.unmatched(config.all_groups, destination.all_groups, config.sizes.pp == 1)
        return problem or self.rank.host.problem(destination)

    # -- which attempt is meant

    def _local_incarnation(self, message: Metadata | Abort, nbytes: int) -> Incarnation | None:
        """The local incarnation that a message of decode is about. None if it was refused, or has to wait."""
        rank, decodes, own, node, theirs = self.rank, self.decodes, message.addressed, message.node, message.sender
        room, has_pages = rank.rooms.get(own.room), isinstance(message, Metadata)
        if room is None and self._refuses_late(message):
            return None
        # The abort of a known room is never refused: it would be acknowledged, and its pages written all the same.
        is_new = room is None or (has_pages and not room.local.owned)
        if is_new and not self._make_room(own.room, node, nbytes):
            rank.host.dropped("too_many_rooms", f"{type(message).__name__} of {node} for room {theirs.room}")
            decodes.refuse(message, "too_many_rooms")
            return None
        if room is not None or own.epoch == rank.epoch:
            own = rank.uses.resolve(room, has_pages, own, use_of(node, theirs))
        for known in (decodes.destinations.get(own.pair), decodes.askers.get(own.pair)):
            if known:
                own = unless_taken(own, node, theirs, known.values())
        if room is None or own.attempt <= room.incarnation.attempt:
            return own
        if rank.uses.was_skipped(room, own) and own.room not in rank.parked:
            decodes.refuse(message, "room_in_use")  # prefill rejected it, so nobody will open this attempt
            return None
        if not rank.machine.is_ahead(room, own):
            return own
        if self.backlog.defer(own.room, message._replace(addressed=own)):
            rank.host.mark(rank.node, "attempt_ahead")
        return None

    def _refuses_late(self, message: Inquiry) -> bool:
        """Answer a message that is about a room which has been deleted. Returns whether it is."""
        may_be_new = not isinstance(message, Abort) and not self.admits_first
        cause = self.rank.uses.cause_if_late(message.addressed, may_be_new)
        if cause is not None:
            self.rank.host.mark(self.rank.node, "late_message_refused")
            self.decodes.refuse(message, cause)
        return cause is not None

    def await_retry_confirmation(self, entry: Entry) -> None:
        """Handle a request whose room decode has already aborted, where the engine gives no attempt numbers.

        It is either the aborted request or a retry. It counts as a retry only if decode sends another message for the
        room within ``reuse_wait_s``.
        """
        room = self.rank.rooms.get(entry.incarnation.room)
        if room is not None and room.local.poll == "Announced" and room.incarnation.room in self.rank.uses:
            entry.earlier_abort = room.local.cause if room.incarnation.attempt < entry.incarnation.attempt else None
            if entry.earlier_abort is not None:
                self.rank.host.later(self.rank.host.profile.number("reuse_wait_s"), self._fail_unconfirmed_retry, entry)

    def _fail_unconfirmed_retry(self, entry: Entry) -> None:
        own = entry.incarnation
        is_unheard = self.rank.poll(entry) == "Bootstrapping" and self.rank.key(own) not in self.decodes.destinations
        if entry.earlier_abort is not None and is_unheard and not entry.is_computing and not self.rank.stopped:
            self.rank.fail(own, entry.earlier_abort, "decode gave the request up before it reached prefill")

    # -- rooms that the engine has not admitted

    def _make_room(self, number: int, node: str, nbytes: int) -> bool:
        """May a peer announce this room? Its announcements that are over are evicted as needed."""
        while not self.backlog.has_room(number, node, nbytes):
            oldest = self.backlog.pop_oldest_over(node)
            if oldest is None:
                return False
            if oldest != number:
                self.rank.host.mark(self.rank.node, "room_evicted")
                self.rank.deliver("RoomEvicted", self.rank.rooms[oldest].incarnation)
        return True

    def _announced(self, room: Room, node: str, nbytes: int) -> None:
        self.backlog.charge(room.incarnation.room, node, nbytes, self.rank.timers.clock_s())
        if room.local.cause is not None:
            self.shed(room.incarnation)
        if self.rank.is_draining:
            self.never_open(room.incarnation.room)
        elif self.conflicts is not None:
            self.rank.timers.repeat(CONFLICT_CHECK_S, self.conflicts.check)

    def _expire_announcement_soon(self, room: Room, former: Room) -> None:
        """Expire an announced room early if decode aborted the previous attempt although that succeeded here.

        Without attempt numbers, that KV may have gone to an earlier request with the same room. The announced request
        is then its real owner, and will not arrive again.
        """
        if room.local.poll == "Announced" and former.local.cause is None and room.incarnation.room in self.rank.uses:
            self.rank.host.later(
                self.rank.host.profile.number("reuse_wait_s"), self._end_announcement, room.incarnation
            )

    def _end_announcement(self, own: Incarnation) -> None:
        room = self.rank.rooms.get(own.room)
        if room is not None and room.incarnation == own and not self.rank.stopped:
            self.never_open(own.room, "its KV has gone to another request with this room")

    def never_open(self, number: int, reason: str = "this prefill drains") -> None:
        """Fail a room at once if it is only announced."""
        room = self.rank.rooms.get(number)
        if room is not None and room.local.poll == "Announced":
            self.rank.host.explain(room.incarnation, reason)
            self.rank.expire(room.incarnation, "announced")

    def shed(self, own: Incarnation) -> None:
        """A room is over, so it needs neither its quota nor its page lists."""
        if self.backlog.announced:
            self.backlog.mark_over(own.room)
        self.decodes.shed(own)
