"""States that a room neither hangs nor leaks, as far as that means the same on both sides.

The claims of safety let any fact come at any time. These claims know which timers run, and in which
order a rank reports its engine's calls, because only then can they say what must still happen.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.proof.claims import rooms
from kvpoll.proof.claims.claim import (
    NO_ILLEGAL_FACT,
    Assumption,
    Duty,
    Move,
    Property,
    Situation,
    comes,
    eventually,
    finitely_often,
)
from kvpoll.proof.claims.declared import DeclaredClaim
from kvpoll.proof.steps import Step
from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.ranks.rank import LIVE

REQUEST_ENDS: Final = Property(
    "request-ends",
    "A request ends at once after an abort or a fault, and otherwise by a timeout of its own.",
)
SUCCEEDS: Final = Property(
    "succeeds",
    "Without an abort, a fault or a silent peer, a request moves on as soon as it can, to Success.",
)
NOTIFIES_PEER: Final = Property(
    "notifies-peer",
    "The other side is notified of an end, also if it comes late or its link is restored.",
)
PAGES_RETURN: Final = Property(
    "pages-return", "The pages of a request that has ended go back to the engine."
)
ROOM_DELETED: Final = Property("room-deleted", "A room without a live request is deleted.")
PROPERTIES: Final = (
    REQUEST_ENDS,
    SUCCEEDS,
    NOTIFIES_PEER,
    PAGES_RETURN,
    ROOM_DELETED,
    NO_ILLEGAL_FACT,
)

ASSUMPTIONS: Final = (
    Assumption(
        "timers",
        "A timer runs from ArmDeadline until CancelDeadline, and fires unless it is restarted. "
        "Decode extends a tombstone only for a limited time.",
        ("L1", "R1", rooms.CONCRETE_STEPS),
    ),
    Assumption(
        "renewals-end",
        "A rank aborts a request after request_timeout_s, so its renewals end.",
        ("L1",),
    ),
    Assumption(
        "call-order",
        "A rank opens a room once, and reports its routes once. It exposes pages in the call that "
        "reserves them, only in the polls that allow it, and clears a room only after its end.",
        (rooms.CONCRETE_STEPS,),
    ),
    Assumption(
        "engine-releases",
        "The engine releases each request that has ended.",
        ("R1",),
    ),
)

FINAL: Final = ("Success", "Failed")


class RoomHistory(NamedTuple):
    """Records what a rank has done for one incarnation, on either side.

    timers: those that are running.
    unrenewed: those of them that the last sign of life has not restarted. A timeout is justified
        only if every sign of life has restarted its timer.
    is_exposing: the rank has reserved pages, and exposes them next.
    holds_pages: the room has pages that the engine has not got back.
    outcome: "Success" or "Failed" once the request has ended, and "" before.
    """

    timers: frozenset[str] = frozenset()
    unrenewed: frozenset[str] = frozenset()
    is_opened: bool = False
    is_cleared: bool = False
    is_exposing: bool = False
    holds_pages: bool = False
    outcome: str = ""


CallOrder = Mapping[str, Callable[[str, Any], bool]]
"""Spells out the assumption "call-order": in which poll and history a rank delivers a fact."""


def has_room(poll: str, history: Any) -> bool:
    """Return whether the rank has a room, without which it never delivers some facts."""
    return poll != "Absent"


CALL_ORDER: Final[CallOrder] = {
    "RequestOpened": lambda poll, history: not history.room.is_opened or poll == "Retired",
    "RivalOpened": lambda poll, history: poll not in rooms.DISPOSABLE,
    "Cleared": lambda poll, history: _can_be_cleared(poll, history.room),
    "PeerSuspected": has_room,
    "LinkRestored": has_room,
}


def _can_be_cleared(poll: str, room: RoomHistory) -> bool:
    return room.is_opened and not room.is_cleared and poll not in LIVE


class ProgressClaim(DeclaredClaim):
    """Checks a room's progress. Its history has a ``RoomHistory`` in the field ``room``.

    SAFETY: the claim of the same table, whose facts have the same details.
    EXPOSES: the fact by which a rank exposes its pages to the other side.
    """

    scope = rooms.RoomClaim.scope
    goal = "Success"
    SAFETY: ClassVar[type[rooms.RoomClaim]]
    EXPOSES: ClassVar[str]
    CALL_ORDER: ClassVar[CallOrder]
    OWN_DUTIES: ClassVar[tuple[Duty, ...]]

    def __init__(self, profile: Profile) -> None:
        super().__init__(profile)
        timers = profile.roles[self.role].timers
        self._timeouts = {
            name for name, timer in timers.items() if timer.limits in ("request", "announcement")
        }
        timer_duties = map(_timer_fires, timers)
        self.duties = (*timer_duties, _RENEWALS_END, _ENGINE_RELEASES, *self.OWN_DUTIES)

    def details(self, fact: str) -> Sequence[Any]:
        return self.SAFETY.DETAILS[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        poll = situation.state.poll
        room = situation.history.room
        if room.is_exposing:
            return fact == self.EXPOSES
        if fact == "DeadlineReached":
            # An attempt that has lost its room to a later one leaves its timers running.
            return detail in room.timers or poll == "Absent"
        return fact not in self.CALL_ORDER or self.CALL_ORDER[fact](poll, situation.history)

    @abstractmethod
    def is_sign_of_life(self, history: Any, step: Step) -> bool:
        """Return whether a fact shows that the request should be given more time."""

    @abstractmethod
    def must_fail(self, move: Move) -> bool:
        """Return whether a fact shows that a live request cannot succeed."""

    def may_fail(self, move: Move) -> bool:
        """Return whether a fact is a reason to fail a request."""
        if move.step.fact == "DeadlineReached":
            return move.step.detail in self._timeouts - move.earlier.room.unrenewed
        fact = move.step.declared or move.step.fact
        return fact in self.failure_facts or self.must_fail(move)

    def room_after(self, history: Any, step: Step) -> RoomHistory:
        """Return the history's ``room`` with a step added."""
        room: RoomHistory = history.room
        timers = _timers_after(room.timers, step)
        unrenewed = timers & (room.unrenewed | self._to_renew(history, step, timers))
        opens = step.accepts("RequestOpened") and not step.times("RejectRequest")
        has_pages = room.holds_pages or step.fact == "PagesReserved"
        outcome = _outcome_in(step.after.poll, room.outcome)
        return RoomHistory(
            timers=timers,
            unrenewed=frozenset() if outcome else unrenewed - _restarted(step),
            is_opened=room.is_opened or opens,
            is_cleared=room.is_cleared or step.fact == "Cleared",
            is_exposing=step.fact == "PagesReserved" and step.after.poll == step.before.poll,
            holds_pages=has_pages and not step.times("ReleasePages"),
            outcome=outcome,
        )

    def _to_renew(self, history: Any, step: Step, running: frozenset[str]) -> set[str]:
        """Return the timers that a step must restart. A declared one names its signs of life."""
        declared = self.declared.timers
        fact = step.declared or step.fact
        names = {name for name, timer in declared.items() if fact in timer.renewed_by}
        if self.is_sign_of_life(history, step):
            names |= running - declared.keys()
        return names

    def violations(self, move: Move) -> Iterator[Property]:
        step = move.step
        room = move.history.room
        if room.is_opened and step.after.poll in LIVE and self.must_fail(move):
            yield REQUEST_ENDS
        if has_just_ended(move) and room.outcome == "Failed" and not self.may_fail(move):
            yield SUCCEEDS
        if step.fact == "RequestOpened" and step.after.poll in rooms.DISPOSABLE:
            if step.before.poll != "Retired":
                yield SUCCEEDS
            elif not step.times("RejectRequest"):
                yield REQUEST_ENDS
        if room.holds_pages and step.after.poll in rooms.DISPOSABLE:
            yield PAGES_RETURN

    def awaited(self, situation: Situation) -> Iterator[Property]:
        poll = situation.state.poll
        room = situation.history.room
        if room.is_opened and poll in LIVE:
            yield REQUEST_ENDS
            return
        if room.holds_pages:
            yield PAGES_RETURN
        if poll != "Absent":
            yield ROOM_DELETED

    def next_situation(self, move: Move) -> Situation | None:
        return rooms.stored(move)

    def describe_wait(self, situation: Situation) -> str:
        state, history = situation
        timers = ", ".join(sorted(history.room.timers)) or "none"
        return f"the room stays {state.poll} with {state.lease}; running timers: {timers}"


