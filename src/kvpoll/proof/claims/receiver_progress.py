"""States that a decode rank's table neither hangs nor leaks."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.proof.claims import progress, receiver, rooms
from kvpoll.proof.claims.claim import (
    Assumption,
    Move,
    Property,
    Situation,
    comes,
    eventually,
    finitely_often,
)
from kvpoll.proof.claims.progress import NOTIFIES_PEER, SUCCEEDS, RoomHistory, has_just_ended
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.rooms import is_subset
from kvpoll.proof.claims.sender_progress import ACKNOWLEDGES
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.values import Mask
from kvpoll.spec.declarations import SENDS_DECLARED, fact_of
from kvpoll.spec.protocol import Profile
from kvpoll.spec.tables import Role
from kvpoll.spec.timers import limiting
from kvpoll.statemachine.machine import ABSENT
from kvpoll.statemachine.ranks.rank import LIVE

WRITERS_ANSWER: Final = Assumption(
    "writers-answer",
    "While pages are quarantined and the abort is repeated, each prefill rank acknowledges it in "
    "the end, or decode learns of its exit, or fences it. Without a fence this can be false: the "
    "pages stay quarantined for as long as a prefill that may write them is silent.",
    ("R1",),
)

_IS_FAULT: Final = comes("AbortRequested", "PeerSuspected", "RouteUnavailable")
_MASKS: Final = rooms.variables(writers=Mask, routes=Mask, succeeded=Mask, gone=Mask)


class ReceiverProgressHistory(NamedTuple):
    """Records what a receiver has done, and what it has heard from prefill.

    writers: the mask of the prefill ranks that have KV for it.
    routes: the ranks that its lookup has found, once it ``has_routes``.
    succeeded: those that have reported Success since the pages were published.
    gone: those that were reported as dead or fenced, which happens only once.
    """

    writers: int
    room: RoomHistory = RoomHistory()
    has_routes: bool = False
    is_published: bool = False
    routes: int = 0
    succeeded: int = 0
    gone: int = 0


def _silent(state: Any, history: ReceiverProgressHistory) -> int:
    """Return the ranks that can still give a failed room proof that they have stopped."""
    if not history.room.holds_pages or history.room.outcome != "Failed":
        return 0
    silent: int = history.routes & ~(state.drained | history.gone)
    return silent


def _asks_silent_rank(move: Move) -> bool:
    """Return whether a step repeats an abort, at a time when a rank also tries to fence."""
    earlier, step, _ = move
    is_overdue = step.fact == "DeadlineReached" and step.detail in limiting("writers")
    asks = is_overdue and step.after.lease == "Quarantined" and step.times("NotifyPrefill") > 0
    return asks and bool(_silent(step.before, earlier))


def _sent_only_once(sender: Role) -> set[str]:
    """Return the facts of the declared messages that a sender sends only as it frees its pages.

    Decode cannot get one of them again by repeating its abort.
    """
    cells = sender.cells.items()
    if any("Released" in key and row.to in sender.leases for key, rows in cells for row in rows):
        return set()
    repeated = {
        arguments[0]
        for _, rows in cells
        for row in rows
        for action, arguments in row.actions
        if action in SENDS_DECLARED and row.to != "Released"
    }
    return {fact_of(name) for name in sender.declared.sent.keys() - repeated}


def _hears_silent_rank(sent_only_once: Collection[str], move: Move) -> bool:
    earlier, step, _ = move
    if step.declared in sent_only_once:
        return False
    ranks = 1 << step.detail if step.fact == "AbortAcknowledged" else _ranks_gone(earlier, step)
    return bool(ranks & _silent(step.before, earlier))


def _silence_shrinks(move: Move) -> bool:
    earlier, step, history = move
    return not is_subset(_silent(step.before, earlier), _silent(step.after, history))


def _silence_grows(move: Move) -> bool:
    earlier, step, history = move
    return not is_subset(_silent(step.after, history), _silent(step.before, earlier))


class ReceiverProgressClaim(progress.ProgressClaim):
    """Claims that a receiver ends its request, notifies prefill, and gets its pages back."""

    SAFETY = ReceiverClaim
    EXPOSES = "MetadataSent"
    CALL_ORDER: ClassVar = {
        **progress.CALL_ORDER,
        "RoutesResolved": lambda poll, history: not history.has_routes,
        "RouteUnavailable": lambda poll, history: not history.has_routes,
        "SetupFinished": lambda poll, history: history.has_routes or poll != "Bootstrapping",
        "PagesReserved": lambda poll, history: poll == "WaitingForInput",
        "MetadataSent": lambda poll, history: history.room.is_exposing,
        "PeerDied": lambda poll, history: history.has_routes,
        "WritesRefused": lambda poll, history: history.has_routes and poll not in LIVE,
    }
    OWN_DUTIES = (
        finitely_often("fewer ranks are silent", _silence_shrinks, unless=_silence_grows),
    )

    role = "receiver"
    properties = progress.PROPERTIES
    assumptions = (*progress.ASSUMPTIONS, WRITERS_ANSWER)
    relies_on = (
        (progress.PAGES_RETURN, "sender", ACKNOWLEDGES),
        (progress.ROOM_DELETED, "sender", ACKNOWLEDGES),
    )
    start = Situation(ABSENT, ReceiverProgressHistory(**rooms.variables(writers=Mask)))
    sizes = ReceiverClaim.sizes
    lemmas = (
        lambda state, history: state.contacted == history.routes,
        lambda state, history: state.expected == history.writers.bit_count(),
        lambda state, history: history.routes == 0,
        lambda state, history: history.routes != 0,
        lambda state, history: history.succeeded == 0,
        lambda state, history: history.gone == 0,
        lambda state, history: is_subset(state.arrived, history.writers),
        lambda state, history: is_subset(history.succeeded, state.arrived),
        lambda state, history: is_subset(history.gone, state.drained),
        lambda state, history: not is_subset(state.contacted, state.drained),
    )

    def __init__(self, profile: Profile) -> None:
        super().__init__(profile)
        hears = partial(_hears_silent_rank, _sent_only_once(profile.roles["sender"]))
        answers = eventually("a silent rank answers", happens=hears, once=_asks_silent_rank)
        self.duties = (*self.duties, answers)

    def objection(self, broken: Property, start: Situation, steps: Sequence[Step]) -> str:
        """A rank that only a declared set has counted is still silent to ``_silent``.

        So in such a run it may answer for ever, in place of those that are really awaited.
        """
        if broken not in (progress.PAGES_RETURN, progress.ROOM_DELETED):
            return ""
        acks = [step for step in steps if step.fact in ("AbortAcknowledged", *self.quiet_facts)]
        answering = sum({1 << step.detail for step in acks})
        if any(step.after.sets and step.after.contacted & ~answering for step in acks):
            return (
                "the proof cannot tell that every rank gets into your set in the end; "
                "also count each acknowledgement with note_drain"
            )
        return ""

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        if fact == "RoutesResolved" and not detail[0]:
            return False  # A lookup finds at least one rank.
        is_in_order = super().can_happen(situation, fact, detail)
        return is_in_order and receiver.is_possible(situation.history.writers, fact, detail)

    def remember(self, history: ReceiverProgressHistory, step: Step) -> ReceiverProgressHistory:
        room = self.room_after(history, step)
        if step.fact == "Cleared" and step.before.poll == "Success":
            room = room._replace(holds_pages=False)  # This commits them to the engine.
        is_published = history.is_published or step.fact == "MetadataSent"
        after = history._replace(
            room=room,
            is_published=is_published and not room.outcome,
            gone=history.gone | _ranks_gone(history, step),
        )
        if step.fact == "RoutesResolved" and room.is_opened:
            routes, _required = step.detail
            return after._replace(has_routes=True, routes=routes)
        if _reports("Success", step) and after.is_published:
            index, *_ = step.detail
            return after._replace(succeeded=history.succeeded | 1 << index)
        return after

    def is_sign_of_life(self, history: ReceiverProgressHistory, step: Step) -> bool:
        return step.fact == "KeepAliveReceived" and step.before.poll in LIVE - {"Bootstrapping"}

    def must_fail(self, move: Move) -> bool:
        step = move.step
        if step.fact == "PeerDied":
            return bool(step.detail & move.earlier.writers & ~step.before.arrived)
        return _IS_FAULT(move) or (_reports("Failed", step) and not _is_unsolicited(step))

    def may_fail(self, move: Move) -> bool:
        if move.step.fact == "PeerDied":
            # A rank whose KV has arrived is no longer needed.
            needs_nothing = is_subset(move.step.detail, move.earlier.succeeded)
            return not needs_nothing or not move.step.detail
        return _reports("Failed", move.step) or super().may_fail(move)

    def violations(self, move: Move) -> Iterator[Property]:
        yield from super().violations(move)
        step = move.step
        # After Success too, prefill may still serve the other ranks of this group.
        is_wanted = step.after.poll in (*LIVE, "Success") and step.fact != "AbortRequested"
        aborts_own_request = is_wanted and step.times("NotifyPrefill") > 0
        if aborts_own_request or _waits_needlessly(move):
            yield SUCCEEDS
        if not step.times("NotifyPrefill") and _owes_abort(move):
            yield NOTIFIES_PEER
        if not step.times("SendMetadata") and _owes_metadata(move):
            yield NOTIFIES_PEER

    def template_of(self, situation: Situation) -> Situation:
        state, history = situation
        return Situation(rooms.state_template(state), history._replace(**_MASKS))

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        return receiver.healthy_run(ranks)

    def describe(self, history: ReceiverProgressHistory) -> str:
        return receiver.describe_writers(history.writers)


def _reports(outcome: str, step: Step) -> bool:
    if step.fact != "StatusReceived":
        return False
    _index, reported, _cause = step.detail
    return bool(reported == outcome)


def _is_unsolicited(step: Step) -> bool:
    """Return whether prefill reports to a decode rank that has not found it, which none does."""
    return step.fact == "StatusReceived" and step.before.poll == "Bootstrapping"


def _ranks_gone(history: ReceiverProgressHistory, step: Step) -> int:
    if step.fact not in ("PeerDied", "WritesRefused"):
        return 0
    return history.routes if step.detail is None else step.detail


def _waits_needlessly(move: Move) -> bool:
    """Return whether a live room stays where it is, although all that it waited for has come."""
    _, step, history = move
    if step.after.poll == "Transferring" and not history.is_published:
        return True  # A rank publishes only in WaitingForInput.
    if step.fact == "SetupFinished":
        return bool(history.has_routes and step.after.poll == "Bootstrapping")
    is_last_word = _reports("Success", step) and history.is_published
    return is_last_word and is_subset(history.writers, history.succeeded)


def _owes_abort(move: Move) -> bool:
    """Return whether some prefill rank may learn of the failure only from this step."""
    _, step, history = move
    if history.room.outcome != "Failed" or not history.has_routes or _is_unsolicited(step):
        return False
    is_occasion = has_just_ended(move) or step.fact in ("RoutesResolved", "LinkRestored")
    return is_occasion and not is_subset(history.routes, history.gone | step.after.drained)


def _owes_metadata(move: Move) -> bool:
    """Return whether some prefill rank may still wait for metadata that a broken link has lost."""
    _, step, history = move
    if step.fact != "LinkRestored":
        return False
    if history.room.outcome == "Success":
        # Success has needed no answer from a rank that writes nothing.
        return not is_subset(history.routes, history.writers)
    return bool(history.is_published)
