"""Decides which request of this prefill rank a message from decode is about, and answers the rest.

The only records that change here are those of the decision itself: the peer table, and the uses and
deferred messages of ``attempts.py``.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill import room_uses
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.backlog import needs_quota
from kvpoll.statemachine.prefill.epoch_check import epoch_conflict
from kvpoll.statemachine.ranks.declared import is_declared
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import (
    Abort,
    Destination,
    KeepAlive,
    Metadata,
    Switch,
    WriteGrant,
)


class Identity:
    """Identifies the messages of one prefill rank.

    Each public method returns the incarnation that a message may change, or None.
    """

    def __init__(self, attempts: Attempts) -> None:
        self.rank = attempts.rank
        self.decodes = attempts.decodes
        self.attempts = attempts

    def of_metadata(self, message: Metadata) -> Incarnation | None:
        """Identify published pages."""
        rank = self.rank
        destination = message.destination
        if message.addressed.epoch != rank.epoch and rank.tracks_attempts:
            self._answer_stale(message.addressed, message)
            return None
        if self.decodes.receipts.is_closed(destination.publication):
            self._answer_closed(message)
            return None
        refusal = self._refusal(message)
        if refusal is not None:
            self.decodes.refuse(message, refusal)
            return None
        return self._paired(message, destination.bit, destination.nbytes)

    def of_abort(self, message: Abort) -> Incarnation | None:
        """Identify an abort.

        One for this rank's predecessor counts too: the router may have given its request to this
        instance, which would wait for it in vain.
        """
        if self._has_outlived_room(message):
            self.rank.host.mark(self.rank.node, "late_message_refused")
            self.decodes.refuse(message, "room_lost")
            return None
        epoch = self.rank.epoch
        if message.addressed.epoch != epoch:
            message = message._replace(addressed=message.addressed._replace(epoch=epoch))
        own = self._paired(message, message.bit, nbytes=0)
        # A held abort can be acknowledged while the deferred messages are being handled again.
        self.attempts.backlog.withdraw(message.node, message.sender, Metadata)
        return own

    def of_keep_alive(self, message: KeepAlive) -> Incarnation | None:
        """Identify a keep-alive or a declared message. Neither creates a room."""
        rank = self.rank
        is_expected = is_declared(rank, message) if message.name else rank.renewal_s
        if not is_expected or self._is_outdated(message):
            return None
        own = self.attempts.meant_by(message)
        room = rank.rooms.get(message.addressed.room)
        return own if room is not None and own == room.incarnation else None

    def of_grant(self, message: WriteGrant) -> Incarnation | None:
        """Identify a grant, which only a destination of the request can give."""
        own = message.addressed
        entry = self.rank.entries.get(own.pair)
        if entry is None or entry.incarnation != own:
            return None
        return own if self._has_published(own, message) else None

    def of_switch(self, message: Switch) -> Incarnation | None:
        """Identify a switch, which is only about pages that its sender has published here."""
        room = self.rank.rooms.get(message.addressed.room)
        if room is None or message.addressed.epoch != self.rank.epoch:
            return None
        return room.incarnation if self._has_published(room.incarnation, message) else None

    def _has_published(self, own: Incarnation, message: WriteGrant | Switch) -> bool:
        return any(
            destination.node == message.node and destination.incarnation == message.sender
            for destination in self.decodes.of(own)
        )

    def _refusal(self, message: Metadata) -> str | None:
        """Return why pages must not be paired with any request, or None."""
        destination = message.destination
        sizes = self.rank.config.sizes
        assumed = destination.writer_sizes
        # Decode would wait for too few writers. The DP size has no part in that.
        if assumed is not None and assumed != sizes and assumed._replace(dp=sizes.dp) != sizes:
            return (
                f"prefill_lost: prefill has restarted with TP {sizes.tp}, PP {sizes.pp} and CP "
                f"{sizes.cp}, which decode did not know yet; retry the request"
            )
        return epoch_conflict(self.decodes, message) if destination.siblings > 1 else None

    def _paired(self, message: Metadata | Abort, bit: int, nbytes: int) -> Incarnation | None:
        """Pair a message with an attempt that has the room, or can take it."""
        rank = self.rank
        number = message.addressed.room
        is_new = needs_quota(rank.rooms.get(number), message)
        if is_new and not self.attempts.backlog.can_fit(number, message.node, nbytes):
            name = type(message).__name__
            rank.host.dropped("too_many_rooms", f"{name} of {message.node} for room {number}")
            self.decodes.refuse(message, "too_many_rooms")
            return None
        own = self.attempts.meant_by(message)
        if own is None or not rank.tracks_attempts:
            return own
        room = rank.rooms.get(number)
        if room is not None and room.incarnation != own and not rank.machine.accepts(room, own):
            self._answer_stale(own, message)
            return None
        known = self.decodes.destinations.get(own.pair)
        if known and _is_displacing(known, message, bit):
            rank.host.mark(rank.node, "use_refused")
            self.decodes.refuse(message, "room_in_use")
            return None
        return own

    def _has_outlived_room(self, message: Abort) -> bool:
        """Return whether only its publication shows that an abort is about a deleted room (S4).

        It can come any time after this rank's Success, from a decode that answers its heartbeats:
        a link may be slow, or another writer may keep the request alive.
        """
        if not self.decodes.receipts.is_closed(message.publication):
            return False
        uses = self.attempts.uses.get(message.addressed.room, ())
        return room_uses.of_message(uses, message) is None

    def _is_outdated(self, message: KeepAlive) -> bool:
        """Return whether a later attempt or a successor of the sender waits for this room."""
        rank = self.rank
        room = rank.rooms.get(message.addressed.room)
        if room is None or not rank.tracks_attempts:
            return False
        waiter = self.decodes.waiters.get(room.incarnation.pair, {}).get(message.node)
        theirs = message.sender
        if waiter is None or waiter == theirs:
            return False
        if waiter.epoch == theirs.epoch:
            return waiter.attempt > theirs.attempt
        peer = rank.peers.find(message.node, theirs.epoch)
        return peer is not None and peer.is_replaced

    def _answer_closed(self, message: Metadata) -> None:
        """Answer a late copy of pages whose attempt is gone, with its cause if that is known."""
        rank = self.rank
        number = message.addressed.room
        use = room_uses.of_message(self.attempts.uses.get(number, ()), message)
        room = rank.rooms.get(number)
        if use is not None and room is not None and use.attempt < room.incarnation.attempt:
            self._answer_stale(message.addressed._replace(attempt=use.attempt), message)
        else:
            rank.host.mark(rank.node, "late_message_refused")
            self.decodes.refuse(message, rank.numbers.last_cause(number))

    def _answer_stale(self, own: Incarnation, message: Metadata | Abort) -> None:
        """Have the table answer a message for an incarnation that cannot have the room."""
        rank = self.rank
        rank.peers.meet(message.node, Listing(message.sender.epoch))
        if isinstance(message, Metadata):
            arrival = (message.destination.bit, message.destination.siblings)
            rank.deliver("DestinationRegistered", own, arrival, message)
        else:
            rank.deliver("PeerAborted", own, (message.bit, message.cause), message)


def _is_displacing(known: Mapping[int, Destination], message: Metadata | Abort, bit: int) -> bool:
    """Return whether a message contradicts the pages that a request has been given.

    A repeated room and attempt looks like the first, except for the number of its publication.
    """
    holder = known.get(bit)
    if holder is not None and (holder.node != message.node or holder.incarnation != message.sender):
        return True
    if not isinstance(message, Metadata):
        return False
    if holder is not None:
        return message.destination.publication != holder.publication
    # The request may have begun to write, so one more rank would skip its grant.
    siblings = next(iter(known.values())).siblings
    return message.destination.siblings != siblings or len(known) >= siblings
