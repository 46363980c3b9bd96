"""States what is proved of a prefill rank's table."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.proof.claims import rooms
from kvpoll.proof.claims.claim import Assumption, Move, Property, Situation, Size
from kvpoll.proof.claims.rooms import CAUSE, INDEX, PROMISES, REQUIRED, Promise, is_subset
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.values import Count, Mask
from kvpoll.statemachine.machine import ABSENT, Actions
from kvpoll.statemachine.prefill.sender import outcome_of

ASSUMPTIONS: Final = (
    Assumption(
        "writes",
        "A write completes once, or fails and then settles, and moves no byte afterwards. "
        "If the transport cannot ensure that, the rank withholds its ack.",
        ("S1", rooms.CONCRETE_STEPS),
    ),
    Assumption(
        "destinations",
        "A room has a fixed set of decode ranks, and each reports their number. "
        "The writes up to the last one carry all the KV to those that have registered.",
        ("S5", rooms.CONCRETE_STEPS),
    ),
)


class SenderHistory(NamedTuple):
    """Records what has happened to one incarnation on a prefill rank.

    destinations: the mask of the decode ranks that it must serve.
    registered: those whose pages it has received.
    running: the writes that have neither completed nor failed.
    unsettled: the failed writes that may still move bytes.
    has_gap: a write has failed, or was posted while a destination was missing.
    """

    destinations: int
    registered: int = 0
    running: int = 0
    unsettled: int = 0
    has_posted_last: bool = False
    has_gap: bool = False
    has_promised_quiet: bool = False
    has_pages: bool = False
    is_cleared: bool = False
    releases: int = 0

    @property
    def is_quiet(self) -> bool:
        """Return whether no byte can move."""
        return self.running == 0 and self.unsettled == 0

    @property
    def has_delivered(self) -> bool:
        """Return whether every destination has all the KV."""
        return self.has_posted_last and not self.has_gap and self.is_quiet

    @property
    def description(self) -> str:
        """Name the ranks of a concrete history."""
        return f"the destinations are decode ranks {rooms.ranks_in(self.destinations)}"


def promises_in(actions: Actions) -> Iterator[Promise]:
    """Yield the promise of each message that these actions send."""
    for name, argument in actions:
        if name == "AcknowledgeAbort":
            yield PROMISES["AbortAck"]
        elif name in ("NotifyDecode", "AnswerDecode"):
            yield PROMISES[outcome_of(argument)]


class SenderClaim(rooms.RoomClaim):
    """Claims that a sender protects its source pages, and keeps its promises to decode."""

    HISTORY_VARIABLES = rooms.variables(
        destinations=Mask, registered=Mask, running=Count, unsettled=Count
    )
    DETAILS: ClassVar = {
        **rooms.SHARED_DETAILS,
        "RequestOpened": [REQUIRED],
        "RivalOpened": [REQUIRED],
        "DestinationRegistered": [(INDEX, REQUIRED)],
        "WritePosted": [False, True],
        "WriteCompleted": [None],
        "WriteFailed": [None],
        "WriteSettled": [None],
        "PeerAborted": [(INDEX, CAUSE), (INDEX, None)],
        "PeerDied": [None],
        "DpConflictFound": [CAUSE],
        "KeepAliveReceived": [False, True],
        "RoomEvicted": [None],
        "ProgressMade": [None],
    }

    role = "sender"
    properties = (*rooms.PROPERTIES, rooms.KEPT_PROMISES)
    assumptions = (*rooms.ASSUMPTIONS, *ASSUMPTIONS)
    start = Situation(ABSENT, SenderHistory(**rooms.variables(destinations=Mask)))
    # A dummy CP rank has no destination.
    sizes = (Size(1, 1), Size(0, 1), Size(2, 2), Size(3, 3))
    lemmas = (
        lambda state, history: state.outstanding >= history.running + history.unsettled,
        lambda state, history: state.outstanding <= history.running + history.unsettled,
        lambda state, history: history.running >= 0 and history.unsettled >= 0,
        lambda state, history: history.running == 0,
        lambda state, history: history.unsettled == 0,
        lambda state, history: state.outstanding != 0,
        lambda state, history: state.asked == 0,
        lambda state, history: state.asked != 0,
        lambda state, history: is_subset(state.arrived, history.registered),
        lambda state, history: is_subset(history.registered, history.destinations),
        lambda state, history: is_subset(history.destinations, history.registered),
    )

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        return is_possible(situation.history, fact, detail)

    def remember(self, history: SenderHistory, step: Step) -> SenderHistory:
        after: SenderHistory = super().remember(with_fact(history, step), step)
        if any(promise.is_quiet for promise in promises_in(step.actions)):
            return after._replace(has_promised_quiet=True)
        return after

    def violations(self, move: Move) -> Iterator[Property]:
        _, step, history = move
        yield from super().violations(move)
        is_unprotected = history.releases > 0 or step.after.poll in rooms.DISPOSABLE
        if is_unprotected and not history.is_quiet:
            yield rooms.PAGE_LIFETIME
        if step.after.poll == "Success" and not history.has_delivered:
            yield rooms.COMPLETE_SUCCESS
        if history.has_promised_quiet and not history.is_quiet:
            yield rooms.KEPT_PROMISES
        promises_delivery = any(promise.has_delivered for promise in promises_in(step.actions))
        if promises_delivery and not history.has_delivered:
            yield rooms.KEPT_PROMISES

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        return healthy_run(ranks)

    def describe(self, history: SenderHistory) -> str:
        return history.description


def healthy_run(ranks: int) -> Iterator[tuple[str, Any]]:
    """Yield the facts of a request that writes once to each destination."""
    yield "RequestOpened", 1
    for index in range(ranks):
        yield "DestinationRegistered", (index, ranks)
    yield "PagesReserved", None
    for index in range(ranks):
        yield "WritePosted", index == ranks - 1
    for _ in range(ranks):
        yield "WriteCompleted", None
    yield "Cleared", None


def is_possible(history: SenderHistory, fact: str, detail: Any) -> bool:
    """Return whether the assumptions about writes and destinations allow a fact."""
    if fact in ("WriteCompleted", "WriteFailed"):
        return history.running > 0
    if fact == "WriteSettled":
        return history.unsettled > 0
    if fact == "RequestOpened":
        # Until a destination has reported the number, the rank waits for one.
        is_provisional = history.registered == 0 and detail == 1
        return bool(is_provisional or detail == history.destinations.bit_count())
    if fact == "DestinationRegistered":
        index, required = detail
        is_destination = index >= 0 and is_subset(1 << index, history.destinations)
        return bool(is_destination and required == history.destinations.bit_count())
    if fact == "PeerAborted":
        index, _cause = detail
        return bool(index >= 0)
    return True


def with_fact(history: SenderHistory, step: Step) -> SenderHistory:
    """Apply a fact. The table can forbid a new write, but not the end of one."""
    if step.accepts("WritePosted"):
        reaches_all = is_subset(history.destinations, history.registered)
        return history._replace(
            running=history.running + 1,
            has_posted_last=history.has_posted_last or step.detail,
            has_gap=history.has_gap or not reaches_all,
        )
    if step.fact == "WriteCompleted":
        return history._replace(running=history.running - 1)
    if step.fact == "WriteFailed":
        return history._replace(
            running=history.running - 1, unsettled=history.unsettled + 1, has_gap=True
        )
    if step.fact == "WriteSettled":
        return history._replace(unsettled=history.unsettled - 1)
    if step.fact == "DestinationRegistered":
        index, _required = step.detail
        return history._replace(registered=history.registered | 1 << index)
    return history
