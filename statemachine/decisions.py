"""Implements each decision of ``spec/protocol.toml`` that no table does, as one function.

The explorer, the simulator and the runtime all call these functions, and none reads a decision
itself.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Hashable
from typing import Final

from kvpoll.spec.protocol import REFERENCE, Profile, Protocol
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.vocabulary import ROOMLESS_CAUSES, Poll

KNOWN: Final[dict[str, set[str]]] = {}
"""Maps each decision to the answers that a function here tests for."""


def _decided(decision: str, answer: str) -> Callable[[Profile], bool]:
    """Build a predicate that tests whether a profile gives this answer to the decision."""
    KNOWN.setdefault(decision, set()).add(answer)
    return lambda profile: profile.values[decision] == answer


def check(protocol: Protocol) -> None:
    """Raise BadInput unless the code implements exactly the answers that the protocol declares."""
    for name, known in KNOWN.items():
        if name not in protocol.decisions:
            raise BadInput(f"decision {name!r} is not declared{nearest(name, protocol.decisions)}")
        for answer in known - protocol.decisions[name].answers.keys():
            answers = protocol.decisions[name].answers
            raise BadInput(
                f"{protocol.decisions[name].place}: "
                f"lacks the answer {answer!r}{nearest(answer, answers)}"
            )
    for name, decision in protocol.decisions.items():
        # The simulator's engine models implement these decisions.
        if name in protocol.profiles[REFERENCE].engine:
            continue
        unknown = [answer for answer in decision.answers if answer not in KNOWN.get(name, ())]
        # One answer needs no function: it applies when none of the others does.
        if len(unknown) > 1:
            raise BadInput(f"{decision.place}: no code carries out {name} = {unknown[-1]!r}")


# -- one request. ``spec/protocol.toml`` explains each decision and its answers.

believes_in_attempts = _decided("identity", "incarnation")
counts_pages = _decided("page_count", "checked")
stops_writes = _decided("failed_writes", "stopped")
fences = _decided("refusal", "yes")
illegal_fact_stops = _decided("illegal_fact", "stops_scheduler")
sends_again = _decided("resend", "yes")
renews_deadlines = _decided("deadlines", "renewed")
follows_wall_clock = _decided("deadline_clock", "wall")

# -- groups and pipelines

agrees_by_request_id = _decided("agreement", "by_request_id")
waits_for_every_rank = _decided("group_release", "every_rank")
queues_at_arrival = _decided("decode_enqueue", "at_arrival")
stage0_decides_by_id = _decided("pp_decision", "rank0_by_request_id")
stage0_decides_by_position = _decided("pp_decision", "rank0_by_position")
stages_follow_seen_failures = _decided("pp_decision", "consensus_and_local_failed")
stages_drop_local_failures = _decided("pp_decision", "consensus_or_local_failed")

# -- processes and their servers

probes_ranks = _decided("liveness_probe", "ranks")
watches_server = _decided("server_restart", "noticed")
asks_together = _decided("endpoint_retry", "yes")
routes_by_address = _decided("route_cache", "by_address")
registers_until_heard = _decided("dp_registration", "until_heard")
_blocks = _decided("http_calls", "blocking")
_shares_attempts = _decided("topology_count", "shared")
searches_late = _decided("late_search", "yes")
_is_alive = _decided("health", "process_alive")


def awaits_prefill(profile: Profile) -> bool:
    """Return whether the router uses prefill's response. If not, it is not sent."""
    cells = profile.roles["router"].cells.items()
    return any(
        not row.end for (_, fact), rows in cells if fact == "PrefillAnswered" for row in rows
    )


def waits_for_http(profile: Profile, route: str) -> bool:
    """Return whether the scheduler blocks on this HTTP request. It never blocks on a POST."""
    return _blocks(profile) and not route.startswith("POST")


def reports_healthy(
    profile: Profile, process_alive: bool, registered: bool, loops_running: bool
) -> bool:
    """Return the result of an engine's health check."""
    return process_alive and (_is_alive(profile) or (registered and loops_running))


def names_failing_peers(profile: Profile) -> bool:
    """Return whether decode's health report names a prefill with which every request fails.

    A profile with defects or hooks stands for another connector, which has no such report.
    """
    return not profile.defects and not _is_alive(profile)


