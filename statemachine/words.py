"""Implements the guards and updates that the rows of a table name.

A *guard* is called as ``guard(state, detail, profile)`` and returns a truth value; a row may put
``not`` before it. An *update* is called as ``update(state, detail)`` and returns the changed state.
All are pure. They are grouped by the type of state that they read.

The type of a detail depends on the fact. A user's row may name a guard for any fact, so details are
unpacked with ``*_``, and ``Machine`` reports one that does not fit as bad input.

``kvpoll prove`` runs those of the tables that it proves on symbolic values. It fails if one uses
an operation that ``proof/symbolic/values.py`` lacks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from kvpoll.spec import timers
from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import Row
from kvpoll.spec.vocabulary import Lease
from kvpoll.statemachine.decisions import derives_dp_rank
from kvpoll.statemachine.states import (
    Attempt,
    Collective,
    DpEntry,
    Ending,
    Local,
    Peer,
    Registration,
    Registry,
    Resolution,
)

State = TypeVar("State")
Guards = dict[str, Callable[[State, Any, Profile], object]]
Updates = dict[str, Callable[[State, Any], State]]

FromRank = tuple[int, *tuple[object, ...]]
"""Matches any detail that begins with the index of a peer rank."""

Arrival = tuple[int, int]
"""Carries the index of a destination, and the number of destinations required."""

Response = tuple[int, str, str | None]
"""Carries the index of a prefill rank, the outcome in its status, and the failure cause."""

Routes = tuple[int, int]
"""Carries the mask of the contacted ranks, and the number of responses required."""

RankPut = tuple[str, int, int]
"""Carries a registering rank's name and epoch, and the number of ranks in its engine."""

RankInstance = tuple[str, int] | RankPut
"""Matches any detail that begins with a rank's name and epoch."""

Topology = tuple[int, bool, int]
"""Carries the DP size, whether the request implies its DP rank, and that DP rank."""

CollectiveCall = tuple[int, int, object]
"""Carries the index of the calling rank, the size of its group, and the shape of its call."""

HELD: Final[tuple[Lease, ...]] = ("Reserved", "Exposed", "Draining", "Quarantined")
"""A room holds pages in these leases."""

OBSERVED: Final = frozenset({
    # -- attempts: ``AttemptGuards`` in prefill/attempt_guards.py
    "aborts_last_success", "announcer_waits", "another_replica_waits", "awaits_failover",
    "awaits_first_request", "cannot_be_earlier", "cannot_be_retry", "contests_failover",
    "contests_late_failover", "follows_announcer", "follows_guess", "follows_rejection",
    "has_failed_over", "has_use", "is_ahead", "is_duplicate", "is_first_attempt",
    "is_late_failover", "is_later_use", "is_of_current", "is_of_rival", "is_orphan", "is_recent",
    "is_refusal", "is_superseded", "may_be_new", "may_be_numbered", "may_fail_over",
    "names_current", "names_deleted_room", "names_rejected", "rank_drains", "request_is_idle",
    "room_is_busy", "use_has_other_number", "was_refused",
    # -- endings: ``EndingGuards`` in ranks/endings.py, and its subclasses
    "all_have_answered", "awaits_dp_rank", "could_harm_holder", "first_lookup_runs",
    "has_dummy_peer", "has_successor", "is_retired", "is_retry", "just_ended", "knows_peer",
    "lookup_runs", "peer_is_silent", "peer_may_wait", "prefill_may_hold", "prefill_may_remember",
    "renews_timeouts", "searches_late", "waits_for_memory",
})  # fmt: skip
"""A rank observes these guards.

Each is an attribute of the fact's detail, and is documented there.
"""

RIVALS_MAX: Final = 64
"""``Attempt.rivals`` stops counting at this value."""

GUESSES_MAX: Final = 6
"""``Attempt.guesses`` stops counting at this value.

It makes the longest wait 32 times ``reuse_wait_s``.
"""

GUESSES_EXTENDED: Final = 4
"""A guess that was probably wrong raises the count to this.

It makes the next wait 8 times ``reuse_wait_s``.
"""


def observe(detail: object, name: str) -> bool:
    """Evaluate an ``OBSERVED`` guard. A guard of the other side is false."""
    # Asking the type does not evaluate the property, or hide an AttributeError inside it.
    return hasattr(type(detail), name) and bool(getattr(detail, name))


def holds(
    row: Row, state: object, detail: object, profile: Profile, guards: Guards[Any] | None = None
) -> bool:
    """Return whether all guards of the row hold. guards: by default, the built-in ones."""
    guards = guards or GUARDS
    for guard in row.guards:
        name = guard.removeprefix("not ")
        must_hold = name == guard
        if bool(guards[name](state, detail, profile)) != must_hold:
            return False
    return True


