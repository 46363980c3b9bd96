"""Runs ``spec/attempts.toml`` on prefill: which attempt each request or message is about.

Room numbers are reused, and the two sides may count their attempts differently. So prefill pairs
each *use* (one attempt of one decode replica) with an attempt of its own. This module keeps those
pairs and carries out the table's actions. The guards are in ``attempt_guards.py``.
"""

from __future__ import annotations

from typing import Final

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import decisions
from kvpoll.statemachine.hosting.dp_table import FOR_FAILOVER, FOR_LATE_LEG
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.prefill import room_uses
from kvpoll.statemachine.prefill.attempt_guards import NO_MESSAGE, NO_ROOM, UNUSED, AttemptGuards
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.conflict_relay import CONFLICT_CHECK_S, ConflictRelay
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.failover import Failovers, is_drain_rejection
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.prefill.room_uses import REFUSED, Use
from kvpoll.statemachine.prefill.unread import Unread
from kvpoll.statemachine.ranks.attempt_numbers import FORGOTTEN_MAX
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.messages import Abort, Inquiry, KeepAlive, Metadata
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Attempt

NUMBERED: Final = Attempt("Numbered")
FACTS: Final = {Metadata: "NewUsePublished", Abort: "NewUseAborted", KeepAlive: "NewUseWaits"}

RETRY_WAITS: Final = 1.5
"""How many ``failover_wait_s`` a use waits for a request before it counts as a late failover.

A shorter wait fails more retries whose prefill leg is slow.
"""

TOO_LATE: Final = (
    "endpoint_draining: a draining decode has rejected this room's request, and prefill no longer "
    "holds it; retry both legs, or raise failover_wait_s"
)


