"""Joins the legs that the ranks have recorded of each request, and concludes it once."""

from __future__ import annotations

import heapq
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks import causes, clocks
from kvpoll.engines.watch.checks.causes import Diagnosis, Sides, end_of, rank_of
from kvpoll.engines.watch.checks.offers import Transfer
from kvpoll.engines.watch.checks.outcomes import Outcome
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import Recent

GRACE_S: Final = 5.0
"""A request is concluded this long after a leg has ended, when the other ranks have been read."""

USES_MAX: Final = 64
"""So many requests of one room can be open."""


@dataclass(slots=True, eq=False)
class Request:
    """Its legs on each side. digests: those of its prompt, in vLLM."""

    prefill: list[Transfer] = field(default_factory=list)
    decode: list[Transfer] = field(default_factory=list)
    digests: tuple[int, ...] = ()
    is_concluded: bool = False

    def takes(self, leg: Transfer) -> bool:
        """Return whether a leg in its room belongs to it, and not to a retry."""
        if self.is_concluded:
            return False
        rank = rank_of(leg)
        side = self.decode if leg.role == "receiver" else self.prefill
        if side and (rank_of(side[0]).engine, rank_of(side[0]).dp) != (rank.engine, rank.dp):
            return False
        return all(other.rank is not rank for other in side)


class Ledger:
    """The open requests of all ranks.

    unmatched: by prefill of vLLM, when a lease was last read by no decode that has recorded it.
    """

    def __init__(self, ranks: list[Rank], conclude: Callable[[Outcome], None]) -> None:
        """ranks: all of them. The caller adds to this list."""
        self.unmatched: dict[Rank, float] = {}
        self._ranks = ranks
        self._conclude = conclude
        self._by_room: Recent[int, list[Request]] = Recent()
        # The rooms whose request has ended on decode before prefill had it.
        self._ended_early: Recent[int, None] = Recent()
        self._due: defaultdict[Rank, list[tuple[float, int, Request]]] = defaultdict(list)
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
        if is_decode:
            self._ended_early.pop(room, None)
        elif room in self._ended_early:
            return
        uses = self._by_room.get(room)
        if uses is None:
            uses = []
            self._by_room.remember(room, uses)
        request = next((each for each in uses if each.takes(transfer)), None)
        if request is None:
            request = Request()
            uses.append(request)
            del uses[:-USES_MAX]
        else:
            other = (request.prefill or request.decode)[0]
            assert other.admitted is not None
            clocks.relate(rank_of(other), rank_of(transfer), transfer.admitted.t - other.admitted.t)
        (request.decode if is_decode else request.prefill).append(transfer)
        transfer.request = request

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

    def _queue(self, rank: Rank, t: float, request: Request) -> None:
        heapq.heappush(self._due[rank], (t, next(self._numbers), request))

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
        outcomes = [outcome for each in self._take_due(is_final) if (outcome := self._end(each))]
        for outcome in sorted(outcomes, key=lambda outcome: -outcome.ended.age_s):
            if outcome.ended.t >= outcome.ended.rank.since_t:
                self._conclude(outcome)

    def _take_due(self, is_final: bool) -> Iterator[Request]:
        for rank, due in self._due.items():
            now_t = rank.t + rank.silent_s
            while due and (is_final or due[0][0] <= now_t):
                request = heapq.heappop(due)[-1]
                if not request.is_concluded:
                    yield request

    def _end(self, request: Request) -> Outcome | None:
        decisive = request.decode or request.prefill
        outcome = None
        if all(leg.end == "Success" for leg in decisive):
            outcome = self._moved(request)
        elif all(leg.end in ("", "Success") for leg in (*request.prefill, *request.decode)):
            return None
        elif request.prefill or decisive[0].cause != recording.GIVEN_BACK:
            sides = self._sides(request)
            bootstraps = [rank for rank in self._ranks if rank.role == "bootstrap"]
            diagnosis = causes.diagnose(sides, bootstraps)
            if _may_go_on(request, diagnosis):
                return None
            outcome = self._suffered(request, sides, diagnosis)
        self._forget(request, has_moved=bool(outcome and outcome.result == "moved"))
        return outcome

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
        return _outcome(request, Diagnosis("moved", leg), prefill, rank_of(leg))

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
        for rank in causes.stopped([*sides.prefills, *sides.decodes], leg):
            rank.needed = end_of(leg)
        decode = sides.decodes[0] if sides.decodes else None
        if request.digests and not request.decode:
            decode = self._computed_again(request)
            if decode:
                diagnosis = Diagnosis("unread", leg, causes.PARAMETERS_DROPPED)
        if not leg.role and decode is None:
            return None  # An ordinary request, such as a health check.
        return _outcome(request, diagnosis, sides.prefills[0] if sides.prefills else None, decode)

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
        if not request.prefill and not has_moved:
            self._ended_early.remember(room, None)
        for leg in legs:
            leg.request = None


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
    )