def _observer(name: str) -> Callable[[object, object, Profile], bool]:
    return lambda state, detail, _: observe(detail, name)


def timer_is(name: str) -> Callable[[object, object, Profile], bool]:
    """Build the guard that holds when this timer has expired."""
    return lambda state, expired, _: expired == name


def _count_with(mask: int, index: int) -> int:
    """Count the ranks in a mask, with this one added. A duplicate does not count twice."""
    return (mask | 1 << index).bit_count()


def _arrival_completes(state: Local, detail: Arrival, profile: Profile) -> bool:
    """Return whether this destination is the last one that the sender lacked."""
    index, required, *_ = detail
    return _count_with(state.arrived, index) >= required


def _outcome_is_failed(state: Local, detail: Response, profile: Profile) -> bool:
    _index, outcome, *_ = detail
    return outcome == "Failed"


def _outcome_is_success(state: Local, detail: Response, profile: Profile) -> bool:
    _index, outcome, *_ = detail
    return outcome == "Success"


def _response_completes(state: Local, detail: Response, profile: Profile) -> bool:
    """Return whether this status is the last Success that the receiver lacked."""
    index, outcome, *_ = detail
    if outcome != "Success":
        return False
    return _count_with(state.arrived, index) >= state.expected > 0


def _registration_completes(state: Registry, detail: RankPut, profile: Profile) -> bool:
    """Return whether every expected rank is registered once this one is."""
    rank, epoch, expected, *_ = detail
    return state.with_rank(rank, epoch).size() >= expected


def _puts_are_enough(state: Registry, detail: RankPut, profile: Profile) -> bool:
    """Return whether there are as many PUTs as ranks. A repeated PUT counts twice."""
    _rank, _epoch, expected, *_ = detail
    return state.puts + 1 >= expected


def _rank_is_listed(state: Registry, detail: RankInstance, profile: Profile) -> bool:
    rank, *_ = detail
    return state.epoch_of(rank) is not None


def _newer_process_is_listed(state: Registry, detail: RankInstance, profile: Profile) -> bool:
    rank, epoch, *_ = detail
    listed_epoch = state.epoch_of(rank)
    return listed_epoch is not None and listed_epoch > epoch


def _is_the_last_rank(state: Registry, detail: RankInstance, profile: Profile) -> bool:
    return state.size() == 1 and _rank_is_listed(state, detail, profile)


def _one_dp_rank(state: Resolution, detail: Topology, profile: Profile) -> bool:
    dp_size, *_ = detail
    return dp_size == 1


def _follows_the_room(state: Resolution, detail: Topology, profile: Profile) -> bool:
    _dp_size, is_implied, *_ = detail
    return is_implied and derives_dp_rank(profile)


def _shape_differs(state: Collective, detail: CollectiveCall, profile: Profile) -> bool:
    if not state.entered:
        return False
    _index, _size, shape, *_ = detail
    return bool(state.shape != shape)


def _everyone_entered(state: Collective, detail: CollectiveCall, profile: Profile) -> bool:
    index, size, *_ = detail
    return _count_with(state.entered, index) >= size


_ROOM_GUARDS: Final[Guards[Local]] = {
    # -- senders
    # A dummy CP rank moves no bytes.
    "needs_no_destination": lambda state, required, _: required == 0,
    "abort_was_asked": lambda state, *_: state.asked,
    "destinations_are_complete": lambda state, required, _: state.arrived.bit_count() >= required,
    "arrival_completes": _arrival_completes,
    "was_last_write": lambda state, *_: state.last and state.outstanding == 1,
    "no_write_outstanding": lambda state, *_: state.outstanding == 0,
    "is_owned": lambda state, *_: state.owned,
    # The engine works on earlier requests only, so this one may still be in its inbox.
    "engine_is_busy": lambda state, is_busy, _: bool(is_busy),
    # -- receivers
    "has_routes": lambda state, *_: state.contacted,
    "outcome_is_failed": _outcome_is_failed,
    "outcome_is_success": _outcome_is_success,
    "response_completes": _response_completes,
    # The room's pages have not been handed to the running request yet (that happens with Cleared).
    "is_not_committed": lambda state, *_: state.poll == "Success" and not state.cleared,
    "memory_is_exposed": lambda state, *_: state.lease == "Exposed",
    "all_have_drained": lambda state, *_: state.drained & state.contacted == state.contacted,
    "they_have_answered": lambda state, rank_mask, _: not rank_mask & ~state.arrived,
    "other_ranks_live": lambda state, dead_mask, _: state.contacted & ~(dead_mask | state.drained),
    # -- both
    "memory_is_back": lambda state, *_: state.lease not in HELD,
    "was_cleared": lambda state, *_: state.cleared,
    "remembers_success": lambda state, *_: state.cause is None,
    **{f"timer_is_{name}": timer_is(name) for name in timers.NAMES},
}