class Attempts:
    """Runs the attempt machines of one prefill rank. A profile that ignores attempts has none.

    The tables are keyed by room number.

    states: the state of each room's machine.
    uses: the known uses of each room.
    noted_s: when the action ``NoteTime`` last ran.
    deleted: the uses of remembered rooms for which no further use was expected.
    rejected: the engine's attempt numbers that found the room in use.
    admits_first: decode gets a request only after this rank has admitted it.
    """

    def __init__(
        self, rank: Rank, decodes: DecodeRanks, backlog: Backlog, registrar: Registrar
    ) -> None:
        self.rank = rank
        self.decodes = decodes
        self.backlog = backlog
        self.registrar = registrar
        self.states: dict[int, Attempt] = {}
        self.uses: dict[int, tuple[Use, ...]] = {}
        self.noted_s: dict[int, float] = {}
        self.deleted: dict[int, tuple[Use, ...]] = {}
        self.rejected: dict[int, tuple[int, ...]] = {}
        self.failovers = Failovers(rank)
        self.unread = Unread(rank)
        self.admits_first = False
        self.conflicts: ConflictRelay | None = None
        if rank.config.sizes.dp > 1 and decisions.searches_late(rank.host.profile):
            self.conflicts = ConflictRelay(rank, backlog, self.unread, decodes)

    def takes_announced(self, number: int) -> bool:
        """Return whether an unnumbered request would get the attempt that decode announced."""
        _, actions = self.rank.host.machines.attempt.decide(
            self._state(number), "RequestArrived", AttemptGuards(self, number)
        )
        return ("TakeAnnounced", None) in actions

    def interrupt_failover(self, number: int, attempt: int) -> None:
        """Record that a request is about to open a room whose aborts are held."""
        if number not in self.rank.numbers:
            self._note_number(number, attempt)
            return
        self.step("RequestInterrupted", number)
        if number not in self.failovers.waiting:
            # Nobody has cancelled the request that waited, so its failover may still come.
            self.decodes.interrupters[number] = attempt

    def _note_number(self, number: int, attempt: int) -> None:
        _, actions = self.rank.host.machines.attempt.decide(
            self._state(number), "NumberSeen", AttemptGuards(self, number)
        )
        if ("EndEarlierFailover", None) in actions:
            self.failovers.end_waits(number, below=attempt)

    def opened(self, own: Incarnation, is_rejected: bool) -> None:
        """Record that a request has opened its room, or has found it in use."""
        number = own.room
        is_numbered = own.room not in self.rank.numbers
        if not is_rejected:
            self.step("NumberedRequestOpened" if is_numbered else "RequestOpened", number)
            return
        if is_numbered:
            rejected = (*self.rejected.get(number, ()), own.attempt)
            self.rejected[number] = rejected[-room_uses.USES_MAX :]
        self.step("RequestRejected", number)

    def meant_by(self, message: Inquiry) -> Incarnation | None:
        """Pair a message with a local incarnation, and return that.

        Returns None if the message was answered here, or has to wait.
        """
        rank = self.rank
        addressed = message.addressed
        number = message.addressed.room
        if addressed.epoch != rank.epoch or not rank.tracks_attempts:
            return addressed
        if number in self.failovers.waiting and self.failovers.overdue is None:
            is_held = self.failovers.join(message)
            if is_held:
                return None
            self._update_failovers(message)
        use = self._known_use(message) if number in self.uses else None
        if use is None:
            attempt = self.step(FACTS[type(message)], number, message)
        else:
            attempt = use.attempt
            if isinstance(message, Abort):
                self.step("PairedUseAborted", number, message)
        if attempt is None:
            return None
        return addressed if attempt == addressed.attempt else addressed._replace(attempt=attempt)

    def _update_failovers(self, message: Inquiry) -> None:
        """Record what a message means for the rejected legs of its room."""
        number = message.addressed.room
        self.failovers.end_waits_before(message)
        if room_uses.of_message(self.uses.get(number, ()), message) is not None:
            return
        guards = AttemptGuards(self, number, message)
        if guards.may_be_numbered:
            self._note_number(number, message.sender.attempt)
            self.failovers.take_over(number, message.sender.attempt)
        elif not guards.contests_failover:
            self.failovers.take_over(number)

    def _known_use(self, message: Inquiry) -> Use | None:
        """Find the use of a message and add its sender to it. Old uses are dropped first."""
        rank = self.rank
        number = message.addressed.room
        uses = self.uses[number]
        current = rank.rooms.get(number, NO_ROOM).incarnation.attempt
        if len(uses) > 1:
            since_s = rank.timers.clock_s() - remembered_s(rank.host.profile)
            uses = room_uses.recent(uses, current, since_s)
            self.uses[number] = uses
        use = room_uses.of_message(uses, message)
        if use is not None and message.node not in use.nodes and not isinstance(message, KeepAlive):
            self.uses[number] = room_uses.joined(uses, use, message.node)
        return use

    def step(self, fact: str, number: int, message: Inquiry = NO_MESSAGE) -> int | None:
        """Apply a fact and carry out the actions. Returns the message's attempt, if it gets one."""
        if not self.rank.tracks_attempts:
            return None
        state = self._state(number)
        guards = AttemptGuards(self, number, message)
        attempt = None
        after, actions = self.rank.host.machines.attempt.decide(state, fact, guards)
        if after != UNUSED or number in self.states:
            self.states[number] = after
        for action, argument in actions:
            if action == "Answer":
                attempt = guards.current
            elif action in ("Pair", "PairByNumber", "Announce"):
                attempt = self._attempt_for(action, guards)
                self._remember(guards, attempt)
            else:
                self._act(action, argument, guards)
        return attempt

    def _state(self, number: int) -> Attempt:
        return self.states.get(number) or (NUMBERED if number in self.rank.rooms else UNUSED)

    def forget(self, number: int) -> None:
        """Drop the records of a room that is gone, except what recognizes its late messages."""
        state = self.states.pop(number, UNUSED)
        uses = self.uses.pop(number, ())
        if state.state == "Paired" and self.rank.numbers.remembers(number):
            put_newest(self.deleted, number, uses, FORGOTTEN_MAX)
        elif state != UNUSED:
            self.deleted.pop(number, None)
        self.noted_s.pop(number, None)
        self.rejected.pop(number, None)
        self.decodes.ambiguous.pop(number, None)
        self.decodes.interrupters.pop(number, None)

    # -- actions

    def _attempt_for(self, action: str, guards: AttemptGuards) -> int:
        """Choose the local attempt for a new use. "Announce" may dismiss an earlier use."""
        rank = self.rank
        number = guards.number
        named = guards.message.addressed.attempt
        if action == "Pair":
            return guards.current
        if action == "PairByNumber":
            return named
        if guards.room is not NO_ROOM and not guards.follows_announcer:
            self.dismiss_announcer(guards.room)
        for entry in rank.parked.get(number, ()):
            if entry.incarnation.attempt > guards.current:
                return entry.incarnation.attempt
        unused = rank.numbers.unused(number, rank.rooms.get(number))
        if number in rank.numbers:
            return unused
        # The engine may give its request the number that decode has named.
        return max(named, unused)

    def dismiss_announcer(self, room: Room) -> None:
        """Fail the decode ranks that had announced a room, because another attempt takes
        it over.
        """
        if room.local.poll == "Announced" and room.local.cause is None:
            self.decodes.fail_all(room.incarnation, "decode_lost")

    def _remember(self, guards: AttemptGuards, attempt: int) -> None:
        use = Use(
            attempt=attempt,
            theirs=guards.message.sender,
            nodes=(guards.message.node,),
            since_s=self.rank.timers.clock_s(),
            was_rejected=is_drain_rejection(guards.message),
        )
        self.uses[guards.number] = (*self.uses.get(guards.number, ()), use)
        if use.was_rejected and attempt != REFUSED:
            self.step("RejectionPaired", guards.number)

    def _act(self, action: str, cause: str, guards: AttemptGuards) -> None:
        rank = self.rank
        own = guards.room.incarnation
        if action == "Resume":
            self.resume(guards.number)
        elif action == "NoteTime":
            self.noted_s[guards.number] = rank.timers.clock_s()
        elif action == "AwaitUse":
            rank.host.later(self._wait_s(guards.number), self._use_overdue, own, guards.message)
        elif action == "AwaitRequest":
            rank.host.later(self._wait_s(guards.number), self._request_overdue, own)
        elif action == "AwaitRetry":
            wait_s = RETRY_WAITS * rank.host.profile.number("failover_wait_s")
            rank.host.later(max(wait_s, self._wait_s(guards.number)), self._request_overdue, own)
        elif action == "FailRequest":
            rank.host.mark(rank.node, "late_request_failed")
            rank.fail(
                own, guards.earlier_cause, "decode gave the request up before it reached prefill"
            )
        elif action == "FailMispaired":
            rank.fail(own, "room_in_use", "decode's pages in this room are for another attempt")
        elif action == "EndFailover":
            self.failovers.end_waits(guards.number)
        elif action == "Contest":
            self.failovers.contest(guards.number)
            rank.host.later(rank.host.profile.number("reuse_wait_s"), self._contest_overdue, own)
        elif action == "AcceptFailover":
            self.failovers.take_over(guards.number)
            self.failovers.end_waits(guards.number)
        elif action == "ListForFailover":
            self.registrar.register_spare(own, FOR_FAILOVER)
        elif action == "ListForLateLeg":
            self.registrar.register_spare(own, FOR_LATE_LEG)
        elif action == "EndAnnouncement":
            self.never_open(guards.number, "its KV has gone to another request with this room")
        elif guards.message is not NO_MESSAGE:
            # A defect can request the remaining actions for a fact that has no message.
            self._act_on_message(action, cause, guards)

    def _act_on_message(self, action: str, cause: str, guards: AttemptGuards) -> None:
        rank = self.rank
        message = guards.message
        if action == "Refuse":
            self._refuse(guards, cause)
        elif action == "RefuseFailover":
            self._refuse(guards, TOO_LATE)
        elif action == "RequireDigest":
            self.decodes.require_digest(message)
        elif action == "RequireDigestOfFirst":
            deferred = self.backlog.early.get(guards.number, [message])
            self.decodes.require_digest(deferred[0])
        elif action == "RefuseLate":
            rank.host.mark(rank.node, "late_message_refused")
            self.decodes.refuse(message, rank.numbers.last_cause(guards.number))
        elif action == "Withdraw":
            self.backlog.withdraw(message.node, message.sender)
            self.decodes.refuse(message, "room_in_use")
        elif action == "Defer":
            is_kept = self.backlog.defer(guards.number, message)
            if is_kept:
                rank.host.mark(rank.node, "attempt_ahead")
        elif action == "AwaitFailover" and isinstance(message, Abort):
            may_be_earlier = not guards.room_is_busy or self._state(guards.number).follows_orphan
            self.failovers.hold(message, may_be_earlier)
            self.step("RejectionHeld", guards.number)
        elif action == "CheckConflict" and isinstance(message, KeepAlive):
            self._await_request(message)

    def _await_request(self, message: KeepAlive) -> None:
        if not message.has_published and not message.name:
            self.unread.add(message)
            if self.conflicts is not None:
                self.rank.timers.repeat(CONFLICT_CHECK_S, self.conflicts.check)

    def _refuse(self, guards: AttemptGuards, cause: str) -> None:
        self.rank.host.mark(self.rank.node, "use_refused")
        if guards.room is not NO_ROOM:
            self._remember(guards, REFUSED)
        self.decodes.refuse(guards.message, cause)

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
        """Return how long to wait for the other leg before guessing that it will not come.

        A wrong guess leaves the next attempt in the same doubt. So the wait doubles, until it
        covers the delay.
        """
        doublings = max(0, self._state(number).guesses - 1)
        return self.rank.host.profile.number("reuse_wait_s") * 2.0**doublings

    def _use_overdue(self, own: Incarnation, message: Inquiry) -> None:
        if self._is_current(own):
            self.step("UseOverdue", own.room, message)

    def _request_overdue(self, own: Incarnation) -> None:
        if self._is_current(own):
            self.step("RequestOverdue", own.room)

    def _contest_overdue(self, own: Incarnation) -> None:
        if any(leg.is_contested for leg in self.failovers.waiting.get(own.room, ())):
            self.step("ContestOverdue", own.room)

    def _is_current(self, own: Incarnation) -> bool:
        return self.rank.rooms.get(own.room, NO_ROOM).incarnation == own and not self.rank.stopped
