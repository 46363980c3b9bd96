"""States what is proved of a decode rank's table."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.proof.claims import rooms
from kvpoll.proof.claims.claim import Assumption, Lemma, Move, Property, Situation, Size
from kvpoll.proof.claims.rooms import CAUSE, INDEX, PROMISES, REQUIRED, Promise, is_subset
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Mask
from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.declared import value_of
from kvpoll.statemachine.machine import ABSENT

ASSUMPTIONS: Final = (
    Assumption(
        "writers",
        "A room has a fixed set of writers. Its routes include and count them all, "
        "and no other rank reports Success.",
        ("S5", rooms.CONCRETE_STEPS),
    ),
    Assumption(
        "deaths-and-fences",
        "No byte arrives from a rank that is reported as dead or fenced. "
        "Decode ignores an ack while its own read, or the rank's predecessor, may be running.",
        ("S1",),
    ),
)

RANKS: Final = Variable("ranks", Mask)


class ReceiverHistory(NamedTuple):
    """Records what has happened to one incarnation on a decode rank.

    writers: the mask of the prefill ranks that have KV for it.
    quiet: the ranks from which no byte can arrive any more.
    delivered: the ranks whose KV has arrived.
    is_published: prefill may know the pages' addresses.
    is_given_up: the engine has aborted the request after Success, and will not decode from them.
    """

    writers: int
    quiet: int = 0
    delivered: int = 0
    has_pages: bool = False
    is_published: bool = False
    is_given_up: bool = False
    is_cleared: bool = False
    releases: int = 0


class ReceiverClaim(rooms.RoomClaim):
    """Claims that a receiver protects its pages, provided that senders keep their promises."""

    HISTORY_VARIABLES = rooms.variables(writers=Mask, quiet=Mask, delivered=Mask)
    DETAILS: ClassVar = {
        **rooms.SHARED_DETAILS,
        "RequestOpened": [None],
        "RoutesResolved": [(RANKS, REQUIRED)],
        "RouteUnavailable": [CAUSE],
        "SetupFinished": [None],
        "MetadataSent": [None],
        "StatusReceived": [
            (INDEX, "Success", None),
            (INDEX, "Success", CAUSE),
            (INDEX, "Failed", CAUSE),
            (INDEX, "Failed", None),
        ],
        "AbortAcknowledged": [INDEX],
        "PeerDied": [RANKS],
        "WritesRefused": [RANKS, None],
        "KeepAliveReceived": [None],
    }

    role = "receiver"
    properties = rooms.PROPERTIES
    assumptions = (*rooms.ASSUMPTIONS, *ASSUMPTIONS)
    relies_on = (
        (rooms.PAGE_LIFETIME, "sender", rooms.KEPT_PROMISES),
        (rooms.COMPLETE_SUCCESS, "sender", rooms.KEPT_PROMISES),
    )
    start = Situation(ABSENT, ReceiverHistory(**rooms.variables(writers=Mask)))
    # A prefill rank that is named and no writer is a dummy.
    sizes = (Size(1, 1), Size(2, 2), Size(1, 2), Size(3, 3))
    lemmas: tuple[Lemma, ...] = (
        lambda state, history: is_subset(state.drained & history.writers, history.quiet),
        lambda state, history: is_subset(state.arrived, history.writers & history.delivered),
        lambda state, history: is_subset(history.delivered, history.quiet),
        lambda state, history: state.contacted != 0,
        lambda state, history: not is_subset(state.contacted, state.drained),
        lambda state, history: not state.contacted or is_subset(history.writers, state.contacted),
        lambda state, history: not state.contacted or state.expected == history.writers.bit_count(),
        lambda state, history: is_subset(history.writers, history.quiet),
        lambda state, history: is_subset(history.writers, history.delivered),
    )

    def __init__(self, profile: Profile) -> None:
        super().__init__(profile)
        self.lemmas += tuple(partial(_has_only_quiet_writers, name) for name in self.declared.sets)

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        return is_possible(situation.history.writers, fact, detail)

    def remember(self, history: ReceiverHistory, step: Step) -> ReceiverHistory:
        after: ReceiverHistory = super().remember(_with_fact(history, step), step)
        # After Success, this action goes only to ranks that write nothing.
        resends = step.times("SendMetadata") > 0 and step.after.poll not in ("Success", "Retired")
        if step.accepts("MetadataSent") or (resends and after.has_pages):
            return after._replace(is_published=True)
        return after

    def violations(self, move: Move) -> Iterator[Property]:
        _, step, history = move
        yield from super().violations(move)
        is_unprotected = history.releases > 0 or step.after.poll in rooms.DISPOSABLE
        is_at_risk = is_unprotected and history.is_published
        if is_at_risk and not is_subset(history.writers, history.quiet):
            yield rooms.PAGE_LIFETIME
        if step.after.poll == "Success" and not is_subset(history.writers, history.delivered):
            yield rooms.COMPLETE_SUCCESS
        has_succeeded = "Success" in (step.before.poll, step.after.poll)
        if step.times("ReleasePages") > 0 and has_succeeded and not history.is_given_up:
            yield rooms.PAGE_LIFETIME
        # A fence covers only what was published before it.
        republishes = step.times("SendMetadata") > 0 and step.after.poll == "Failed"
        if republishes and history.has_pages and history.quiet & history.writers:
            yield rooms.PAGE_LIFETIME

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        return healthy_run(ranks)

    def describe(self, history: ReceiverHistory) -> str:
        return describe_writers(history.writers)


def _has_only_quiet_writers(name: str, state: Any, history: ReceiverHistory) -> bool:
    return is_subset(value_of(state.sets, name) & history.writers, history.quiet)


def describe_writers(writers: int) -> str:
    """Name the ranks of a concrete mask of writers."""
    return f"the writers are prefill ranks {rooms.ranks_in(writers)}"


def healthy_run(ranks: int) -> Iterator[tuple[str, Any]]:
    """Yield the facts of a request whose writers all succeed."""
    yield "RequestOpened", None
    yield "RoutesResolved", ((1 << ranks) - 1, ranks)
    yield "SetupFinished", None
    yield "PagesReserved", None
    yield "MetadataSent", None
    for index in range(ranks):
        yield "StatusReceived", (index, "Success", None)
    yield "Cleared", None


def is_possible(writers: int, fact: str, detail: Any) -> bool:
    """Return whether the assumptions about a room's writers allow a fact."""
    if fact == "RoutesResolved":
        contacted, required = detail
        return is_subset(writers, contacted) and required == writers.bit_count()
    if fact == "StatusReceived":
        index, outcome, _cause = detail
        if index < 0:
            return False
        return outcome == "Failed" or is_subset(1 << index, writers)
    if fact == "AbortAcknowledged":
        return bool(detail >= 0)
    if fact == "WritesRefused":
        # The table would take a fence of no ranks for one of all.
        return detail is None or bool(detail)
    return True


def _with_fact(history: ReceiverHistory, step: Step) -> ReceiverHistory:
    """Apply what a fact shows about the pages and their writers."""
    if step.fact == "Cleared" and step.before.poll == "Success":
        # This commits the pages, if the room still has them. The engine will free them.
        return history._replace(releases=max(1, history.releases))
    if step.fact == "AbortRequested" and step.before.poll == "Success":
        return history._replace(is_given_up=True)
    if step.fact == "StatusReceived":
        index, outcome, _cause = step.detail
        return _with_promise(history, index, PROMISES[outcome])
    if step.fact == "AbortAcknowledged":
        return _with_promise(history, step.detail, PROMISES["AbortAck"])
    if step.fact in ("PeerDied", "WritesRefused"):
        stopped = history.writers if step.detail is None else step.detail
        return history._replace(quiet=history.quiet | stopped)
    return history


def _with_promise(history: ReceiverHistory, index: int, promise: Promise) -> ReceiverHistory:
    if promise.is_quiet:
        history = history._replace(quiet=history.quiet | 1 << index)
    if promise.has_delivered:
        history = history._replace(delivered=history.delivered | 1 << index)
    return history
