"""Decides whether a request waits in vain at some moment, and whether a pair has stalled.

A client with a timeout ends a hung request before the engine does, and that looks like any other
abort. So this goes by the wait, and not by its end. A wait is in vain while nothing happens that
would bring the KV closer. What counts for that depends on what the request waits for: a forward
pass on prefill excuses the wait for a prompt to be computed, but not a write that is stuck.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from kvpoll.engines.watch.checks import causes
from kvpoll.engines.watch.checks.causes import Sides, rank_of
from kvpoll.engines.watch.checks.offers import Transfer
from kvpoll.engines.watch.checks.ranks import STALL_S, Moment, Rank
from kvpoll.engines.watch.checks.work import Spans
from kvpoll.engines.watch.recording import ANYONE
from kvpoll.spec.invariants.monitor import Recent

IN_VAIN_S: Final = 3.0
"""A client that leaves sooner than this has left early."""

STUCK_S: Final = 1.0
EARLIER_S: Final = 4.0
"""Prefill may have used most of a client's patience. So if a request has been stuck for this long,
so much of its earlier wait counts too.
"""

REQUESTS: Final = 5
"""A stall needs so many requests that have waited in vain."""

TRANSFER_STALLED: Final = "transfer-stalled"
COMPLETION_LOST: Final = "completion-lost"
PAGES_LOST: Final = "pages-lost"
PREFILL_PAUSED: Final = "prefill-paused"
PREFILL_IDLE: Final = "prefill-idle"
PREFILL_MISSED: Final = "prefill-missed"
DECODE_PAUSED: Final = "decode-paused"
DECODE_IDLE: Final = "decode-idle"
DECODE_MISSED: Final = "decode-missed"
CAUSES: Final = frozenset(
    {TRANSFER_STALLED, COMPLETION_LOST, PAGES_LOST}
    | {PREFILL_PAUSED, PREFILL_IDLE, PREFILL_MISSED, DECODE_PAUSED, DECODE_IDLE, DECODE_MISSED}
)

Sign = tuple[Rank, Spans]
"""Something that a rank does, and that is progress for a wait."""


class Blame(NamedTuple):
    """What a request waits for, since which time of the waiting rank, and what would excuse it."""

    cause: str
    since_t: float
    signs: Sequence[Sign] = ()


class Starved(NamedTuple):
    """A period in which a request has waited in vain, on the clock of the rank that waits."""

    cause: str
    began: Moment
    until: Moment
    signs: Sequence[Sign]


def starved(sides: Sides, at: Moment) -> Starved | None:
    """Return how a request has waited in vain up to this moment, if it has."""
    legs = sides.decode or sides.prefill
    leg = next((leg for leg in legs if not _has_succeeded(leg, at)), None)
    if leg is None or leg.admitted is None:
        return None
    rank = rank_of(leg)
    at = Moment(rank, at.on(rank))
    is_left = is_left_read(leg) and leg.ended_t < at.t
    if is_left and not leg.posted_t <= leg.settled_t <= at.t:
        # The abort also ends prefill's lease, which would later look like a read that is done.
        blame = _of_decode(sides, leg, causes.end_of(leg))
    elif any(_has_failed(each, at) for each in legs):
        return None
    else:
        blame = _of_decode(sides, leg, at) if sides.decode else _of_prefill(leg, at)
    if blame is None:
        return None
    # Events may be missing, or the rank could not have noticed an arrival.
    involved = (rank, *sides.prefills)
    gap_t = max(Moment(each, each.gap_t).on(rank) for each in involved)
    alive_t, last_t = rank.work.alive.around(at.t)
    arrived_t = min(causes.began_of(each).on(rank) for each in (leg, *sides.prefill))
    waits_t = max(arrived_t, blame.since_t - EARLIER_S)
    if is_left and leg.ended_t < waits_t + IN_VAIN_S:
        return None
    began_t = max(waits_t, gap_t, alive_t, rank.since_t, _progress_t(blame.signs, at))
    if min(at.t, last_t) < max(began_t + IN_VAIN_S, blame.since_t + STUCK_S):
        return None
    if blame.cause in (DECODE_MISSED, causes.DECODE_STOPPED):
        # Prefill also keeps a request whose client has left decode early, so its wait says little.
        if began_t > blame.since_t:
            return None
        at = Moment(rank, min(at.t, began_t + STALL_S / (REQUESTS - 1)))
    return Starved(blame.cause, Moment(rank, began_t), at, blame.signs)


def is_left_read(leg: Transfer) -> bool:
    """Return whether vLLM's decode has ended a request after posting its read, which goes on.

    A busy prefill may leave a request too little of its client's patience to show a stall.
    """
    return leg.rank.header.pulls and leg.end == "Failed" and leg.posted_t <= leg.ended_t


def _has_succeeded(leg: Transfer, at: Moment) -> bool:
    return leg.end == "Success" and leg.ended_t <= at.on(rank_of(leg))


def _has_failed(leg: Transfer, at: Moment) -> bool:
    """The ranks of a server end a request at about one time."""
    slack_s = 0.0 if leg.rank is at.rank else causes.TOGETHER_S
    return leg.end not in ("", "Success") and leg.ended_t + slack_s < at.on(rank_of(leg))


def _progress_t(signs: Iterable[Sign], at: Moment) -> float:
    """Return the time of the latest sign, on the clock of this moment."""
    times = (Moment(rank, spans.last(at.on(rank))).on(at.rank) for rank, spans in signs)
    return max(times, default=-math.inf)


def _computing(ranks: Iterable[Rank]) -> list[Sign]:
    return [(rank, rank.work.computing) for rank in ranks]


def _long_steps(ranks: Iterable[Rank]) -> list[Sign]:
    """A scheduler takes in no request, and polls no transfer, during a forward pass."""
    return [(rank, rank.work.long_step) for rank in ranks]


def _is_paused(ranks: Iterable[Rank], at: Moment) -> bool:
    return any(rank.work.paused.covers(at.on(rank)) for rank in ranks)


def is_unclaimed(leg: Transfer, at: Moment) -> bool:
    """Return whether a leg of prefill that no decode has recorded waits for one, at its moment."""
    return (leg.offered_t <= at.t) == leg.rank.header.pulls


def _of_prefill(leg: Transfer, at: Moment) -> Blame | None:
    """Explain the wait of a request that no decode has recorded."""
    assert leg.admitted is not None
    rank = at.rank
    is_alone = len(causes.stopped(rank.peers, at)) == len(rank.peers)
    if is_alone and is_unclaimed(leg, at) and causes.suspended(rank.peers, at):
        return Blame(causes.DECODE_STOPPED, leg.offered_t if rank.header.pulls else leg.admitted.t)
    if rank.header.pulls:
        if leg.offered_t <= at.t:
            return None  # A lease that nobody reads expires.
        if _is_paused([rank], at):
            return Blame(PREFILL_PAUSED, leg.admitted.t, _computing([rank]))
        # Its blocks may all be leased to requests that wait for a busy decode.
        return Blame(PREFILL_IDLE, leg.admitted.t, _computing([rank, *rank.peers]))
    if leg.offered_t <= at.t or is_alone:
        return None
    signs = [(rank, rank.work.moved[ANYONE]), *_long_steps(rank.peers)]
    return Blame(DECODE_MISSED, leg.admitted.t, signs)


def _of_decode(sides: Sides, leg: Transfer, at: Moment) -> Blame | None:
    assert leg.admitted is not None
    pulls = at.rank.header.pulls
    if not sides.prefills or (not pulls and any(_has_failed(each, at) for each in sides.prefill)):
        return None
    if pulls and leg.posted_t <= at.t:
        is_read = bool(sides.prefill) and all(_has_succeeded(each, at) for each in sides.prefill)
        cause = COMPLETION_LOST if is_read else TRANSFER_STALLED
        return Blame(cause, leg.posted_t, _link(sides.prefills[0], at.rank)[1])
    if not pulls and leg.offered_t <= at.t:
        return _of_offer(sides, leg, at)
    own = _computing([at.rank])
    if _is_paused([at.rank], at):
        return Blame(DECODE_PAUSED, leg.admitted.t, own)
    if not pulls and leg.found_t > at.t:
        # A decode that retracts requests postpones its lookups.
        signs = own if sides.has_reached_prefill else _long_steps([at.rank])
        return Blame(causes.NO_TOPOLOGY, leg.admitted.t, [*signs, *_long_steps(sides.prefills)])
    return _of_queue(sides, leg.admitted.t, at)


def _link(prefill: Rank, decode: Rank) -> tuple[Sign, list[Sign]]:
    """Return when a transfer between two ranks was under way, and the signs of its progress."""
    mover, peer = (decode, prefill) if decode.header.pulls else (prefill, decode)
    address = peer.header.node
    signs = [(mover, mover.work.moved[address])]
    if mover is decode:
        signs += _long_steps([decode])
    return (mover, mover.work.running[address]), signs


def _of_queue(sides: Sides, since_t: float, at: Moment) -> Blame | None:
    """Explain a wait for free pages. A stuck transfer keeps its pages even after an abort."""
    for prefill in sides.prefills:
        (mover, running), signs = _link(prefill, at.rank)
        if running.covers(at.on(mover)):
            began_t = Moment(mover, running.around(at.on(mover))[0]).on(at.rank)
            return Blame(TRANSFER_STALLED, max(since_t, began_t), signs)
    if not at.rank.work.is_sampled:
        return None
    if at.rank.work.computing.last(at.t) > at.t - IN_VAIN_S:
        return None  # This is most waits under overload, so it comes before the long list.
    # In SGLang, the pages may belong to requests that a busy prefill has not computed yet.
    peers = [] if at.rank.header.pulls else at.rank.peers
    moved = [(rank, rank.work.moved[ANYONE]) for rank in (at.rank, *peers)]
    return Blame(DECODE_IDLE, since_t, [*_computing([at.rank, *peers]), *moved])


def _of_offer(sides: Sides, leg: Transfer, at: Moment) -> Blame | None:
    """Explain the wait of SGLang's decode after it has sent its pages."""
    legs = {
        rank_of(each): each
        for each in sides.prefill
        if each.admitted and each.admitted.t <= at.on(rank_of(each))
    }
    ranks = [rank for rank in sides.offered_to if rank.header.node in leg.peers]
    if len(ranks) < len(leg.peers) or not ranks:
        return None
    pending = [rank for rank in ranks if rank not in legs or not _has_succeeded(legs[rank], at)]
    if not pending:
        sent_t = max(causes.end_of(legs[rank]).on(at.rank) for rank in ranks)
        return Blame(COMPLETION_LOST, sent_t, _long_steps([at.rank]))
    for rank in pending:
        (_, running), signs = _link(rank, at.rank)
        if not running.covers(at.on(rank)):
            # The transfer thread may be stuck in a write to another decode.
            running, signs = rank.work.running[ANYONE], [(rank, rank.work.moved[ANYONE])]
        if running.covers(at.on(rank)):
            began_t = Moment(rank, running.around(at.on(rank))[0]).on(at.rank)
            return Blame(TRANSFER_STALLED, max(leg.offered_t, began_t), signs)
    return _of_unsent(sides, legs.get(pending[0]), leg.offered_t, at)