_OBSERVED_GUARDS: Final[Guards[object]] = {name: _observer(name) for name in sorted(OBSERVED)}

_ATTEMPT_GUARDS: Final[Guards[Attempt]] = {
    "has_rivals": lambda state, *_: state.rivals,
    "was_disowned": lambda state, *_: state.disowned,
    "follows_orphan": lambda state, *_: state.follows_orphan,
}

_REGISTRATION_GUARDS: Final[Guards[Registration]] = {
    "server_was_replaced": lambda state, *_: state.replaced,
    "attempts_left": lambda state, _, profile: state.attempt < profile.number("register_attempts"),
}

_REGISTRY_GUARDS: Final[Guards[Registry]] = {
    "registration_completes": _registration_completes,
    "puts_are_enough": _puts_are_enough,
    "rank_is_known": lambda state, rank, _: rank is None or state.epoch_of(rank) is not None,
    "is_draining": lambda state, *_: state.draining,
    "rank_is_listed": _rank_is_listed,
    "newer_process_is_listed": _newer_process_is_listed,
    "is_the_last_rank": _is_the_last_rank,
}

_RESOLUTION_GUARDS: Final[Guards[Resolution]] = {
    "one_dp_rank": _one_dp_rank,
    "follows_the_room": _follows_the_room,
    "answer_is_known": lambda state, dp_rank, _: dp_rank is not None,
}

_PEER_GUARDS: Final[Guards[Peer]] = {
    "epoch_is_new": lambda state, epoch, _: state.epoch is not None and epoch > state.epoch,
    "miss_is_last": lambda state, _, profile: (
        state.misses + 1 >= profile.number("heartbeat_max_failure")
    ),
    "silence_is_too_long": lambda state, _, profile: (
        state.misses + 1
        >= max(profile.number("heartbeat_max_silent"), profile.number("heartbeat_max_failure"))
    ),
}

_COLLECTIVE_GUARDS: Final[Guards[Collective]] = {
    "shape_differs": _shape_differs,
    "everyone_entered": _everyone_entered,
}

GUARDS: Final[Guards[Any]] = {
    **_ROOM_GUARDS,
    **_OBSERVED_GUARDS,
    **_ATTEMPT_GUARDS,
    **_REGISTRATION_GUARDS,
    **_REGISTRY_GUARDS,
    **_RESOLUTION_GUARDS,
    **_PEER_GUARDS,
    **_COLLECTIVE_GUARDS,
}


def _note_arrival(state: Local, detail: FromRank) -> Local:
    index, *_ = detail
    return state._replace(arrived=state.arrived | 1 << index)


def _note_abort(state: Local, detail: FromRank) -> Local:
    index, *_ = detail
    return state._replace(asked=state.asked | 1 << index)


def _note_routes(state: Local, detail: Routes) -> Local:
    contacted, expected, *_ = detail
    return state._replace(contacted=contacted, expected=expected)


def _list_rank(state: Registry, detail: RankPut) -> Registry:
    """Register a rank. Its newest process replaces its predecessor, whichever PUT comes last."""
    rank, epoch, _ = detail
    counted = state._replace(puts=state.puts + 1)
    listed_epoch = state.epoch_of(rank)
    if listed_epoch is not None and listed_epoch > epoch:
        return counted
    return counted.with_rank(rank, epoch)._replace(draining=False)


def _unlist_rank(state: Registry, detail: RankInstance) -> Registry:
    """Unregister a rank that leaves on purpose, and take its PUT out of the count."""
    rank, *_ = detail
    rest = state.without_rank(rank)
    if rest.size() == 0:
        return rest._replace(puts=0, draining=False)
    draining = state.draining or state.state == "Ready"
    return rest._replace(puts=max(0, state.puts - 1), draining=draining)


def _resolve_by_room(state: Resolution, detail: Topology) -> Resolution:
    _dp_size, _is_implied, dp_rank, *_ = detail
    return state._replace(rank=dp_rank)


def _note_entry(state: Collective, detail: CollectiveCall) -> Collective:
    index, _size, shape, *_ = detail
    return state._replace(entered=state.entered | 1 << index, shape=shape)


