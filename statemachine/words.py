"""The guards and updates that the rows of a table name.

A *guard* is called as ``guard(state, detail, profile)`` and returns a truth value; a row may put
``not`` before it. An *update* is called as ``update(state, detail)`` and returns the changed state.
All are pure.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import Row
from kvpoll.spec.vocabulary import Lease
from kvpoll.statemachine.decisions import derives_dp_rank

HELD: Final[tuple[Lease, ...]] = ("Reserved", "Exposed", "Draining", "Quarantined")
"""The leases in which a room holds pages."""

TIMERS: Final = ("bootstrap", "transfer", "announced", "tombstone", "waiting", "admission", "drain")

OBSERVED: Final = frozenset({
    # -- attempts: ``AttemptGuards`` in prefill/attempt_guards.py
    "aborts_last_success", "announcer_waits", "another_replica_waits", "awaits_failover",
    "awaits_first_request", "cannot_be_earlier", "cannot_be_retry", "follows_announcer",
    "follows_guess", "has_failed_over", "has_use", "is_ahead", "is_duplicate", "is_first_attempt",
    "is_later_use", "is_of_current", "is_of_rival", "is_orphan", "is_recent", "is_refusal",
    "is_superseded", "may_be_new", "may_be_numbered", "may_fail_over", "names_current",
    "names_deleted_room", "names_rejected", "rank_drains", "request_is_idle", "room_is_busy",
    "use_has_other_number", "was_refused",
    # -- endings: ``EndingGuards`` in ranks/endings.py, and its subclasses
    "all_have_answered", "awaits_dp_rank", "could_harm_holder", "first_lookup_runs",
    "has_dummy_peer", "has_successor", "is_retired", "is_retry", "just_ended", "knows_peer",
    "lookup_runs", "peer_is_silent", "peer_may_wait", "prefill_may_hold", "prefill_may_remember",
    "renews_timeouts", "searches_late", "waits_for_memory",
})  # fmt: skip
"""The guards that a rank observes. Each is an attribute of the fact's detail, and is documented
there.
"""

RIVALS_MAX: Final = 64
"""The limit of ``Attempt.rivals``."""

GUESSES_MAX: Final = 6
"""The limit of ``Attempt.guesses``. It makes the longest wait 32 times ``reuse_wait_s``."""

GUESSES_EXTENDED: Final = 4
"""The count after a guess that was probably wrong. It makes the next wait 8
times ``reuse_wait_s``.
"""


def observe(detail: Any, name: str) -> bool:
    """Evaluate an ``OBSERVED`` guard. A guard of the other side is false."""
    # Asking the type does not evaluate the property, or hide an AttributeError inside it.
    return hasattr(type(detail), name) and bool(getattr(detail, name))


def holds(row: Row, state: Any, detail: Any, profile: Profile) -> bool:
    """Return whether all guards of the row hold."""
    for guard in row.guards:
        name = guard.removeprefix("not ")
        must_hold = name == guard
        if bool(GUARDS[name](state, detail, profile)) != must_hold:
            return False
    return True


def _is_listed(state: Any, detail: Any) -> bool:
    return any(name == detail[0] for name, _ in state.ranks)


def _count_with(mask: int, index: int) -> int:
    """Count the ranks in a mask, with this one added. A duplicate does not count twice."""
    return (mask | 1 << index).bit_count()


def _arrival_completes(state: Any, detail: Any, _: Profile) -> bool:
    """Return whether this destination is the last one that the sender lacked."""
    index: int = detail[0]
    required: int = detail[1]
    return _count_with(state.arrived, index) >= required


def _response_completes(state: Any, detail: Any, _: Profile) -> bool:
    """Return whether this status is the last Success that the receiver lacked."""
    index: int = detail[0]
    outcome: str = detail[1]
    if outcome != "Success":
        return False
    required: int = state.expected
    return _count_with(state.arrived, index) >= required > 0


GUARDS: Final[dict[str, Callable[[Any, Any, Profile], Any]]] = {
    # -- senders
    "needs_no_destination": lambda state, detail, _: detail == 0,  # a dummy CP rank moves no bytes
    "abort_was_asked": lambda state, *_: state.asked,
    "destinations_are_complete": lambda state, detail, _: state.arrived.bit_count() >= detail,
    "arrival_completes": _arrival_completes,
    "was_last_write": lambda state, *_: state.last and state.outstanding == 1,
    "no_write_outstanding": lambda state, *_: state.outstanding == 0,
    "is_owned": lambda state, *_: state.owned,
    # The engine works on earlier requests only, so this one may still be in its inbox.
    "engine_is_busy": lambda state, detail, _: bool(detail),
    # -- receivers. The detail of a status is (index, outcome, cause).
    "has_routes": lambda state, *_: state.contacted,
    "outcome_is_failed": lambda state, detail, _: detail[1] == "Failed",
    "outcome_is_success": lambda state, detail, _: detail[1] == "Success",
    "response_completes": _response_completes,
    # The room's pages have not been handed to the running request yet (that happens with Cleared).
    "is_not_committed": lambda state, *_: state.poll == "Success" and not state.cleared,
    "memory_is_exposed": lambda state, *_: state.lease == "Exposed",
    "all_have_drained": lambda state, *_: state.drained & state.contacted == state.contacted,
    "they_have_answered": lambda state, detail, _: not detail & ~state.arrived,
    # The detail is the mask of the ranks that have just died.
    "other_ranks_live": lambda state, detail, _: state.contacted & ~(detail | state.drained),
    # -- both
    "memory_is_back": lambda state, *_: state.lease not in HELD,
    "was_cleared": lambda state, *_: state.cleared,
    "remembers_success": lambda state, *_: state.cause is None,
    **{f"timer_is_{name}": lambda state, detail, _, name=name: detail == name for name in TIMERS},
    # -- attempts and endings
    **{
        name: lambda state, detail, _, name=name: observe(detail, name) for name in sorted(OBSERVED)
    },
    "has_rivals": lambda state, *_: state.rivals,
    "was_disowned": lambda state, *_: state.disowned,
    "follows_orphan": lambda state, *_: state.follows_orphan,
    # -- rendezvous. The detail of a registration is (rank, epoch, number of ranks).
    "server_was_replaced": lambda state, *_: state.replaced,
    "attempts_left": lambda state, _, profile: state.attempt < profile.number("register_attempts"),
    # With this rank, every expected one is there.
    "registration_completes": lambda state, detail, _: (
        len({name for name, _ in state.ranks} | {detail[0]}) >= detail[2]
    ),
    # As many PUTs as ranks are expected; one that was tried again counts twice.
    "puts_are_enough": lambda state, detail, _: state.puts + 1 >= detail[2],
    "rank_is_known": lambda state, detail, _: (
        detail is None or any(name == detail for name, _ in state.ranks)
    ),
    "is_draining": lambda state, *_: state.draining,
    "rank_is_listed": lambda state, detail, _: _is_listed(state, detail),
    "newer_process_is_listed": lambda state, detail, _: any(
        name == detail[0] and epoch > detail[1] for name, epoch in state.ranks
    ),
    "is_the_last_rank": lambda state, detail, _: (
        len(state.ranks) == 1 and _is_listed(state, detail)
    ),
    # The detail of a topology is (DP size, whether the DP rank is implied, that DP rank).
    "one_dp_rank": lambda state, detail, _: detail[0] == 1,
    "follows_the_room": lambda state, detail, profile: detail[1] and derives_dp_rank(profile),
    "answer_is_known": lambda state, detail, _: detail is not None,
    "epoch_is_new": lambda state, detail, _: state.epoch is not None and detail > state.epoch,
    "miss_is_last": lambda state, _, profile: (
        state.misses + 1 >= profile.number("heartbeat_max_failure")
    ),
    "silence_is_too_long": lambda state, _, profile: (
        state.misses + 1
        >= max(profile.number("heartbeat_max_silent"), profile.number("heartbeat_max_failure"))
    ),
    # -- collectives: detail is (index, size, shape)
    "shape_differs": lambda state, detail, _: state.entered and state.shape != detail[2],
    "everyone_entered": lambda state, detail, _: _count_with(state.entered, detail[0]) >= detail[1],
}


def _list_rank(state: Any, detail: Any) -> Any:
    """Register a rank. Its newest process replaces its predecessor, whichever PUT comes last."""
    rank, epoch, _ = detail
    if any(name == rank and known > epoch for name, known in state.ranks):
        return state._replace(puts=state.puts + 1)
    others = tuple(entry for entry in state.ranks if entry[0] != rank)
    return state._replace(
        ranks=tuple(sorted((*others, (rank, epoch)))), puts=state.puts + 1, draining=False
    )


def _unlist_rank(state: Any, detail: Any) -> Any:
    """Unregister a rank that leaves on purpose, and take its PUT out of the count."""
    ranks = tuple(entry for entry in state.ranks if entry[0] != detail[0])
    draining = bool(ranks) and (state.draining or state.state == "Ready")
    return state._replace(
        ranks=ranks, puts=max(0, state.puts - 1) if ranks else 0, draining=draining
    )


UPDATES: Final[dict[str, Callable[[Any, Any], Any]]] = {
    # -- rooms
    "mark_owned": lambda state, _: state._replace(owned=True),
    # The newcomer uses the old entry as its own; the machine gives it the newcomer's identity.
    "share_room": lambda state, _: state._replace(cleared=False),
    "note_expected": lambda state, detail: state._replace(expected=detail),
    "note_arrival": lambda state, detail: state._replace(arrived=state.arrived | 1 << detail[0]),
    "note_response": lambda state, detail: state._replace(arrived=state.arrived | 1 << detail[0]),
    "note_abort": lambda state, detail: state._replace(asked=state.asked | 1 << detail[0]),
    "count_write": lambda state, detail: state._replace(
        outstanding=state.outstanding + 1, last=state.last or bool(detail)
    ),
    "uncount_write": lambda state, _: state._replace(outstanding=max(0, state.outstanding - 1)),
    # The detail is (mask of the contacted ranks, number of responses required).
    "note_routes": lambda state, detail: state._replace(contacted=detail[0], expected=detail[1]),
    "note_drain": lambda state, detail: state._replace(drained=state.drained | 1 << detail),
    # A dead process writes nothing any more: its ranks have drained.
    "note_death": lambda state, detail: state._replace(drained=state.drained | detail),
    # The owner itself has ended the access of these ranks, or of all.
    "note_refusal": lambda state, detail: state._replace(
        drained=state.drained | (detail or state.contacted)
    ),
    "mark_cleared": lambda state, _: state._replace(cleared=True),
    "forget": lambda state, _: type(state)(),
    # -- attempts and endings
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
    "note_unplaced": lambda state, _: state._replace(unplaced=True),
    # -- rendezvous
    # A new PUT goes to the current server, so an earlier restart no longer matters.
    "count_attempt": lambda state, _: state._replace(attempt=state.attempt + 1, replaced=False),
    "first_attempt": lambda state, _: state._replace(attempt=1, replaced=False),
    "reset_attempts": lambda state, _: state._replace(attempt=0, replaced=False),
    # As ``count_attempt``, but an exhausted registration no longer counts its PUTs.
    "await_new_server": lambda state, _: state._replace(replaced=False),
    "mark_replaced": lambda state, _: state._replace(replaced=True),
    "list_rank": _list_rank,
    "unlist_rank": _unlist_rank,
    "note_dp_rank": lambda state, detail: state._replace(rank=detail),
    "resolve_zero": lambda state, _: state._replace(rank=0),
    "resolve_by_room": lambda state, detail: state._replace(rank=detail[2]),
    "resolve_by_answer": lambda state, detail: state._replace(rank=detail),
    "note_epoch": lambda state, detail: state._replace(
        epoch=max(detail, state.epoch or 0), misses=0
    ),
    "count_miss": lambda state, _: state._replace(misses=state.misses + 1),
    # -- collectives
    "note_entry": lambda state, detail: state._replace(
        entered=state.entered | 1 << detail[0], shape=detail[2]
    ),
}