def register_delay(profile: Profile, attempt: int, exhausted: bool) -> tuple[float, float, float]:
    """Return the pause after a failed registration: seconds, and the range of its jitter factor.

    attempt: counted from 1. The pause doubles with each one, up to a limit (sglang#25125).
    exhausted: the quick attempts are used up, so the slow interval applies, without jitter.
    """
    if exhausted:
        return profile.number("register_slow_retry_s"), 1.0, 1.0
    first_s = profile.number("register_backoff_first_s")
    limit_s = profile.number("register_backoff_max_s")
    return min(first_s * 2.0 ** (attempt - 1), limit_s), profile.number("register_jitter_low"), 1.0


def gives_up(profile: Profile, own: int, shared: int, status: int | str | None = None) -> bool:
    """Return whether a request has waited long enough for its server's topology.

    own: the number of answers since this request arrived.
    shared: the number since the first of the waiting requests arrived.
    status: that of the last answer.
    """
    answers = shared if _shares_attempts(profile) else own
    return answers >= _lookups_max(profile, status)


def gives_up_endpoint(profile: Profile, useless: int, status: int | str | None = None) -> bool:
    """Return whether to fail a request after ``useless`` answers without a usable endpoint."""
    if status == MISMATCH:
        return True
    return not asks_together(profile) or useless >= _lookups_max(profile, status)


def _lookups_max(profile: Profile, status: int | str | None) -> float:
    """Return the limit on lookups. A profile may have a separate one for refused connections."""
    refused = profile.number("topology_refused_attempts") if status == "refused" else 0
    return refused or profile.number("topology_attempts")


class Searched(typing.Protocol):
    """Declares the fields of ``machine.Local`` that ``tells_failure`` reads."""

    @property
    def poll(self) -> Poll: ...
    @property
    def cause(self) -> str | None: ...


def tells_failure(profile: Profile, room: Searched) -> bool:
    """Return whether decode should look prefill up, to notify it of this room's failure.

    Not if the router saw an engine go down: the lookup would find a restarted prefill, which never
    got the request and would keep the abort for minutes (R2). If the client has left, prefill must
    be notified, because a router that dispatches to prefill first has no connection left on which
    to cancel it.
    """
    has_failed = room.poll == "Failed" or (room.poll == "Retired" and room.cause is not None)
    is_awaited = room.cause == "client_left" or room.cause not in ROOMLESS_CAUSES
    return has_failed and searches_late(profile) and is_awaited


SUSPENDED: Final = 423
"""A lookup has this HTTP status while prefill's ranks have left, and have announced their return.

Their engine holds its requests meanwhile. So only ``bootstrap_timeout_s`` limits the wait, and the
lookup does not count as an attempt.
"""

MISMATCH: Final = "mismatch"
"""A lookup has this status if prefill's topology can never be used, because its page size, dtype or
parallel sizes do not fit, or if a listed rank may not be contacted.
"""


def may_use(profile: Profile, is_usable: bool) -> bool:
    """Return whether metadata may go to an endpoint that the server lists.

    is_usable: the peer table has no objection, such as that the process is lost.
    """
    return is_usable or routes_by_address(profile)


# -- which prefill DP rank runs a room. ``placement.py`` combines these.

derives_dp_rank = _decided("dp_lookup", "derive")
_is_attention_rank = _decided("dp_rank", "attention")
checks_dp_rank = _decided("dp_conflict", "fails_at_once")


def known_rank(profile: Profile, replica: int, dp_attention: bool) -> int:
    """Return the rank number that a prefill process believes it has."""
    return 0 if _is_attention_rank(profile) and not dp_attention else replica


def must_register(profile: Profile, dp_size: int, follows_room: bool) -> bool:
    """Return whether prefill must register each request's DP rank at the bootstrap server."""
    return dp_size > 1 and not (follows_room and derives_dp_rank(profile))


def entry_key(profile: Profile, pair: tuple[int, int]) -> Hashable:
    """Return the bootstrap server's key for a request's DP rank: (room, attempt), or the room.

    Under the bare number a reused room finds the DP rank of the request before it, until its own
    registration has arrived, or for ever where that was lost or overtaken; decode then publishes
    its pages to the wrong rank (S6).
    """
    return pair if believes_in_attempts(profile) else pair[0]
