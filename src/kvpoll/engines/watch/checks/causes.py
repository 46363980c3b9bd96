"""Decides what has become of one request, and why, from its legs on all ranks.

A cause is a name in ``spec/messages.toml`` or ``spec/causes.toml``, as in the log reader.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple, cast, get_args

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.offers import Transfer
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.engines.watch.checks.work import STOPPED_S
from kvpoll.spec.messages import known_messages, message_in

Result = Literal["moved", "failed", "abandoned", "unread", "recomputed", "cached"]
RESULTS: Final[tuple[Result, ...]] = get_args(Result)

UNKNOWN: Final = "unknown"
ABORTED: Final = "aborted"
LEASE_EXPIRED: Final = "lease-expired"
PARAMETERS_DROPPED: Final = "parameters-dropped"
PREFILL_STOPPED: Final = "prefill-stopped"
DECODE_STOPPED: Final = "decode-stopped"
PREFILL_ABORT: Final = "prefill-abort"
PIPELINE_ABORT: Final = "pipeline-abort"
NO_TOPOLOGY: Final = "no-topology"

INTENDED: Final = ("below-threshold", "other-connector", "prompt-logprobs", "not-loadable")
"""Decode is set up to compute these prompts, or vLLM does so by design."""

STOPPED: Final = (PREFILL_STOPPED, DECODE_STOPPED)

NO_OUTAGE: Final = frozenset({*STOPPED, PREFILL_ABORT, PIPELINE_ABORT, *INTENDED})
"""These ends say nothing about a live pair. The wait before one may still be part of a hang."""

OF_VLLM: Final = {
    recording.ABORTED: ABORTED,
    recording.GIVEN_BACK: ABORTED,
    recording.LEASE_EXPIRED: LEASE_EXPIRED,
    recording.LEASE_MAY_HAVE_EXPIRED: LEASE_EXPIRED,
    recording.READ_FAILED: "transfer-failed",
    recording.HANDSHAKE_FAILED: "handshake-failed",
    recording.READ_DECLINED: "expired-read-refused",
    recording.LOAD_NOT_ASKED: "load-not-asked",
    recording.PROMPT_LOGPROBS: INTENDED[2],
    recording.NOT_LOADABLE: INTENDED[3],
    recording.BELOW_THRESHOLD: INTENDED[0],
    recording.OTHER_CONNECTOR: INTENDED[1],
    recording.LOAD_SKIPPED: "load-skipped",
}

READ_ERRORS: Final = (recording.READ_FAILED, recording.HANDSHAKE_FAILED, recording.READ_DECLINED)

OWN_ABORT: Final = "Aborted by AbortReq."
"""On prefill, SGLang has another message for an abort that comes from decode."""

ECHOES: Final = (UNKNOWN, "prefill-reported-failure", "other-rank-failed", "duplicate-room")
"""An abort on one rank can cause these on another."""

TIMEOUTS: Final = ("waiting-timeout", "bootstrap-timeout")
LOOKUPS: Final = (NO_TOPOLOGY, "no-endpoint", "prefill-lost", "wrong-bootstrap-address")
"""Decode reports these if prefill's bootstrap server does not give it the ranks."""

TOGETHER_S: Final = 2.0
"""Two ends on different ranks may have come in either order if they are this close."""

GRACE_S: Final = 5.0
"""A moment is judged this long after it, when the other ranks have been read."""

HANG_S: Final = 10.0


class Sides(NamedTuple):
    """What is known about one request.

    prefill, decode: its legs.
    prefills, decodes: the ranks that it needed, also those that have not recorded it.
    offered_to: the prefill ranks to which decode has sent its pages.
    has_reached_prefill: this decode has ever got the addresses of this prefill.
    """

    prefill: list[Transfer]
    decode: list[Transfer]
    prefills: list[Rank]
    decodes: list[Rank]
    offered_to: list[Rank]
    has_reached_prefill: bool


class Diagnosis(NamedTuple):
    """leg: the one that has ended the request. message: what the engine has said, if anything."""

    result: Result
    leg: Transfer
    cause: str = ""
    message: str = ""


