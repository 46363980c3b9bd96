"""States what the claims of the sender and the receiver share. Each is about one incarnation."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.proof.claims import exchanges
from kvpoll.proof.claims.claim import Assumption, Move, Property, Situation
from kvpoll.proof.claims.declared import INDEX as INDEX
from kvpoll.proof.claims.declared import DeclaredClaim, changes_declared_state
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count, Mask, Text, Unknown
from kvpoll.spec import timers
from kvpoll.spec.vocabulary import POLL_NUMBERS
from kvpoll.statemachine.machine import ABSENT, UNOWNED
from kvpoll.statemachine.ranks.rank import LIVE
from kvpoll.statemachine.states import Local


class Promise(NamedTuple):
    """States what a message of a prefill rank means.

    is_quiet: none of its writes is running, and none will start.
    has_delivered: all of its KV has reached every destination.
    """

    is_quiet: bool
    has_delivered: bool


PROMISES: Final = {
    "Success": Promise(is_quiet=True, has_delivered=True),
    "AbortAck": Promise(is_quiet=True, has_delivered=False),
    "Failed": Promise(is_quiet=False, has_delivered=False),
}
"""The sender is proved to keep these, and they are all that the receiver's proof assumes of it."""

PAGE_LIFETIME: Final = Property(
    "page-lifetime",
    "Pages are freed, or left without a room, only when no write can reach them "
    "and the engine does not use them.",
)
FREED_ONCE: Final = Property(
    "freed-once",
    "Pages are freed at most once, and only if the room has any.",
)
COMPLETE_SUCCESS: Final = Property(
    "complete-success",
    "Success means that every writer has delivered all of its KV.",
)
POLL_ORDER: Final = Property(
    "poll-order",
    "A poll never moves backwards, and stays final until the engine clears it.",
)
ONE_REQUEST: Final = Property(
    "one-request",
    "A room rejects a second request, never its own, and is deleted only by expiry or eviction.",
)
KEPT_PROMISES: Final = Property(
    "kept-promises",
    "No write runs after a Success or an ack, and a Success follows all the KV.",
)
NO_STORM: Final = Property(
    "no-storm",
    "Unless the poll moves on, a message is answered only by one that comes later in the order "
    f"{', '.join(exchanges.ORDER)}. So no exchange goes on for ever.",
)
PROPERTIES: Final = (PAGE_LIFETIME, FREED_ONCE, COMPLETE_SUCCESS, POLL_ORDER, ONE_REQUEST, NO_STORM)

CONCRETE_STEPS: Final = "tests/unit/proof/test_concrete_steps.py"

ASSUMPTIONS: Final = (
    Assumption(
        "identity",
        "A fact reaches only its own incarnation, and both sides mean the same request. "
        "A reused room needs attempt numbers or a digest for that.",
        ("S2", "S5", "S12"),
    ),
    Assumption(
        "no-reopening",
        "An incarnation never writes once its room is deleted or taken over, "
        "or its abort was acknowledged without a room.",
        ("S4",),
    ),
    Assumption(
        "obedience",
        "A rank writes, publishes, reports and frees only as its table allows. "
        "The engine frees committed pages once, and others only when all its ranks have.",
        ("S1", "S8"),
    ),
)

REQUIRED: Final = Variable("required", Count)
CAUSE: Final = Variable("reported_cause", Text)

SHARED_DETAILS: Final[Mapping[str, Sequence[Any]]] = {
    "RivalOpened": [None],
    "PagesReserved": [None],
    "AbortRequested": [CAUSE],
    "PeerSuspected": [None],
    "DeadlineReached": timers.NAMES,
    "LinkRestored": [None],
    "Cleared": [None],
}

DISPOSABLE: Final = ("Absent", *UNOWNED)
"""In these polls a rank may drop the room without asking the table."""

STAGES: Final = {
    "Absent": -1,
    "Announced": 0,
    **POLL_NUMBERS,
    "Failed": POLL_NUMBERS["Success"],
    "Retired": POLL_NUMBERS["Success"] + 1,
}
"""A poll may move only to a later stage. Success and Failed share one."""


def variables(**kinds: type[Unknown]) -> dict[str, Any]:
    """Make a variable for each of these fields."""
    return {name: Variable(name, kind) for name, kind in kinds.items()}


def is_subset(part: int, whole: int) -> bool:
    """Return whether every rank of one mask is in another."""
    return part | whole == whole


def ranks_in(mask: int) -> list[int]:
    """List the ranks of a concrete mask."""
    return [index for index in range(mask.bit_length()) if mask & 1 << index]


_KEPT_CAUSE: Final = Variable("cause", Text)
_STATE_VARIABLES: Final = variables(
    expected=Count, outstanding=Count, arrived=Mask, contacted=Mask, drained=Mask, asked=Mask
)


