"""Runs ``spec/attempts.toml`` on a prefill rank: which attempt each request and each of decode's
messages is about.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import DECLINED, REFUSALS, Incarnation
from kvpoll.statemachine import decisions
from kvpoll.statemachine.machine import ABSENT, UNOWNED, Room
from kvpoll.statemachine.prefill import room_uses
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.conflict_relay import ConflictRelay
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.failover import Failovers, is_drain_rejection
from kvpoll.statemachine.prefill.room_uses import REFUSED, Use, is_same_replica
from kvpoll.statemachine.ranks.attempt_numbers import FORGOTTEN_MAX
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.messages import Abort, Inquiry, KeepAlive, Metadata
from kvpoll.statemachine.ranks.rank import KEYS, Rank
from kvpoll.statemachine.roles import Attempt

UNUSED: Final = Attempt()
NUMBERED: Final = Attempt("Numbered")
FACTS: Final = {Metadata: "NewUsePublished", Abort: "NewUseAborted", KeepAlive: "NewUseWaits"}

LATE_LEG_WAITS: Final = 4
"""For how many ``reuse_wait_s`` after a guess an arrival suggests that the guess was wrong."""

NO_MESSAGE: Final = KeepAlive(Incarnation(0, REFUSED, -1), "", Incarnation(0, REFUSED, -1), False)
NO_ROOM: Final = Room(Incarnation(0, REFUSED - 1, -1), ABSENT)
"""What the guards see of a fact without a message, and of a number without a room."""


class Attempts:
    """The machines of one prefill rank. A profile that ignores attempts has none.

    By room number: states, the known uses, and noted_s, the time of ``NoteTime``. admits_first:
    decode gets a request only after this rank has admitted it. deleted: the uses of remembered
    rooms that no further use was expected for.
    rejected: the engine's attempt numbers that found the room in use.
    """

    def __init__(self, rank: Rank, decodes: DecodeRanks, backlog: Backlog) -> None:
        self.rank, self.decodes, self.backlog = rank, decodes, backlog
        self.states: dict[int, Attempt] = {}
        self.uses: dict[int, tuple[Use, ...]] = {}
        self.noted_s: dict[int, float] = {}
        self.deleted: dict[int, tuple[Use, ...]] = {}
        self.rejected: dict[int, tuple[int, ...]] = {}
        self.failovers = Failovers(rank)
        self.admits_first = False
        self.conflicts: ConflictRelay | None = None
        if rank.config.sizes.dp > 1 and decisions.searches_late(rank.host.profile):
            self.conflicts = ConflictRelay(rank, backlog, decodes)

    def takes_announced(self, number: int) -> bool:
        """Would a request without an attempt number get the attempt that decode has announced?"""
        _, orders = self.rank.host.machines.attempt.decide(
            self._state(number), "RequestArrived", Seen(self, number)
        )
        return ("TakeAnnounced", None) in orders

    def opened(self, own: Incarnation, is_rejected: bool) -> None:
        """A request has opened its room, or has found it in use."""
        number, is_numbered = own.room, own.room not in self.rank.numbers
        if not is_rejected:
            self.step("NumberedRequestOpened" if is_numbered else "RequestOpened", number)
            return
        if is_numbered:
            self.rejected[number] = (*self.rejected.get(number, ()), own.attempt)[
                -room_uses.USES_MAX :
            ]
        self.step("RequestRejected", number)

    def meant_by(self, message: Inquiry) -> Incarnation | None:
        """The local incarnation that a message is about. None if it was answered here, or has to
        wait.
        """
        rank, addressed, number = self.rank, message.addressed, message.addressed.room
        if addressed.epoch != rank.epoch or rank.key is not KEYS[True]:
            return addressed
        if number in self.failovers.waiting and self.failovers.overdue is None:
            if self.failovers.join(message):
                return None
            self._update_failovers(message)
        use = self._known_use(message) if number in self.uses else None
        if use is not None and isinstance(message, Abort):
            self.step("PairedUseAborted", number, message)
        attempt = self.step(FACTS[type(message)], number, message) if use is None else use.attempt
        if attempt is None:
            return None
        return addressed if attempt == addressed.attempt else addressed._replace(attempt=attempt)

    def _update_failovers(self, message: Inquiry) -> None:
        """Record what a message means for the rejected legs of its room."""
        number = message.addressed.room
        self.failovers.end_waits_before(message)
        if room_uses.find(self.uses.get(number, ()), message.node, message.sender) is None:
            self.failovers.note_new_use(
                message, compares_numbers=Seen(self, number).may_be_numbered
            )

    def _known_use(self, message: Inquiry) -> Use | None:
        rank, number = self.rank, message.addressed.room
        uses, current = self.uses[number], rank.rooms.get(number, NO_ROOM).incarnation.attempt
        if len(uses) > 1:
            since_s = rank.timers.clock_s() - remembered_s(rank.host.profile)
            uses = self.uses[number] = room_uses.recent(uses, current, since_s)
        use = room_uses.find(uses, message.node, message.sender)
        if use is not None and message.node not in use.nodes and not isinstance(message, KeepAlive):
            self.uses[number] = room_uses.joined(uses, use, message.node)
        return use

    def step(self, fact: str, number: int, message: Inquiry = NO_MESSAGE) -> int | None:
        """Apply a fact and carry out the actions. Returns the attempt to which the message applies,
        if any.
        """
        if self.rank.key is not KEYS[True]:
            return None
        state, seen, attempt = self._state(number), Seen(self, number, message), None
        after, orders = self.rank.host.machines.attempt.decide(state, fact, seen)
        if after != UNUSED or number in self.states:
            self.states[number] = after
        for action, argument in orders:
            if action == "Answer":
                attempt = seen.current
            elif action in ("Pair", "PairByNumber", "Announce"):
                attempt = self._attempt_for(action, seen)
                self._remember(seen, attempt)
            else:
                self._act(action, argument, seen)
        return attempt

    def _state(self, number: int) -> Attempt:
        return self.states.get(number) or (NUMBERED if number in self.rank.rooms else UNUSED)

    def forget(self, number: int) -> None:
        """The rank has no room of this number any more."""
        state, uses = self.states.pop(number, UNUSED), self.uses.pop(number, ())
        if state.state == "Paired" and self.rank.numbers.remembers(number):
            put_newest(self.deleted, number, uses, FORGOTTEN_MAX)
        elif state != UNUSED:
            self.deleted.pop(number, None)
        self.noted_s.pop(number, None)
        self.rejected.pop(number, None)

    # -- actions

    def _attempt_for(self, action: str, seen: Seen) -> int:
        rank, number, named = self.rank, seen.number, seen.message.addressed.attempt
        if action != "Announce":
            return seen.current if action == "Pair" else named
        if seen.room is not NO_ROOM and not seen.follows_announcer:
            self.dismiss_announcer(seen.room)
        for entry in rank.parked.get(number, ()):
            if entry.incarnation.attempt > seen.current:
                return entry.incarnation.attempt
        unused = rank.numbers.unused(number, rank.rooms.get(number))
        # the engine may give that number
        return unused if number in rank.numbers else max(named, unused)

    def dismiss_announcer(self, room: Room) -> None:
        """Another attempt takes a room over. Notify the decode ranks that had announced it, which
        count as lost.
        """
        if room.local.poll == "Announced" and room.local.cause is None:
            self.decodes.fail_all(room.incarnation, "decode_lost")

    def _remember(self, seen: Seen, attempt: int) -> None:
        use = Use(attempt, seen.message.sender, (seen.message.node,), self.rank.timers.clock_s())
        self.uses[seen.number] = (*self.uses.get(seen.number, ()), use)

    def _act(self, action: str, cause: str, seen: Seen) -> None:
        rank, own = self.rank, seen.room.incarnation
        if action == "Resume":
            self.resume(seen.number)
        elif action == "NoteTime":
            self.noted_s[seen.number] = rank.timers.clock_s()
        elif action == "AwaitUse":
            rank.host.later(self._wait_s(seen.number), self._use_overdue, own, seen.message)
        elif action == "AwaitRequest":
            rank.host.later(self._wait_s(seen.number), self._request_overdue, own)
        elif action == "FailRequest":
            rank.host.mark(rank.node, "late_request_failed")
            rank.fail(
                own, seen.earlier_cause, "decode gave the request up before it reached prefill"
            )
        elif action == "FailMispaired":
            rank.fail(own, "room_in_use", "decode's pages in this room are for another attempt")
        elif action == "EndFailover":
            self.failovers.end_waits(seen.number)
        elif action == "EndAnnouncement":
            self.never_open(seen.number, "its KV has gone to another request with this room")
        elif seen.message is not NO_MESSAGE:
            # a defect can order the others for a fact that has none
            self._act_on_message(action, cause, seen)

    def _act_on_message(self, action: str, cause: str, seen: Seen) -> None:
        rank, message = self.rank, seen.message
        if action == "Refuse":
            rank.host.mark(rank.node, "use_refused")
            if seen.room is not NO_ROOM:
                self._remember(seen, REFUSED)
            self.decodes.refuse(message, cause)
        elif action == "RefuseLate":
            rank.host.mark(rank.node, "late_message_refused")
            self.decodes.refuse(message, rank.numbers.last_cause(seen.number))
        elif action == "Withdraw":
            self.backlog.withdraw(seen.number, message)
            self.decodes.refuse(message, "room_in_use")
        elif action == "Defer":
            if self.backlog.defer(seen.number, message):
                rank.host.mark(rank.node, "attempt_ahead")
        elif action == "AwaitFailover" and isinstance(message, Abort):
            self.failovers.hold(message)
        elif (
            action == "CheckConflict"
            and self.conflicts is not None
            and isinstance(message, KeepAlive)
        ):
            self.conflicts.ask_about(message)

    def resume(self, number: int) -> None:
        """Handle the deferred messages of a room again, after the current step."""
        if number in self.backlog.early:
            self.rank.host.after(0.0, self._replay, number)

    def _replay(self, number: int) -> None:
        for message in self.backlog.resume(number):
            self.rank.receive(message)

    def never_open(self, number: int, reason: str = "this prefill drains") -> None:
        """Fail a room at once if it is only announced."""
        room = self.rank.rooms.get(number)
        if room is not None and room.local.poll == "Announced":
            self.rank.host.explain(room.incarnation, reason)
            self.rank.expire(room.incarnation, "announced")

    def _wait_s(self, number: int) -> float:
        """A wrong guess leaves the next attempt in the same doubt. So the wait doubles, until it
        covers the delay.
        """
        return self.rank.host.profile.number("reuse_wait_s") * (
            1 << max(0, self._state(number).guesses - 1)
        )

    def _use_overdue(self, own: Incarnation, message: Inquiry) -> None:
        if self._is_current(own):
            self.step("UseOverdue", own.room, message)

    def _request_overdue(self, own: Incarnation) -> None:
        if self._is_current(own):
            self.step("RequestOverdue", own.room)

    def _is_current(self, own: Incarnation) -> bool:
        return self.rank.rooms.get(own.room, NO_ROOM).incarnation == own and not self.rank.stopped


class Seen:
    """One room, and the message that has arrived for it. The guards of the table are its
    properties.
    """

    __slots__ = ("attempts", "current", "message", "number", "rank", "room")

    def __init__(self, attempts: Attempts, number: int, message: Inquiry = NO_MESSAGE) -> None:
        self.attempts, self.rank, self.number, self.message = (
            attempts,
            attempts.rank,
            number,
            message,
        )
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

    @property
    def earlier_cause(self) -> str:
        """Why the use before a tentative request has ended."""
        return (
            self.message.cause if isinstance(self.message, Abort) else self._former.local.cause
        ) or "decode_lost"

    # -- the room

    @property
    def has_use(self) -> bool:
        """Is a use paired with the current attempt?"""
        return self.current in [use.attempt for use in self._uses]

    @property
    def use_has_other_number(self) -> bool:
        """Is the current attempt paired with a use that decode has given another attempt number?"""
        return any(use.attempt == self.current != use.theirs.attempt for use in self._uses)

    @property
    def awaits_failover(self) -> bool:
        """Is the abort of a draining decode held for the room?"""
        return self.number in self.attempts.failovers.waiting

    @property
    def is_orphan(self) -> bool:
        """Has the current attempt failed without a use?"""
        return self.room.local.cause is not None and not self.has_use

    @property
    def room_is_busy(self) -> bool:
        """Does a request, or one of its writes, still hold the room?"""
        return self.room is not NO_ROOM and self.room.local.poll not in UNOWNED

    @property
    def was_refused(self) -> bool:
        """Has the engine declined the request?"""
        return self.room.local.cause in REFUSALS

    @property
    def request_is_idle(self) -> bool:
        """Does the request only wait for decode?"""
        entry = self.rank.entries.get((self.number, self.current))
        return (
            self.room.local.poll == "Bootstrapping" and entry is not None and not entry.is_computing
        )

    @property
    def is_first_attempt(self) -> bool:
        """Has the room had no other attempt?"""
        return self.current == 0

    @property
    def is_recent(self) -> bool:
        """Was the last ``NoteTime`` less than ``reuse_wait_s`` ago?"""
        return self._noted_within(1)

    @property
    def follows_guess(self) -> bool:
        """Has a wait run out so recently that this may be the other leg of the attempt that it
        failed?
        """
        return self.attempts.states.get(self.number, UNUSED).guesses > 0 and self._noted_within(
            LATE_LEG_WAITS
        )

    def _noted_within(self, waits: int) -> bool:
        age_s = self.rank.timers.clock_s() - self.attempts.noted_s.get(self.number, 0.0)
        return age_s < waits * self.rank.host.profile.number("reuse_wait_s")

    @property
    def announcer_waits(self) -> bool:
        """Is the room announced by decode ranks that still want it? One that wants no pages may
        have left.
        """
        if self.room.local.poll != "Announced" or self.room.local.cause is not None:
            return False
        for each in self.attempts.decodes.of(self.room.incarnation):
            peer = self.rank.peers.find(each.node, each.epoch)
            if each.pages and (peer is None or peer.is_replaced or peer.state.state == "Lost"):
                return False
        return True

    @property
    def rank_drains(self) -> bool:
        """Does the rank admit no further request?"""
        return self.rank.is_draining

    @property
    def awaits_first_request(self) -> bool:
        """Has the rank had no request yet, so that it cannot know whether its engine gives attempt
        numbers?
        """
        return self.rank.numbers.engine_counts is None

    # -- the message

    @property
    def names_current(self) -> bool:
        """Does the message have the number of the current attempt?"""
        return self.message.addressed.attempt == self.current

    @property
    def names_rejected(self) -> bool:
        """Does the message have the number of a later attempt that this rank has rejected?"""
        attempt = self.message.addressed.attempt
        return attempt > self.current and attempt in self.attempts.rejected.get(self.number, ())

    @property
    def is_of_rival(self) -> bool:
        """Is the message the abort of a request that found the room in use on decode?"""
        return isinstance(self.message, Abort) and self.message.cause == "room_in_use"

    @property
    def is_refusal(self) -> bool:
        """Is the message the abort of a request that decode's engine has declined?"""
        return isinstance(self.message, Abort) and self.message.cause in (DECLINED, *REFUSALS)

    @property
    def may_fail_over(self) -> bool:
        """Is the message the abort of a draining decode, which has not yet waited for another
        replica?
        """
        return is_drain_rejection(self.message) and self.attempts.failovers.overdue is None

    @property
    def has_failed_over(self) -> bool:
        """Is the message the abort of a draining decode, whose leg another replica has taken during
        the wait?
        """
        leg = self.attempts.failovers.overdue
        return leg is not None and leg.is_taken_over

    @property
    def is_ahead(self) -> bool:
        """Does the message have a later number, while the room is busy?"""
        return self.rank.machine.is_ahead(self.room, self.message.addressed)

    @property
    def names_deleted_room(self) -> bool:
        """Does the message have the number of an attempt whose tombstone has expired?"""
        return self.rank.numbers.is_forgotten(self.message.addressed)

    @property
    def is_later_use(self) -> bool:
        """Were all requests of the deleted room paired, and none of them with the message's use?"""
        uses = self.attempts.deleted.get(self.number)
        return (
            self.may_be_new
            and bool(uses)
            and not room_uses.find(uses or (), self.message.node, self.message.sender)
        )

    @property
    def may_be_new(self) -> bool:
        """Could the message belong to a request that has not arrived, whatever its number?"""
        return not self.attempts.admits_first and not self.rank.numbers.engine_counts

    @property
    def may_be_numbered(self) -> bool:
        """Could the room's next request come with an attempt number?"""
        return self.number not in self.rank.numbers and self.rank.numbers.engine_counts is not False

    @property
    def is_superseded(self) -> bool:
        """Is a later attempt known: of the same replica, or of any if the engine may give the
        numbers?
        """
        attempt = self.message.sender.attempt
        for use in self._uses:
            if use.theirs.attempt > attempt and (
                self.may_be_numbered or self._is_from(use.nodes, use.theirs)
            ):
                return True
        return False

    @property
    def follows_announcer(self) -> bool:
        """Does the message's use supersede that of the current attempt?"""
        attempt = self.message.sender.attempt
        earlier = [
            use
            for use in self._uses
            if use.attempt == self.current and use.theirs.attempt < attempt
        ]
        return any(self.may_be_numbered or self._is_from(use.nodes, use.theirs) for use in earlier)

    @property
    def is_duplicate(self) -> bool:
        """Is the message from a second replica, where a retry's request would have been
        here first?
        """
        is_other = not any(
            self._is_from(use.nodes, use.theirs)
            for use in self._uses
            if use.attempt == self.current
        )
        return is_other and self.attempts.admits_first and self.number not in self.rank.parked

    @property
    def cannot_be_earlier(self) -> bool:
        """Has this use sent a keep-alive while the current request was live?"""
        return self._waiters.get(self.message.node) == self.message.sender

    @property
    def cannot_be_retry(self) -> bool:
        """Does the engine still hold the ended request, would a retry be here first, or has this
        use waited for it?
        """
        return self.room_is_busy or self.attempts.admits_first or self.cannot_be_earlier

    @property
    def another_replica_waits(self) -> bool:
        """Does another decode replica, which has not aborted, wait for memory for this request?"""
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
        """Is the message's use paired with the current attempt?"""
        return self._paired_attempt == self.current

    @property
    def aborts_last_success(self) -> bool:
        """Is the message's use paired with the last request, and has that succeeded here?"""
        own, local = self.room if self.room.local.owned else self._former
        return (
            self._paired_attempt == own.attempt
            and local.poll in ("Success", "Retired")
            and local.cause is None
        )