def rank_of(leg: Transfer) -> Rank:
    """Return the rank of a leg."""
    return cast("Rank", leg.rank)


def began_of(leg: Transfer) -> Moment:
    """Return when its rank has got a leg."""
    assert leg.admitted is not None
    return Moment(rank_of(leg), leg.admitted.t)


def end_of(leg: Transfer) -> Moment:
    """Return when a leg has ended."""
    return Moment(rank_of(leg), leg.ended_t)


def cause_of(leg: Transfer) -> str:
    """Return the cause that a leg's own message names."""
    text = leg.cause or ""
    return OF_VLLM.get(text) or _name_in(re.sub(r"\d{4,}", "0", text))


@functools.lru_cache(maxsize=1024)
def _name_in(text: str) -> str:
    message = message_in(text)
    return message.name if message else UNKNOWN


def diagnose(sides: Sides, bootstraps: Sequence[Rank]) -> Diagnosis:
    """Explain a request of which a leg has ended without success.

    bootstraps: the recordings of the bootstrap servers that have ended.
    """
    ended = [leg for leg in (*sides.decode, *sides.prefill) if leg.end not in ("", "Success")]
    clock = rank_of(ended[0])
    ended.sort(key=lambda leg: end_of(leg).on(clock))
    if any(leg.cause == recording.NEEDED_NO_KV for leg in ended):
        return Diagnosis("cached", ended[0])
    if skipped := next((leg for leg in ended if leg.cause in recording.RECOMPUTED), None):
        return Diagnosis("recomputed", skipped, cause_of(skipped))
    errors = _errors(ended)
    leg = min(errors, key=_vagueness, default=ended[0])
    cause = cause_of(leg) if errors else ABORTED
    if not errors and _has_never_found_prefill(sides):
        cause = NO_TOPOLOGY
    if cause == LEASE_EXPIRED and not sides.decode:
        return Diagnosis("unread", leg, cause)
    cause = inferred(sides, end_of(leg), cause, bootstraps) or cause
    message = "" if leg.cause in OF_VLLM else leg.cause or ""
    if any(each.rank.header.recomputes and each.cause in READ_ERRORS for each in sides.decode):
        return Diagnosis("recomputed", leg, cause)
    if cause != ABORTED:
        return Diagnosis("failed", leg, cause, message)
    # Prefill may pass its abort on, and decode's record is then the same as for its own client's.
    stages = [each for each in ended if each in sides.prefill and "pp" in each.rank.header.position]
    stage = next((each for each in stages if each.cause == OWN_ABORT), None)
    if _is_left_waiting(sides):
        return Diagnosis(
            "failed", stage or leg, PIPELINE_ABORT if stage else PREFILL_ABORT, message
        )
    if stage:
        return Diagnosis("abandoned", stage, PIPELINE_ABORT, OWN_ABORT)
    return Diagnosis("abandoned", leg, cause, message)


def _errors(ended: list[Transfer]) -> list[Transfer]:
    """Return the failures that no abort explains."""
    failed = [leg for leg in ended if leg.end == "Failed"]
    abort = next((leg for leg in failed if cause_of(leg) == ABORTED), None)
    if abort is None:
        return failed
    return [
        leg
        for leg in failed
        if cause_of(leg) not in (ABORTED, *ECHOES) and end_of(abort).until(end_of(leg)) < TOGETHER_S
    ]


def _vagueness(leg: Transfer) -> tuple[bool, ...]:
    cause = cause_of(leg)
    is_symptom = cause == UNKNOWN or known_messages()[cause].is_symptom
    is_echo = cause in (*ECHOES[1:3], LEASE_EXPIRED)
    return not leg.cause, is_echo, cause in TIMEOUTS, is_symptom


def _has_never_found_prefill(sides: Sides) -> bool:
    """A client that leaves such a request has not left a healthy one."""
    return not sides.has_reached_prefill and any(
        leg.last_poll == "Bootstrapping" and leg.admitted and leg.ended_t - leg.admitted.t > HANG_S
        for leg in sides.decode
    )