class RoomClaim(DeclaredClaim):
    """Checks the properties that mean the same on both sides.

    Both histories have ``has_pages`` (the engine has given the room pages), ``is_cleared`` (it has
    stopped polling) and ``releases`` (how often the pages were freed).
    """

    scope = "any number of ranks, writes and faults, in any order"
    goal = "Success"
    DETAILS: ClassVar[Mapping[str, Sequence[Any]]]
    HISTORY_VARIABLES: ClassVar[Mapping[str, Variable]]

    def details(self, fact: str) -> Sequence[Any]:
        return self.DETAILS[fact]

    def remember(self, history: Any, step: Step) -> Any:
        clears = step.accepts("Cleared") and step.before.poll in POLL_NUMBERS
        return history._replace(
            has_pages=history.has_pages or step.fact == "PagesReserved",
            is_cleared=history.is_cleared or clears,
            # The count stops at two, so it needs no variable.
            releases=min(2, history.releases + step.times("ReleasePages")),
        )

    def violations(self, move: Move) -> Iterator[Property]:
        _, step, history = move
        frees_nothing = step.times("ReleasePages") > 0 and not history.has_pages
        if history.releases > 1 or frees_nothing:
            yield FREED_ONCE
        if not _keeps_order(step.before.poll, step.after.poll, history.is_cleared):
            yield POLL_ORDER
        if _admits_rival(step) or _deletes_early(step):
            yield ONE_REQUEST
        if step.times("ReleasePages") > 0 and step.after.poll in LIVE:
            yield PAGE_LIFETIME
        if _rejects_owner(step):
            yield ONE_REQUEST
        has_moved_on = STAGES.get(step.after.poll, 0) > STAGES.get(step.before.poll, 0)
        if not has_moved_on and self.exchanges.restarts(self.role, step):
            yield NO_STORM

    def objection(self, broken: Property, start: Situation, steps: Sequence[Step]) -> str:
        if broken == NO_STORM and changes_declared_state(steps):
            return (
                "this answer may restart an exchange, unless your substates or variables end it; "
                "limit it with a counter that no row clears"
            )
        return ""

    def next_situation(self, move: Move) -> Situation | None:
        return stored(move)

    def template_of(self, situation: Situation) -> Situation:
        state, history = situation
        return Situation(state_template(state), history._replace(**self.HISTORY_VARIABLES))


def stored(move: Move) -> Situation | None:
    """Return what a rank keeps of a room after a step, or None if it has deleted the room."""
    _, step, history = move
    if step.after.poll != "Absent":
        return Situation(step.after, history)
    if step.before.poll != "Absent":
        return None  # See the assumption "no-reopening".
    # A rank stores nothing for an absent room, whatever the row has updated.
    return Situation(ABSENT, history)


def state_template(state: Local) -> Local:
    """Put a variable into each unbounded field of a room."""
    cause: Any = None if state.cause is None else _KEPT_CAUSE
    sets: Any = tuple([(name, Variable(f"set {name}", Mask)) for name, _ in state.sets])
    return state._replace(cause=cause, sets=sets, **_STATE_VARIABLES)


def _keeps_order(before: str, after: str, is_cleared: bool) -> bool:
    if before == after:
        return True
    if before in POLL_NUMBERS and after not in POLL_NUMBERS and not is_cleared:
        return False
    return after == "Absent" or STAGES[after] > STAGES[before]


def _admits_rival(step: Step) -> bool:
    meets_owner = step.fact == "RivalOpened" and step.before.poll in POLL_NUMBERS
    if not meets_owner:
        return False
    # A rank applies these actions to the rival, and discards the new state.
    only_rejects = [name for name, _ in step.actions] == ["RejectRequest"]
    return not only_rejects or step.after is not step.before


def _rejects_owner(step: Step) -> bool:
    """Return whether the engine is told of a rejection for a request that has the room."""
    before, after = step.before, step.after
    is_for_newcomer = step.fact == "RivalOpened" or (
        step.fact == "RequestOpened" and after.poll in DISPOSABLE
    )
    # The engine decodes from settled pages, also once their room is a tombstone.
    is_owned = (
        before.poll in POLL_NUMBERS or after.poll in POLL_NUMBERS or before.lease == "Settled"
    )
    return is_owned and not is_for_newcomer and step.times("RejectRequest") > 0


def _deletes_early(step: Step) -> bool:
    if step.before.poll == "Absent" or step.after.poll != "Absent":
        return False
    has_expired = step.fact == "DeadlineReached" and step.detail in timers.limiting("record")
    return not has_expired and step.fact != "RoomEvicted"
