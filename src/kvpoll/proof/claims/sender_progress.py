"""States that a prefill rank's table neither hangs nor leaks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.proof.claims import progress, rooms, sender
from kvpoll.proof.claims.claim import (
    Assumption,
    Lemma,
    Move,
    Property,
    Situation,
    comes,
    eventually,
    finitely_often,
)
from kvpoll.proof.claims.progress import NOTIFIES_PEER, SUCCEEDS, RoomHistory, has_just_ended
from kvpoll.proof.claims.rooms import is_subset
from kvpoll.proof.claims.sender import SenderClaim, SenderHistory
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.values import Mask
from kvpoll.statemachine.machine import ABSENT, UNOWNED
from kvpoll.statemachine.prefill.chunks import SENDING
from kvpoll.statemachine.prefill.sender import outcome_of
from kvpoll.statemachine.ranks.rank import LIVE

ACKNOWLEDGES: Final = Property(
    "acknowledges", "Every abort is acknowledged as soon as no write is running."
)
WRITES_END: Final = Assumption(
    "writes-end",
    "Each write of a failed request completes or settles in the end. Where the transport can "
    "neither settle, drop nor fence a failed write this can be false, and its source pages stay.",
    ("R1",),
)

_ENDS_A_WRITE: Final = comes("WriteCompleted", "WriteFailed", "WriteSettled")
_IS_FAULT: Final = comes(
    "AbortRequested", "PeerAborted", "PeerSuspected", "PeerDied", "WriteFailed"
)
_HAS_AN_ASKER: Final = comes("DestinationRegistered", "KeepAliveReceived", "PeerAborted")

SEARCHED_WRITES: Final = 2
"""The search for counterexamples keeps at most so many writes in flight."""


class SenderProgressHistory(NamedTuple):
    """Records what a sender has done, and what it owes to decode.

    unacknowledged: the mask of the decode ranks whose abort has had no acknowledgement.
    was_aborted_early: decode has aborted before the engine opened the room.
    """

    transfer: SenderHistory
    room: RoomHistory = RoomHistory()
    unacknowledged: int = 0
    was_aborted_early: bool = False

    @property
    def has_destinations(self) -> bool:
        """Return whether every decode rank has registered."""
        return is_subset(self.transfer.destinations, self.transfer.registered)


def _of_transfer(lemma: Lemma) -> Lemma:
    return lambda state, history: lemma(state, history.transfer)


def _can_post(poll: str, history: SenderProgressHistory) -> bool:
    return poll in SENDING and history.room.holds_pages and not history.transfer.has_posted_last


def _awaits_write(move: Move) -> bool:
    """Return whether a write must end. A live request may not count on that: it has timeouts."""
    return bool(move.earlier.room.outcome) and not move.earlier.transfer.is_quiet


class SenderProgressClaim(progress.ProgressClaim):
    """Claims that a sender ends its request, answers decode, and frees what it holds."""

    SAFETY = SenderClaim
    EXPOSES = "WritePosted"
    CALL_ORDER: ClassVar = {
        **progress.CALL_ORDER,
        "PagesReserved": lambda poll, history: history.room.is_opened and poll in SENDING,
        "WritePosted": _can_post,
        # This comes right after RequestOpened.
        "DpConflictFound": lambda poll, _: poll in ("Bootstrapping", "WaitingForInput", "Failed"),
        "ProgressMade": lambda poll, history: history.room.is_opened,
        "LinkRestored": lambda poll, history: poll not in ("Absent", "Retired"),
        "RoomEvicted": lambda poll, history: poll in UNOWNED,
        "KeepAliveReceived": progress.has_room,
        "PeerDied": progress.has_room,
    }
    OWN_DUTIES = (
        eventually("a write ends", happens=_ENDS_A_WRITE, once=_awaits_write),
        finitely_often("ends of writes", _ENDS_A_WRITE, unless=comes("WritePosted")),
    )

    role = "sender"
    properties = (*progress.PROPERTIES, ACKNOWLEDGES)
    assumptions = (*progress.ASSUMPTIONS, WRITES_END)
    start = Situation(ABSENT, SenderProgressHistory(SenderClaim.start.history))
    sizes = SenderClaim.sizes
    lemmas = (
        *map(_of_transfer, SenderClaim.lemmas),
        lambda state, history: is_subset(history.transfer.registered, state.arrived),
        lambda state, history: history.transfer.registered == 0,
        lambda state, history: history.unacknowledged == 0,
        lambda state, history: history.unacknowledged == 0 or state.asked != 0,
    )

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        is_in_order = super().can_happen(situation, fact, detail)
        return is_in_order and sender.is_possible(situation.history.transfer, fact, detail)

    def remember(self, history: SenderProgressHistory, step: Step) -> SenderProgressHistory:
        room = self.room_after(history, step)
        transfer = sender.with_fact(history.transfer, step)
        was_aborted = history.was_aborted_early or step.fact == "PeerAborted"
        # What no property reads any more is dropped, to keep the templates few.
        has_posted_last = transfer.has_posted_last and not room.outcome
        return SenderProgressHistory(
            transfer=transfer._replace(has_posted_last=has_posted_last, has_gap=False),
            room=room,
            unacknowledged=_unacknowledged_after(history.unacknowledged, step),
            was_aborted_early=was_aborted and not room.is_opened and not room.outcome,
        )

    def is_sign_of_life(self, history: SenderProgressHistory, step: Step) -> bool:
        if step.before.poll == "Announced":
            return step.fact == "KeepAliveReceived" and step.detail
        if step.before.poll not in LIVE:
            return False
        # Only its own progress gives a running write more time.
        renews_wait = step.fact == "KeepAliveReceived" and history.transfer.is_quiet
        return renews_wait or step.fact == "ProgressMade"

    def must_fail(self, move: Move) -> bool:
        if move.step.fact == "DpConflictFound":
            # Once decode has registered, it has found this rank all the same.
            return bool(move.step.before.poll == "Bootstrapping")
        return _IS_FAULT(move) or move.earlier.was_aborted_early

    def may_fail(self, move: Move) -> bool:
        return move.step.fact == "DpConflictFound" or super().may_fail(move)

    def violations(self, move: Move) -> Iterator[Property]:
        yield from super().violations(move)
        if _waits_needlessly(move) or _misleads_decode(move):
            yield SUCCEEDS
        if _owes_notice(move) and move.history.room.outcome not in _reported_outcomes(move):
            yield NOTIFIES_PEER
        can_acknowledge = move.step.fact == "PeerAborted" or _ENDS_A_WRITE(move)
        if can_acknowledge and move.history.transfer.is_quiet and move.history.unacknowledged:
            yield ACKNOWLEDGES

    def template_of(self, situation: Situation) -> Situation:
        state, history = situation
        transfer = history.transfer._replace(**SenderClaim.HISTORY_VARIABLES)
        history = history._replace(transfer=transfer, **rooms.variables(unacknowledged=Mask))
        return Situation(rooms.state_template(state), history)

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        return sender.healthy_run(ranks)

    def is_small(self, situation: Situation) -> bool:
        transfer = situation.history.transfer
        writes = max(transfer.running + transfer.unsettled, situation.state.outstanding)
        return bool(writes <= SEARCHED_WRITES)

    def describe(self, history: SenderProgressHistory) -> str:
        return history.transfer.description


def _unacknowledged_after(unacknowledged: int, step: Step) -> int:
    answered = step.arguments("AcknowledgeAbort")
    if any(index is None for index in answered):
        return 0
    if step.fact != "PeerAborted":
        return unacknowledged
    index, _cause = step.detail
    asker: int = 1 << index
    return unacknowledged & ~asker if answered else unacknowledged | asker


def _waits_needlessly(move: Move) -> bool:
    """Return whether a live room stays where it is, although all that it waited for has come."""
    _, step, history = move
    poll = step.after.poll
    if step.fact == "WriteCompleted":
        return poll in LIVE and history.transfer.has_posted_last and history.transfer.is_quiet
    if poll != "Bootstrapping":
        return False
    if step.fact == "RequestOpened":
        is_provisional = step.detail != history.transfer.destinations.bit_count()
        return not is_provisional and history.has_destinations
    return step.fact == "DestinationRegistered" and history.has_destinations


def _misleads_decode(move: Move) -> bool:
    """Return whether decode is made to fail a healthy request, by a message or by silence."""
    _, step, history = move
    is_healthy = history.room.outcome != "Failed" and not history.was_aborted_early
    notices = [outcome_of(argument) for argument in step.arguments("NotifyDecode")]
    if is_healthy and "Failed" in (*notices, *_reported_outcomes(move)):
        return True
    is_held = step.after.poll in LIVE or (step.after.poll == "Announced" and step.detail is True)
    return step.fact == "KeepAliveReceived" and is_held and not step.times("AnswerKeepAlive")


def _owes_notice(move: Move) -> bool:
    """Return whether some decode rank may learn the outcome only from this step."""
    earlier, step, history = move
    if has_just_ended(move):
        knows = step.fact in ("PeerAborted", "PeerDied") or earlier.was_aborted_early
        return not knows
    if step.fact == "KeepAliveReceived":
        # A decode rank that waits for memory has not registered, and so has missed the notice.
        return bool(history.room.is_opened and history.room.outcome == "Failed")
    if step.fact == "LinkRestored":
        knows = step.before.poll == "Failed" and bool(step.before.asked)
        return step.before.poll in progress.FINAL and not knows
    return step.fact == "DestinationRegistered" and bool(history.room.outcome)


def _reported_outcomes(move: Move) -> list[str]:
    actions = ["AnswerDecode"] if _HAS_AN_ASKER(move) else []
    # A rank that sends keep-alives to a room which has ended is not among those to notify.
    if move.step.fact != "KeepAliveReceived" or not move.earlier.room.outcome:
        actions.append("NotifyDecode")
    return [outcome_of(argument) for argument in move.step.arguments(*actions)]
