"""Holds aborts back on prefill while the router may give their legs to another decode replica.

A draining decode rejects a new leg, and sends prefill an abort. ``spec/attempts.toml`` decides
whether that abort waits here, and what becomes of it afterwards. It is not acknowledged while it
waits, so decode only sees a slow message.
"""

from __future__ import annotations

from typing import NamedTuple

from kvpoll.spec.vocabulary import DRAINING
from kvpoll.statemachine.prefill.room_uses import is_same_replica
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Abort, Inquiry
from kvpoll.statemachine.ranks.rank import Rank


def is_drain_rejection(message: Inquiry) -> bool:
    """Return whether a message is the abort of a leg that came during a drain."""
    return isinstance(message, Abort) and message.cause == DRAINING


class RejectedLeg(NamedTuple):
    """Records a leg that one decode replica has rejected.

    aborts: one from each rank of that replica that has reported it.
    is_taken_over: another replica has since sent a message about the leg.
    """

    aborts: tuple[Abort, ...]
    is_taken_over: bool = False

    def has_replica_of(self, message: Inquiry) -> bool:
        """Return whether a message comes from the replica that has rejected this leg."""
        nodes = [abort.node for abort in self.aborts]
        return is_same_replica(
            message.node, message.sender.epoch, nodes, self.aborts[0].sender.epoch
        )

    def has_attempt_of(self, message: Inquiry) -> bool:
        """Return whether a message has the attempt number of this leg."""
        return message.sender.attempt == self.aborts[0].sender.attempt


class Failovers:
    """Keeps one prefill rank's rejected legs waiting for another decode replica.

    waiting: by room number, the legs whose aborts are held.
    overdue: the leg whose aborts the rank is handling right now, after their wait.
    """

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.waiting: dict[int, list[RejectedLeg]] = {}
        self.overdue: RejectedLeg | None = None

    def hold(self, abort: Abort) -> None:
        """Keep an abort for ``failover_wait_s``."""
        host = self.rank.host
        # The replica is about to exit, and only a known peer's Goodbye is recorded.
        self.rank.peers.meet(abort.node, Listing(abort.sender.epoch))
        self.waiting.setdefault(abort.addressed.room, []).append(RejectedLeg(aborts=(abort,)))
        host.mark(self.rank.node, "failover_awaited")
        host.later(host.profile.number("failover_wait_s"), self._end_wait, abort)

    def join(self, message: Inquiry) -> bool:
        """Hold a message if it reports a rejection that already waits. Returns whether it does."""
        if not isinstance(message, Abort) or not is_drain_rejection(message):
            return False
        legs = self.waiting[message.addressed.room]
        for index, leg in enumerate(legs):
            if leg.has_replica_of(message) and leg.has_attempt_of(message):
                if message not in leg.aborts:
                    self.rank.peers.meet(message.node, Listing(message.sender.epoch))
                    legs[index] = leg._replace(aborts=(*leg.aborts, message))
                return True
        return False

    def end_waits_before(self, message: Inquiry) -> None:
        """Handle the held abort of the message's own use first, to keep the two in order."""
        for leg in list(self.waiting[message.addressed.room]):
            if leg.has_replica_of(message) and leg.has_attempt_of(message):
                self._end_wait(leg.aborts[0])

    def note_new_use(self, message: Inquiry, compares_numbers: bool) -> None:
        """Record that the message's use has taken over the rejected legs of its room.

        compares_numbers: it takes over only those with its attempt number.
        """
        legs = self.waiting.get(message.addressed.room, [])
        for index, leg in enumerate(legs):
            if leg.has_attempt_of(message) or not compares_numbers:
                legs[index] = leg._replace(is_taken_over=True)

    def end_waits(self, number: int) -> None:
        """Handle all held aborts of a room, after the current step."""
        for leg in self.waiting.get(number, ()):
            self.rank.host.after(0.0, self._end_wait, leg.aborts[0])

    def _end_wait(self, first_abort: Abort) -> None:
        number = first_abort.addressed.room
        legs = self.waiting.get(number, [])
        leg = next((held for held in legs if held.aborts[0] == first_abort), None)
        if leg is None:  # Its wait has ended early.
            return
        legs.remove(leg)
        if not legs:
            del self.waiting[number]
        self.overdue = leg
        try:
            for abort in leg.aborts:
                self.rank.receive(abort)
        finally:
            self.overdue = None
