"""Joins the legs that the ranks have recorded of each request, and concludes it once.

Until then it looks at the request every few seconds, to see whether it waits in vain.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks import causes, clocks, stalls
from kvpoll.engines.watch.checks.causes import (
    GRACE_S,
    Diagnosis,
    Result,
    Sides,
    began_of,
    end_of,
    rank_of,
)
from kvpoll.engines.watch.checks.offers import Transfer
from kvpoll.engines.watch.checks.outcomes import Outcome, Timing
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.engines.watch.checks.stalls import Starved
from kvpoll.engines.watch.checks.work import STOPPED_S
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import Recent

LOOK_S: Final = 2.0
"""The time between two looks at a request that waits."""

LAG_MAX_S: Final = 30.0
"""The longest that a rank's requests wait for the copy of a peer's files to catch up."""

USES_MAX: Final = 64
"""So many requests of one room can be open."""


@dataclass(slots=True, eq=False)
class Request:
    """Its legs on each side.

    digests: those of its prompt, in vLLM.
    is_late: decode has got it only after its end on prefill, where it has been counted.
    """

    prefill: list[Transfer] = field(default_factory=list)
    decode: list[Transfer] = field(default_factory=list)
    digests: tuple[int, ...] = ()
    is_concluded: bool = False
    is_late: bool = False
    number: int = field(default_factory=itertools.count().__next__)

    def takes(self, leg: Transfer) -> bool:
        """Return whether a leg in its room belongs to it, and not to a retry."""
        if self.is_concluded:
            return False
        rank = rank_of(leg)
        side = self.decode if leg.role == "receiver" else self.prefill
        if side and (rank_of(side[0]).engine, rank_of(side[0]).dp) != (rank.engine, rank.dp):
            return False
        return all(other.rank is not rank for other in side)

    def is_over_for(self, leg: Transfer) -> bool:
        """Return whether the first leg of a side comes when the request is due to be concluded."""
        own, others = self.prefill, self.decode
        if leg.role == "receiver":
            own, others = others, own
        return not own and all(
            other.end == "Failed" and end_of(other).until(began_of(leg)) > GRACE_S
            for other in others
        )


class Due(NamedTuple):
    """A look at a request, at a time of one rank. waiter: its leg there, unless a leg has ended."""

    t: float
    number: int
    request: Request
    waiter: Transfer | None


class Seen(NamedTuple):
    """The end of a request, or with ``starved`` a wait."""

    outcome: Outcome
    starved: Starved | None = None


class Ledger:
    """The open requests of all ranks.

    unmatched: by prefill of vLLM, when a lease was last read by no decode that has recorded it.
    """

    def __init__(self, ranks: list[Rank], conclude: Callable[[Seen], None]) -> None:
        """ranks: all of them. The caller adds to this list."""
        self.unmatched: dict[Rank, float] = {}
        self._ranks = ranks
        self._conclude = conclude
        self._by_room: Recent[int, list[Request]] = Recent()
        # By room: the role that has not got its request before the other one ended it. A server
        # that was paused still takes those in.
        self._missed: Recent[int, str] = Recent()
        self._ends: defaultdict[Rank, list[Due]] = defaultdict(list)
        self._looks: defaultdict[Rank, list[Due]] = defaultdict(list)
        self._numbers = itertools.count()
        # By digest: when a decode has last got that prompt without kv_transfer_params.
        self._unpaired: Recent[int, Moment] = Recent()
        self._by_address: dict[str, Rank] = {}
        self._by_bootstrap: Recent[str, Rank] = Recent()
        self._reached: Recent[tuple[str, str], None] = Recent()

    def add(self, rank: Rank) -> None:
        """Add a rank when its first event is read. It may take its predecessor's address."""
        self._by_address[rank.header.node] = rank

    @property
    def open_count(self) -> int:
        """How many requests have not been concluded, although a rank still records them."""
        return len(
            {
                transfer.request
                for rank in self._ranks
                if rank.is_recording
                for transfer in rank.open.values()
                if transfer.request
            }
        )

    def admitted(self, transfer: Transfer) -> None:
        """A rank has got a request."""
        assert transfer.admitted is not None
        room = transfer.admitted.pair[0]
        is_decode = transfer.role == "receiver"
        uses = self._by_room.get(room, [])
        request = next((each for each in uses if each.takes(transfer)), None)
        is_late = self._missed.get(room) == transfer.role
        if not is_late:
            self._missed.pop(room, None)
        if request and request.is_over_for(transfer):
            request, is_late = None, True
        if is_late and not is_decode:
            return
        if request is None:
            request = Request(is_late=is_late)
            self._by_room.remember(room, uses)
            uses.append(request)
            del uses[:-USES_MAX]
        elif not transfer.rank.header.pulls:
            other = (request.prefill or request.decode)[0]
            assert other.admitted is not None
            clocks.relate(rank_of(other), rank_of(transfer), transfer.admitted.t - other.admitted.t)
        side = request.decode if is_decode else request.prefill
        side.append(transfer)
        transfer.request = request
        if (request.decode or request.prefill)[0] is transfer:
            look_t = transfer.admitted.t + stalls.IN_VAIN_S + LOOK_S / 2
            self._queue(rank_of(transfer), look_t + GRACE_S, request, transfer)

    def ended(self, transfer: Transfer) -> None:
        """A leg has reached its end."""
        request = transfer.request
        if request is None:
            return
        if transfer.end == "Success" and transfer.role == "sender" and request.decode:
            return
        self._queue(rank_of(transfer), transfer.ended_t + GRACE_S, request)
        if transfer.end == "Failed" and transfer.role == "sender":
            self._queue(rank_of(transfer), transfer.ended_t + causes.HANG_S, request)

    def _queue(
        self, rank: Rank, t: float, request: Request, waiter: Transfer | None = None
    ) -> None:
        queue = (self._looks if waiter else self._ends)[rank]
        heapq.heappush(queue, Due(t, next(self._numbers), request, waiter))

    def prompted(self, rank: Rank, event: recording.Prompted) -> None:
        """A rank of vLLM has recorded the digests of a prompt."""
        if event.leg == "decode" and rank.role != "prefill":
            for digest in event.digests:
                self._unpaired.remember(digest, Moment(rank, event.t))
        elif event.leg == "prefill" and rank.role != "decode":
            admitted = trace.Admitted(event.t, event.node, event.rid, (0, 0), (event.node,), ())
            leg = Transfer(rank, admitted, event.t, end="Absent", ended_t=event.t)
            self._queue(rank, event.t + GRACE_S, Request([leg], digests=event.digests))
        elif event.pair and (transfer := rank.open.get(event.pair)) and transfer.request:
            transfer.request.digests = event.digests

    def conclude(self, is_final: bool) -> None:
        """Conclude the requests that are due, or all that can be, in the order of their ends."""
        seen = [each for due in _take_due(self._looks, is_final) for each in self._look(due)]
        seen += [each for due in _take_due(self._ends, is_final) for each in self._end(due.request)]
        for each in sorted(seen, key=lambda each: -each.outcome.ended.age_s):
            if each.outcome.ended.t >= each.outcome.ended.rank.since_t:
                self._conclude(each)

    def _look(self, due: Due) -> list[Seen]:
        """Look at a request that may be waiting, and plan the next look."""
        request, leg = due.request, due.waiter
        assert leg is not None
        rank = rank_of(leg)
        at = Moment(rank, due.t - GRACE_S)
        legs = _begun(request.decode, at) or request.prefill
        if leg is not legs[0] or at.t > rank.t:
            return []
        if not any(_waits(each, at) for each in legs):
            # The first sign of progress ends these looks, so a read without an end does no harm.
            is_left = stalls.is_left_read(leg)
            seen = self._starved(request, self._sides(request), at) if is_left else []
            if seen:
                self._queue(rank, due.t + LOOK_S, request, leg)
            return seen
        self._queue(rank, due.t + LOOK_S, request, leg)
        if leg.role == "sender" and stalls.is_unclaimed(leg, at):
            for decode in causes.suspended(rank.peers, at):
                decode.unclaimed.remember(request.number, at)
        return self._starved(request, self._sides(request), at)

    def _starved(self, request: Request, sides: Sides, at: Moment) -> list[Seen]:
        if request.decode and not _begun(request.decode, at):
            sides = self._sides(Request(request.prefill, number=request.number))
        starved = stalls.starved(sides, at)
        if starved is None or (request.is_late and not request.prefill):
            return []
        at = starved.until
        cause = causes.inferred(sides, at, starved.cause, self._bootstraps) or starved.cause
        needed = [*sides.prefills, *sides.decodes]
        if cause in causes.STOPPED and causes.stopped(needed, at) != causes.suspended(needed, at):
            return []  # A server that has exited is no live one.
        diagnosis = Diagnosis("abandoned", (request.decode or request.prefill)[0], cause)
        outcome = _outcome(request, diagnosis, sides.prefills[0], _first(sides.decodes))
        return [Seen(outcome._replace(began=starved.began, ended=at), starved)]

    @property
    def _bootstraps(self) -> list[Rank]:
        return [rank for rank in self._ranks if rank.role == "bootstrap"]

    def _end(self, request: Request) -> list[Seen]:
        decisive = request.decode or request.prefill
        outcome = None
        waits: list[Seen] = []
        if all(leg.end == "Success" for leg in decisive):
            outcome = self._moved(request)
        elif all(leg.end in ("", "Success") for leg in (*request.prefill, *request.decode)):
            return []
        elif not _is_no_request(request):
            sides = self._sides(request)
            diagnosis = causes.diagnose(sides, self._bootstraps)
            if _may_go_on(request, diagnosis):
                return []
            if given_up := _given_up(request):
                waits = self._starved(request, sides, given_up)
            if waits and diagnosis.cause == causes.ABORTED:
                cause = waits[0].outcome.cause
                result: Result = "abandoned" if cause in stalls.CAUSES else "failed"
                diagnosis = Diagnosis(result, diagnosis.leg, cause)
            outcome = self._suffered(request, sides, diagnosis)
        self._forget(request, has_moved=bool(outcome and outcome.result == "moved"))
        return [*waits, Seen(outcome)] if outcome else waits

    def _moved(self, request: Request) -> Outcome | None:
        if not request.decode:
            self.unmatched[rank_of(request.prefill[0])] = request.prefill[0].ended_t
            return None
        leg = request.decode[0]
        assert leg.admitted is not None
        prefills = [*map(rank_of, request.prefill[:1]), *self._named(leg.peers)]
        prefill = prefills[0] if prefills else None
        if prefill:
            self._by_bootstrap.remember(leg.admitted.prefill[0], prefill)
        self._reached.remember((rank_of(leg).engine, leg.admitted.prefill[0]), None)
        outcome = _outcome(request, Diagnosis("moved", leg), prefill, rank_of(leg))
        return outcome._replace(timing=_timing(request))

    def _named(self, addresses: tuple[str, ...]) -> list[Rank]:
        return [self._by_address[address] for address in addresses if address in self._by_address]

    def _sides(self, request: Request) -> Sides:
        offered_to = [rank for leg in request.decode for rank in self._named(leg.peers)]
        prefills = [*map(rank_of, request.prefill), *offered_to]
        has_reached = True
        if request.decode and (admitted := request.decode[0].admitted):
            key = (rank_of(request.decode[0]).engine, admitted.prefill[0])
            has_reached = key in self._reached or request.decode[0].rank.header.pulls
            if not prefills and admitted.prefill[0] in self._by_bootstrap:
                prefills = [self._by_bootstrap[admitted.prefill[0]]]
        senders = tuple(address for leg in request.prefill for address in leg.receipts)
        decodes = [*map(rank_of, request.decode), *self._named(senders)]
        return Sides(request.prefill, request.decode, prefills, decodes, offered_to, has_reached)

    def _suffered(self, request: Request, sides: Sides, diagnosis: Diagnosis) -> Outcome | None:
        leg = diagnosis.leg
        for rank in causes.stopped([*sides.prefills, *sides.decodes], end_of(leg)):
            rank.needed = end_of(leg)
        decode = _first(sides.decodes)
        if request.digests and not request.decode:
            decode = self._computed_again(request)
            if decode:
                diagnosis = Diagnosis("unread", leg, causes.PARAMETERS_DROPPED)
        if request.is_late and not request.prefill and diagnosis.result == "abandoned":
            return None
        if not leg.role and decode is None:
            return None  # An ordinary request, such as a health check.
        return _outcome(request, diagnosis, _first(sides.prefills), decode)

    def _computed_again(self, request: Request) -> Rank | None:
        """Return the decode that has got the same prompt without kv_transfer_params."""
        leg = request.prefill[0]
        assert leg.admitted is not None
        again = self._unpaired.get(request.digests[0])
        if again is None or again.rank is leg.rank:
            return None
        is_later = again.on(rank_of(leg)) > leg.admitted.t - GRACE_S
        return again.rank if is_later else None

    def _forget(self, request: Request, has_moved: bool) -> None:
        request.is_concluded = True
        legs = [*request.prefill, *request.decode]
        assert legs[0].admitted is not None
        room = legs[0].admitted.pair[0]
        uses = self._by_room.get(room, [])
        if request in uses:
            uses.remove(request)
        if not uses:
            self._by_room.pop(room, None)
        if not has_moved and not (request.prefill and request.decode) and not request.is_late:
            self._missed.remember(room, "receiver" if request.prefill else "sender")
        for leg in legs:
            leg.request = None