def _of_unsent(sides: Sides, sender: Transfer | None, since_t: float, at: Moment) -> Blame:
    """Explain why a prefill rank that has not concluded a request is writing nothing."""
    computing = _computing(sides.prefills)
    if _is_paused(sides.prefills, at):
        return Blame(PREFILL_PAUSED, since_t, computing)
    if sender is None:
        return Blame(PREFILL_MISSED, since_t, _long_steps(sides.prefills))
    rank = rank_of(sender)
    if sender.offered_t > at.on(rank):
        return Blame(PAGES_LOST, since_t, _long_steps(sides.prefills))
    if sender.posted_t > at.on(rank):
        return Blame(PREFILL_IDLE, since_t, [*computing, (rank, rank.work.moved[ANYONE])])
    written_t = max(since_t, Moment(rank, sender.settled_t).on(at.rank))
    return Blame(COMPLETION_LOST, written_t, [] if sender.is_computed else computing)


class Stall:
    """The requests that have waited in vain between two parties, since KV last arrived."""

    def __init__(self) -> None:
        self.is_failing = False
        self._arrival: Moment | None = None
        self._starved: Recent[int, Starved] = Recent()
        # The waits cannot add up to a stall before this moment.
        self._earliest: Moment | None = None

    def arrive(self, moment: Moment) -> None:
        """Note that a request has got its KV."""
        self.is_failing = False
        self._arrival = moment
        self._starved.clear()
        self._earliest = None

    def add(self, number: int, wait: Starved) -> list[int]:
        """Add a request's wait. Return the numbers of those that are now part of a stall."""
        now = wait.until
        if self._arrival:
            began_t = max(wait.began.t, self._arrival.on(now.rank))
            if now.t - began_t < IN_VAIN_S:
                return []
            wait = wait._replace(began=Moment(now.rank, began_t))
        if self.is_failing:
            return [number]
        self._starved.remember(number, wait)
        if len(self._starved) < REQUESTS or (
            self._earliest and self._earliest.on(now.rank) > now.t
        ):
            return []
        for each, earlier in list(self._starved.items()):
            rank = earlier.began.rank
            if _progress_t(earlier.signs, Moment(rank, now.on(rank))) > earlier.began.t:
                del self._starved[each]
        lacking_s = STALL_S - _covered_s(self._starved.values(), now.rank)
        if lacking_s > 0 or len(self._starved) < REQUESTS:
            self._earliest = Moment(now.rank, now.t + min(lacking_s, 1.0))
            return []
        self.is_failing = True
        return list(self._starved)


def _covered_s(waits: Iterable[Starved], clock: Rank) -> float:
    """Return for how long at least one of the requests has waited."""
    total_s, reached_t = 0.0, -math.inf
    for began_t, until_t in sorted((each.began.on(clock), each.until.on(clock)) for each in waits):
        total_s += max(0.0, until_t - max(began_t, reached_t))
        reached_t = max(reached_t, until_t)
    return total_s