def has_just_ended(move: Move) -> bool:
    """Return whether the request has ended in this step."""
    return bool(move.history.room.outcome) and not move.earlier.room.outcome


def _outcome_in(poll: str, earlier: str) -> str:
    if poll in FINAL:
        return poll
    if poll == "Retired":
        return earlier or "Failed"
    return "" if poll in LIVE else earlier


def _timers_after(timers: frozenset[str], step: Step) -> frozenset[str]:
    if step.fact == "DeadlineReached":
        timers -= {step.detail}
    for action, name in step.actions:
        if action == "ArmDeadline":
            timers |= {name}
        elif action == "CancelDeadline":
            timers -= {name}
    return timers


def _restarted(step: Step) -> frozenset[str]:
    return frozenset(step.arguments("ArmDeadline", "RenewDeadline"))


def _timer_fires(name: str) -> Duty:
    def is_interrupted(move: Move) -> bool:
        return name not in move.history.room.timers or name in _restarted(move.step)

    return eventually(
        f"the timer {name} fires, or is stopped or restarted",
        happens=is_interrupted,
        once=lambda move: name in move.earlier.room.timers,
    )


def _is_renewal(move: Move) -> bool:
    """Return whether a step puts a timeout off in a way that ``request_timeout_s`` limits.

    That is this side's limit once the room is opened, and decode's before. A timer that only starts
    itself again is a hang, which the overall limit would merely cut short.
    """
    step = move.step
    if step.fact == "DeadlineReached" or not _restarted(step):
        return False
    if move.earlier.room.is_opened:
        return step.before.poll in LIVE
    return step.fact == "KeepAliveReceived" and step.before.poll == "Announced"


_RENEWALS_END: Final = finitely_often("renewals", _is_renewal)
_ENGINE_RELEASES: Final = eventually(
    "the engine releases the request",
    happens=comes("Cleared"),
    once=lambda move: _can_be_cleared(move.step.before.poll, move.earlier.room),
)