def _take_due(queues: dict[Rank, list[Due]], is_final: bool) -> Iterator[Due]:
    for rank, queue in queues.items():
        now_t = math.inf if is_final or not queue else _read_t(rank)
        while queue and queue[0].t <= now_t:
            due = heapq.heappop(queue)
            if not due.request.is_concluded or (due.waiter and stalls.is_left_read(due.waiter)):
                yield due


def _first(ranks: list[Rank]) -> Rank | None:
    return ranks[0] if ranks else None


def _read_t(rank: Rank) -> float:
    """Return up to which of its times a rank has been read, and its peers that still record."""
    now_t = rank.t + rank.silent_s
    ends_t = (peer.end.on(rank) for peer in rank.offsets if peer.silent_s < STOPPED_S)
    return max(min(now_t, min(ends_t, default=now_t)), now_t - LAG_MAX_S)


def _begun(legs: list[Transfer], at: Moment) -> list[Transfer]:
    """Return the legs of one side, if it had the request by then."""
    return legs if legs and began_of(legs[0]).until(at) >= 0 else []


def _given_up(request: Request) -> Moment | None:
    """Return when the wait for KV has ended: on decode, unless that did not have the request."""
    of_prefill, of_decode = (
        next((end_of(leg) for leg in legs if leg.end == "Failed"), None)
        for legs in (request.prefill, request.decode)
    )
    return of_prefill if of_prefill and not _begun(request.decode, of_prefill) else of_decode