def inferred(sides: Sides, at: Moment, cause: str, bootstraps: Sequence[Rank]) -> str | None:
    """Return a cause that no single rank can know."""
    if gone := stopped(sides.prefills, at):
        return "stale-prefill-address" if _has_successor(sides, gone) else PREFILL_STOPPED
    if stopped(sides.decodes, at):
        return DECODE_STOPPED
    if cause in LOOKUPS and _has_bootstrap_ended(sides, at, bootstraps):
        return "bootstrap-ended"
    if cause in LOOKUPS and any(rank.unregistered for rank in _engine_of(sides.prefills)):
        return "not-registered"
    running = {(rank.engine, rank.dp) for rank in map(rank_of, sides.prefill)}
    offered = {(rank.engine, rank.dp) for rank in sides.offered_to}
    is_one_engine = len({engine for engine, _ in running | offered}) == 1
    if running and offered and is_one_engine and running != offered and cause != "dp-conflict":
        return "wrong-dp-rank"
    return None


def stopped(ranks: Sequence[Rank], at: Moment) -> list[Rank]:
    """Return those of these ranks whose recordings had stopped at a moment of another rank."""
    return [rank for rank in ranks if rank is not at.rank and _has_stopped(rank, at)]


def suspended(ranks: Sequence[Rank], at: Moment) -> list[Rank]:
    """Return those of them that had not exited. Nothing tells a killed one from a suspended one."""
    return [
        rank
        for rank in stopped(ranks, at)
        if not rank.has_exited or rank.t > at.on(rank) + TOGETHER_S
    ]


def _has_stopped(rank: Rank, at: Moment) -> bool:
    # Until a rank has had a request, only its wall clock relates it, however the files are read.
    at_t = at.on(rank) if rank.request_ids else at.wall_s - rank.header.started
    horizon_t = at_t + min(GRACE_S, at.rank.t - at.t)
    last_t = rank.t if rank.t <= horizon_t else rank.work.alive.last(horizon_t)
    is_silent = rank.has_exited or last_t < horizon_t - STOPPED_S
    return is_silent and last_t < at_t + TOGETHER_S


def _has_successor(sides: Sides, gone: list[Rank]) -> bool:
    """Return whether the request went only to live ranks, of which one replaces a stopped one."""
    ranks = [rank_of(leg) for leg in sides.prefill]
    if any(rank in gone for rank in ranks):
        return False
    vacated = {rank.header.position for rank in gone}
    return any(rank.header.position in vacated for rank in ranks)


def _engine_of(ranks: Sequence[Rank]) -> list[Rank]:
    """Return all ranks of the server that these belong to."""
    return [rank for rank in ranks[0].related if rank.engine == ranks[0].engine] if ranks else []


def _has_bootstrap_ended(sides: Sides, at: Moment, bootstraps: Sequence[Rank]) -> bool:
    """That server shares no request with any rank, but it has the wall clock of prefill's host."""
    addresses = [each.admitted.prefill[0] for each in sides.decode if each.admitted]
    ports = {address.rpartition(":")[2] for address in addresses}
    walls_s = {
        rank.header.host: rank.header.started + at.on(rank) for rank in _engine_of(sides.prefills)
    }
    return any(
        bootstrap.header.node.rpartition(":")[2] in ports
        and bootstrap.header.started
        <= walls_s.get(bootstrap.header.host, 0.0) + TOGETHER_S
        <= bootstrap.end.wall_s + HANG_S
        for bootstrap in bootstraps
    )


def _is_left_waiting(sides: Sides) -> bool:
    """Return whether decode has waited long after an abort on prefill."""
    waits = [end_of(leg) if leg.end else rank_of(leg).end for leg in sides.decode]
    return bool(waits) and any(
        min(map(end_of(leg).until, waits)) > HANG_S - TOGETHER_S
        for leg in sides.prefill
        if cause_of(leg) == ABORTED
    )
