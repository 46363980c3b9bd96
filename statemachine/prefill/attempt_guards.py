"""Evaluates the guards of ``spec/attempts.toml`` on a room of prefill and a message for it.

A router may retry a request with the same room number. Prefill must then work out which of its own
attempts a message from decode belongs to. The guards use these terms:

* A *leg* is the half of a request that the router sends to one side.
* A *use* is one attempt of one decode replica at a room (``room_uses.py``).
* A use is *paired* with the prefill attempt that is taken to be the same request.
* A *guess* is prefill's decision to fail an attempt whose other leg has not arrived in time.

Each guard's docstring states when it is true. No guard changes anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from kvpoll.spec.vocabulary import DECLINED, REFUSALS, Incarnation
from kvpoll.statemachine.hosting.dp_table import LATE_FAILOVER_S
from kvpoll.statemachine.machine import ABSENT, UNOWNED, Room
from kvpoll.statemachine.prefill import room_uses
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.failover import Failovers, is_drain_rejection
from kvpoll.statemachine.prefill.room_uses import REFUSED, Use, is_same_replica
from kvpoll.statemachine.ranks.messages import Abort, Inquiry, KeepAlive
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Attempt

UNUSED: Final = Attempt()

LATE_LEG_WAITS: Final = 4
"""A leg that arrives within this many ``reuse_wait_s`` of a guess suggests that it was wrong."""

_NOBODY: Final = Incarnation(room=0, attempt=REFUSED, epoch=-1)
NO_MESSAGE: Final = KeepAlive(addressed=_NOBODY, node="", sender=_NOBODY, has_published=False)
NO_ROOM: Final = Room(Incarnation(room=0, attempt=REFUSED - 1, epoch=-1), ABSENT)
"""These stand in for a missing message and a missing room, so that guards need no None checks."""


class AttemptRecords(Protocol):
    """Declares the attributes of ``Attempts`` that the guards read. They are documented there."""

    rank: Rank
    backlog: Backlog
    decodes: DecodeRanks
    failovers: Failovers
    states: dict[int, Attempt]
    uses: dict[int, tuple[Use, ...]]
    noted_s: dict[int, float]
    deleted: dict[int, tuple[Use, ...]]
    rejected: dict[int, tuple[int, ...]]
    admits_first: bool


class AttemptGuards:
    """Evaluates the table's guards for one room and the message that has arrived for it.

    number: the room number.
    current: the attempt that holds the room. If there is no room, a value that matches no use.
    """

    __slots__ = ("attempts", "current", "message", "number", "rank", "room")

    def __init__(
        self, attempts: AttemptRecords, number: int, message: Inquiry = NO_MESSAGE
    ) -> None:
        self.attempts = attempts
        self.rank = attempts.rank
        self.number = number
        self.message = message
        self.room = self.rank.rooms.get(number, NO_ROOM)
        self.current = self.room.incarnation.attempt

    @property
    def _uses(self) -> Sequence[Use]:
        return self.attempts.uses.get(self.number, ())

    @property
    def _former(self) -> Room:
        return self.rank.former.get(self.number, (NO_ROOM,))[0]

    @property
    def _waiters(self) -> dict[str, Incarnation]:
        return self.attempts.decodes.waiters.get((self.number, self.current), {})

    def _is_from(self, nodes: Sequence[str], theirs: Incarnation) -> bool:
        return is_same_replica(self.message.node, self.message.sender.epoch, nodes, theirs.epoch)

    def _is_comparable(self, use: Use) -> bool:
        """Return whether this use and the message take attempt numbers from the same counter."""
        return self.may_be_numbered or self._is_from(use.nodes, use.theirs)

    @property
    def earlier_cause(self) -> str:
        """Return the failure cause of the use that ended before this request arrived."""
        cause = self.message.cause if isinstance(self.message, Abort) else self._former.local.cause
        return cause or "decode_lost"

    # -- the room

    @property
    def has_use(self) -> bool:
        """A use is paired with the current attempt."""
        return self.current in [use.attempt for use in self._uses]

    @property
    def use_has_other_number(self) -> bool:
        """The current attempt is paired with a use that has another attempt number on decode."""
        return any(use.attempt == self.current != use.theirs.attempt for use in self._uses)

    @property
    def awaits_failover(self) -> bool:
        """The abort of a draining decode is being held for this room."""
        return self.number in self.attempts.failovers.waiting

    @property
    def follows_rejection(self) -> bool:
        """The room's last use was rejected by a draining decode, and a failover may still come."""
        paired = [use for use in self._uses if use.attempt != REFUSED]
        if not paired or not paired[-1].was_rejected:
            return False
        return self.rank.timers.clock_s() - paired[-1].since_s < LATE_FAILOVER_S

    @property
    def is_orphan(self) -> bool:
        """The current attempt has failed without being paired with a use."""
        return self.room.local.cause is not None and not self.has_use

    @property
    def room_is_busy(self) -> bool:
        """A request, or one of its writes, still holds the room."""
        return self.room is not NO_ROOM and self.room.local.poll not in UNOWNED

    @property
    def was_refused(self) -> bool:
        """Prefill's engine has declined the request."""
        return self.room.local.cause in REFUSALS

    @property
    def request_is_idle(self) -> bool:
        """The request is waiting for decode, and its prompt is not being computed."""
        entry = self.rank.entries.get((self.number, self.current))
        return (
            self.room.local.poll == "Bootstrapping" and entry is not None and not entry.is_computing
        )

    @property
    def is_first_attempt(self) -> bool:
        """The room has had no other attempt."""
        return self.current == 0

    @property
    def is_recent(self) -> bool:
        """The action ``NoteTime`` last ran less than ``reuse_wait_s`` ago."""
        return self._noted_within(1)

    @property
    def follows_guess(self) -> bool:
        """A guess has recently failed an attempt, and this may be that attempt's other leg."""
        has_guessed = self.attempts.states.get(self.number, UNUSED).guesses > 0
        return has_guessed and self._noted_within(LATE_LEG_WAITS)

    def _noted_within(self, waits: int) -> bool:
        age_s = self.rank.timers.clock_s() - self.attempts.noted_s.get(self.number, 0.0)
        return age_s < waits * self.rank.host.profile.number("reuse_wait_s")

    @property
    def announcer_waits(self) -> bool:
        """Decode's message arrived before the request, and that decode is still waiting.

        It has not aborted, and none of its ranks that published pages is lost or replaced.
        """
        if self.room.local.poll != "Announced" or self.room.local.cause is not None:
            return False
        for destination in self.attempts.decodes.of(self.room.incarnation):
            peer = self.rank.peers.find(destination.node, destination.epoch)
            if destination.pages and (peer is None or peer.is_gone):
                return False
        return True

    @property
    def rank_drains(self) -> bool:
        """The rank is draining, and admits no new request."""
        return self.rank.is_draining

    @property
    def awaits_first_request(self) -> bool:
        """No request has come yet to show whether the engine gives attempt numbers."""
        return self.rank.numbers.engine_counts is None

    # -- the message

    @property
    def names_current(self) -> bool:
        """The message has the number of the current attempt."""
        return self.message.addressed.attempt == self.current

    @property
    def names_rejected(self) -> bool:
        """The message names an attempt that this rank has rejected, or another replica declined."""
        attempt = self.message.addressed.attempt
        if self.room.local.cause == DECLINED and attempt == self.current:
            return self.has_use
        return attempt > self.current and attempt in self.attempts.rejected.get(self.number, ())

    @property
    def is_of_rival(self) -> bool:
        """The message aborts a request that found the room in use on decode."""
        return isinstance(self.message, Abort) and self.message.cause == "room_in_use"

    @property
    def is_refusal(self) -> bool:
        """The message aborts a request that decode's engine has declined."""
        return isinstance(self.message, Abort) and self.message.cause in (DECLINED, *REFUSALS)

    @property
    def may_fail_over(self) -> bool:
        """The message is a draining decode's abort, and has not yet been held for a failover."""
        return is_drain_rejection(self.message) and self.attempts.failovers.overdue is None

    @property
    def has_failed_over(self) -> bool:
        """Another replica took the request over while this draining decode's abort was held."""
        leg = self.attempts.failovers.overdue
        return leg is not None and leg.is_taken_over

    @property
    def contests_failover(self) -> bool:
        """The message's use may have taken over a rejected leg, or belong to the next request."""
        if self.number not in self.attempts.failovers.waiting:
            return False
        entry = self.rank.entries.get((self.number, self.current))
        if entry is None or self.number not in self.rank.numbers:
            return False
        leg = self.attempts.failovers.waiting[self.number][-1]
        # With prefill first, another request would have been here before its use.
        has_other_request = self.attempts.states[self.number].rivals or leg.may_be_earlier
        if self.attempts.admits_first and not has_other_request:
            return False
        if leg.is_taken_over or isinstance(self.message, Abort):
            return False
        # As in the state Tentative, a request keeps a use that comes soon after an earlier abort.
        age_s = self.rank.timers.clock_s() - max(entry.admitted_s, leg.since_s)
        follows_closely = age_s < self.rank.host.profile.number("reuse_wait_s")
        return not (leg.may_be_earlier and follows_closely)

    @property
    def contests_late_failover(self) -> bool:
        """Another replica's use is deferred after a drain rejection. Either may be the failover."""
        deferred = self.attempts.backlog.early.get(self.number, ())
        return self.follows_rejection and any(
            not self._is_from((other.node,), other.sender) for other in deferred
        )

    @property
    def is_late_failover(self) -> bool:
        """The message is certain to be about a rejected leg whose wait has ended."""
        if self.number not in self.attempts.uses:
            return False
        if not self.rank.numbers.engine_counts:
            return self.follows_rejection and self.is_duplicate
        missed = [use for use in self._uses if use.was_rejected and use.attempt != REFUSED]
        return any(use.theirs.attempt == self.message.sender.attempt for use in missed)

    @property
    def is_ahead(self) -> bool:
        """The message has a later attempt number, and the room is still busy."""
        return self.rank.machine.is_ahead(self.room, self.message.addressed)

    @property
    def names_deleted_room(self) -> bool:
        """The message has the number of an attempt whose tombstone has expired."""
        return self.rank.numbers.is_forgotten(self.message.addressed)

    @property
    def is_later_use(self) -> bool:
        """The message belongs to a new request for a room that has been deleted.

        Every earlier request of the room was paired, and none with the message's use.
        """
        uses = self.attempts.deleted.get(self.number)
        if not self.may_be_new or not uses:
            return False
        return room_uses.find(uses, self.message.node, self.message.sender) is None

    @property
    def may_be_new(self) -> bool:
        """The message could belong to a request that has not arrived, whatever its number."""
        return not self.attempts.admits_first and not self.rank.numbers.engine_counts

    @property
    def may_be_numbered(self) -> bool:
        """The room's next request could come with an attempt number."""
        return self.number not in self.rank.numbers and self.rank.numbers.engine_counts is not False

    @property
    def is_superseded(self) -> bool:
        """Decode has already made a later attempt than the one in this message.

        Attempts of other replicas count only if the engine may supply the attempt numbers.
        """
        attempt = self.message.sender.attempt
        return any(use.theirs.attempt > attempt and self._is_comparable(use) for use in self._uses)

    @property
    def follows_announcer(self) -> bool:
        """The message's use supersedes the use that is paired with the current attempt."""
        attempt = self.message.sender.attempt
        earlier = [
            use
            for use in self._uses
            if use.attempt == self.current and use.theirs.attempt < attempt
        ]
        return any(self._is_comparable(use) for use in earlier)

    @property
    def is_duplicate(self) -> bool:
        """The message comes from a second decode replica, and cannot be a retry.

        A retry would have reached prefill first, and no request is parked for this room.
        """
        is_other_replica = not any(
            self._is_from(use.nodes, use.theirs)
            for use in self._uses
            if use.attempt == self.current
        )
        return (
            is_other_replica and self.attempts.admits_first and self.number not in self.rank.parked
        )

    @property
    def cannot_be_earlier(self) -> bool:
        """The message cannot be left over from an earlier request.

        Its use has sent a keep-alive while the current request was live.
        """
        return self._waiters.get(self.message.node) == self.message.sender

    @property
    def cannot_be_retry(self) -> bool:
        """The message cannot belong to a retry that has yet to reach prefill.

        Either the room is still busy, or retries reach prefill before decode, or the message's
        use was already waiting while the current request was live.
        """
        return self.room_is_busy or self.attempts.admits_first or self.cannot_be_earlier

    @property
    def another_replica_waits(self) -> bool:
        """Another decode replica waits for memory for this request, and has not aborted."""
        return any(
            not self._is_from((node,), theirs) and room_uses.find(self._uses, node, theirs) is None
            for node, theirs in self._waiters.items()
        )

    @property
    def _paired_attempt(self) -> int:
        use = room_uses.find(self._uses, self.message.node, self.message.sender)
        return REFUSED if use is None else use.attempt

    @property
    def is_of_current(self) -> bool:
        """The message's use is paired with the current attempt."""
        return self._paired_attempt == self.current

    @property
    def aborts_last_success(self) -> bool:
        """The message's use is paired with the last request, which has succeeded here."""
        own, local = self.room if self.room.local.owned else self._former
        return (
            self._paired_attempt == own.attempt
            and local.poll in ("Success", "Retired")
            and local.cause is None
        )