_ROOM_UPDATES: Final[Updates[Local]] = {
    "mark_owned": lambda state, _: state._replace(owned=True),
    # The newcomer uses the old entry as its own; the machine gives it the newcomer's identity.
    "share_room": lambda state, _: state._replace(cleared=False),
    "note_expected": lambda state, expected: state._replace(expected=expected),
    "note_arrival": _note_arrival,
    "note_response": _note_arrival,
    "note_abort": _note_abort,
    "count_write": lambda state, is_last: state._replace(
        outstanding=state.outstanding + 1, last=state.last or bool(is_last)
    ),
    "uncount_write": lambda state, _: state._replace(outstanding=max(0, state.outstanding - 1)),
    "note_routes": _note_routes,
    "note_drain": lambda state, index: state._replace(drained=state.drained | 1 << index),
    # A dead process writes nothing any more: its ranks have drained.
    "note_death": lambda state, dead_mask: state._replace(drained=state.drained | dead_mask),
    # The owner itself has ended the access of these ranks, or of all.
    "note_refusal": lambda state, rank_mask: state._replace(
        drained=state.drained | (rank_mask or state.contacted)
    ),
    "mark_cleared": lambda state, _: state._replace(cleared=True),
    "forget": lambda state, _: type(state)(),
}

_ATTEMPT_UPDATES: Final[Updates[Attempt]] = {
    "count_rival": lambda state, _: state._replace(rivals=min(RIVALS_MAX, state.rivals + 1)),
    "uncount_rival": lambda state, _: state._replace(rivals=max(0, state.rivals - 1)),
    "note_orphan": lambda state, _: state._replace(follows_orphan=True),
    "clear_orphan": lambda state, _: state._replace(follows_orphan=False),
    "note_disowned": lambda state, _: state._replace(disowned=True),
    "clear_unpaired": lambda state, _: state._replace(
        rivals=0, follows_orphan=False, disowned=False
    ),
    "count_guess": lambda state, _: state._replace(guesses=min(GUESSES_MAX, state.guesses + 1)),
    "extend_wait": lambda state, _: state._replace(guesses=max(GUESSES_EXTENDED, state.guesses)),
    "clear_guesses": lambda state, _: state._replace(guesses=0),
    "clear_doubts": lambda state, _: type(state)(state.state),
}

_ENDING_UPDATES: Final[Updates[Ending]] = {
    "note_unplaced": lambda state, _: state._replace(unplaced=True),
}

_REGISTRATION_UPDATES: Final[Updates[Registration]] = {
    # A new PUT goes to the current server, so an earlier restart no longer matters.
    "count_attempt": lambda state, _: state._replace(attempt=state.attempt + 1, replaced=False),
    "first_attempt": lambda state, _: state._replace(attempt=1, replaced=False),
    "reset_attempts": lambda state, _: state._replace(attempt=0, replaced=False),
    # As ``count_attempt``, but an exhausted registration no longer counts its PUTs.
    "await_new_server": lambda state, _: state._replace(replaced=False),
    "mark_replaced": lambda state, _: state._replace(replaced=True),
}

_REGISTRY_UPDATES: Final[Updates[Registry]] = {
    "list_rank": _list_rank,
    "unlist_rank": _unlist_rank,
}

_DP_ENTRY_UPDATES: Final[Updates[DpEntry]] = {
    "note_dp_rank": lambda state, dp_rank: state._replace(rank=dp_rank),
}

_RESOLUTION_UPDATES: Final[Updates[Resolution]] = {
    "resolve_zero": lambda state, _: state._replace(rank=0),
    "resolve_by_room": _resolve_by_room,
    "resolve_by_answer": lambda state, dp_rank: state._replace(rank=dp_rank),
}

_PEER_UPDATES: Final[Updates[Peer]] = {
    "note_epoch": lambda state, epoch: state._replace(epoch=max(epoch, state.epoch or 0), misses=0),
    "count_miss": lambda state, _: state._replace(misses=state.misses + 1),
}

_COLLECTIVE_UPDATES: Final[Updates[Collective]] = {
    "note_entry": _note_entry,
}

UPDATES: Final[Updates[Any]] = {
    **_ROOM_UPDATES,
    **_ATTEMPT_UPDATES,
    **_ENDING_UPDATES,
    **_REGISTRATION_UPDATES,
    **_REGISTRY_UPDATES,
    **_DP_ENTRY_UPDATES,
    **_RESOLUTION_UPDATES,
    **_PEER_UPDATES,
    **_COLLECTIVE_UPDATES,
}
