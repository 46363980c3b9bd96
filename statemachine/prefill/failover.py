"""Holds aborts back on prefill while the router may give their legs to another decode replica.

A draining decode rejects a new leg, and sends prefill an abort. ``spec/attempts.toml`` decides
whether that abort waits here, and what becomes of it afterwards. It is not acknowledged while it
waits, so decode only sees a slow message.

The router may instead give the request up, and use the room again. If it sends both legs at once
and gives no attempt numbers, the next decode leg looks the same in both cases. It *contests* the
rejected leg: it belongs to the next request if that arrives within ``reuse_wait_s``, and otherwise
takes the leg over. Either can be wrong, so decode accepts the KV only if it compares a digest.
The same holds if the next request arrives first, unless the router has cancelled the earlier one.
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
    """A leg that one decode replica has rejected.

    aborts: one from each rank of that replica that has reported it.
    since_s: when the first of them arrived.
    may_be_earlier: it may belong to a request before the one that waits in the room.
    is_contested: the end of the contest ends its wait, and its own timer does not.
    is_taken_over: another replica has since sent a message about the leg.
    """

    aborts: tuple[Abort, ...]
    since_s: float
    may_be_earlier: bool
    is_contested: bool = False
    is_taken_over: bool = False

    @property
    def attempt(self) -> int:
        """Return decode's attempt number for this leg."""
        return self.aborts[0].sender.attempt

    def has_replica_of(self, message: Inquiry) -> bool:
        """Return whether a message comes from the replica that has rejected this leg."""
        nodes = [abort.node for abort in self.aborts]
        return is_same_replica(
            message.node, message.sender.epoch, nodes, self.aborts[0].sender.epoch
        )


class Failovers:
    """Keeps one prefill rank's rejected legs waiting for another decode replica.

    waiting: by room number, the legs whose aborts are held.
    overdue: the leg whose aborts the rank is handling right now, after their wait.
    """

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.waiting: dict[int, list[RejectedLeg]] = {}
        self.overdue: RejectedLeg | None = None

    def hold(self, abort: Abort, may_be_earlier: bool) -> None:
        """Keep an abort for ``failover_wait_s``."""
        host = self.rank.host
        # The replica is about to exit, and only a known peer's Goodbye is recorded.
        self.rank.peers.meet(abort.node, Listing(abort.sender.epoch))
        leg = RejectedLeg(
            aborts=(abort,), since_s=self.rank.timers.clock_s(), may_be_earlier=may_be_earlier
        )
        self.waiting.setdefault(abort.addressed.room, []).append(leg)
        host.mark(self.rank.node, "failover_awaited")
        host.later(host.profile.number("failover_wait_s"), self._expire, abort)

    def join(self, message: Inquiry) -> bool:
        """Hold a message if it reports a rejection that already waits. Returns whether it does."""
        if not isinstance(message, Abort) or not is_drain_rejection(message):
            return False
        legs = self.waiting[message.addressed.room]
        for index, leg in enumerate(legs):
            if leg.has_replica_of(message) and leg.attempt == message.sender.attempt:
                if message not in leg.aborts:
                    self.rank.peers.meet(message.node, Listing(message.sender.epoch))
                    legs[index] = leg._replace(aborts=(*leg.aborts, message))
                return True
        return False

    def contest(self, number: int) -> None:
        """Keep the rejected legs of a room waiting until ``end_waits``."""
        legs = self.waiting.get(number, [])
        for index, leg in enumerate(legs):
            legs[index] = leg._replace(is_contested=True)

    def take_over(self, number: int, attempt: int | None = None) -> None:
        """Record that another replica has a room's rejected legs, or those of one attempt."""
        legs = self.waiting.get(number, [])
        for index, leg in enumerate(legs):
            if attempt in (None, leg.attempt):
                legs[index] = leg._replace(is_taken_over=True)

    def end_waits_before(self, message: Inquiry) -> None:
        """Handle the held aborts that the message's rank has sent earlier, to keep the order."""
        for leg in list(self.waiting[message.addressed.room]):
            senders = [(abort.node, abort.sender.epoch) for abort in leg.aborts]
            is_same_rank = (message.node, message.sender.epoch) in senders
            if is_same_rank and leg.attempt <= message.sender.attempt:
                self._end_wait(leg)

    def end_waits(self, number: int, below: int | None = None) -> None:
        """Handle the held aborts of a room now: all, or those with an attempt number ``below``."""
        for leg in list(self.waiting.get(number, ())):
            if below is None or leg.attempt < below:
                self._end_wait(leg)

    def _expire(self, first_abort: Abort) -> None:
        for leg in list(self.waiting.get(first_abort.addressed.room, ())):
            if leg.aborts[0] == first_abort and not leg.is_contested:
                self._end_wait(leg)

    def _end_wait(self, leg: RejectedLeg) -> None:
        number = leg.aborts[0].addressed.room
        legs = self.waiting[number]
        legs.remove(leg)
        if not legs:
            del self.waiting[number]
        self.overdue = leg
        try:
            for abort in leg.aborts:
                self.rank.receive(abort)
        finally:
            self.overdue = None