def _waits(leg: Transfer, at: Moment) -> bool:
    """Return whether a leg had not ended by then. One from before a gap never does."""
    assert leg.admitted is not None
    rank = rank_of(leg)
    return leg.ended_t > at.on(rank) if leg.end else rank.open.get(leg.admitted.pair) is leg


def _is_no_request(request: Request) -> bool:
    """Return whether vLLM only gives an unknown lease back, or had no KV to lease."""
    if not request.prefill:
        return request.decode[0].cause == recording.GIVEN_BACK
    return request.prefill[0].cause == recording.NEEDED_NO_KV


def _timing(request: Request) -> Timing | None:
    """Return how long a request has waited for its KV, unless its transfers are not recorded."""
    leg = request.decode[0]
    pulls = leg.rank.header.pulls
    movers = [each for each in (request.decode if pulls else request.prefill) if each.busy_s]
    if not movers:
        return None
    transfer_s = max(each.busy_s for each in movers)
    waited_s = max(each.ended_t - each.admitted.t for each in request.decode if each.admitted)
    if pulls:  # Decode gets the request only when prefill has computed it.
        leased = (each for each in request.prefill if each.offered_t < math.inf)
        waited_s += sum(each.offered_t - each.admitted.t for each in leased if each.admitted)
    sizes = [each.sized for each in request.decode if each.sized]
    return Timing(
        transfer_s,
        queue_s=max(0.0, waited_s - transfer_s),
        tokens=max((size.tokens for size in sizes), default=0),
        size_bytes=sum(size.size_bytes for size in sizes),
        # With asynchronous scheduling, two passes run before the scheduler has a result.
        unseen_s=2 * max((size.step_s for size in sizes), default=0.0),
    )


def _may_go_on(request: Request, diagnosis: Diagnosis) -> bool:
    """Return whether decode has not ended, and may still get its KV or an error of its own."""
    if not request.decode or any(leg.end not in ("", "Success") for leg in request.decode):
        return False
    decode = rank_of(request.decode[0])
    if decode.silent_s > causes.HANG_S or decode.has_exited:
        return False
    return (
        decode.header.pulls or diagnosis.result == "abandoned" or diagnosis.cause == causes.UNKNOWN
    )


def _outcome(
    request: Request, diagnosis: Diagnosis, prefill: Rank | None, decode: Rank | None
) -> Outcome:
    named = (request.decode or request.prefill)[0]
    first = (request.prefill or request.decode)[0]
    assert named.admitted is not None
    assert first.admitted is not None
    return Outcome(
        result=diagnosis.result,
        cause=diagnosis.cause,
        message=diagnosis.message,
        id=named.admitted.rid,
        room=named.admitted.pair[0],
        prefill=prefill,
        decode=decode,
        began=Moment(rank_of(first), first.admitted.t),
        ended=end_of(diagnosis.leg),
        number=request.number,
    )
