"""The router and the clients of a case. It sends each request's legs, and answers when they end.

It also records ``GivenUp`` for a request that it has disturbed itself. The invariants allow such a
request to fail.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from kvpoll.fuzzing.case import PAGE_TOKENS, ROOM_BASE, SIDES, Abort, Request, Retry
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.spec import trace

NAME: Final = "R"
SKIPPED: Final = {"prefill_lost": "prefill", "decode_lost": "decode", "local": "prefill"}
"""The routes that leave out a side."""

HANDSHAKE_S: Final = 1.0
"""A late leg needs this much of the other side's timeout to get in touch."""

Later = Callable[[float, Callable[[], None]], None]
"""Calls a function after so many seconds."""


class Ending(NamedTuple):
    """The end of a leg. cause: that of its failure. after_s: since the request was sent."""

    cause: str | None
    after_s: float


@dataclass
class Routed:
    """A request in the router.

    * legs: the sides that have not ended it.
    * reached: the sides that have received it.
    * cause: that of its first failure.
    * endings: how each side has ended it.
    """

    job: Job
    admitted_t: float
    legs: list[str]
    reached: set[str] = field(default_factory=set)
    cause: str | None = None
    is_answered: bool = False
    endings: dict[str, Ending] = field(default_factory=dict)


class Router:
    """The router of one cluster. requests: all so far, by their number."""

    def __init__(self, cluster: Cluster, later: Later) -> None:
        self._cluster = cluster
        self._later = later
        self._emit = cluster.emit
        self.requests: list[Routed] = []

    def admit(self, request: Request) -> None:
        """Send a new request."""
        topology = self._cluster.case.topology
        number = len(self.requests)
        room = ROOM_BASE + request.room
        balanced_by = room if topology.balance == "follow_bootstrap_room" else number
        job = Job(
            number=number,
            room=room,
            attempt=self._uses(room),
            prefill_dp=(balanced_by + request.dp_shift) % topology.prefill.dp,
            decode_dp=number % topology.decode.dp,
            request=request,
            second=topology.second if request.second else None,
        )
        if request.dp_shift % topology.prefill.dp:
            self._emit(trace.FaultBegan, NAME, job.rid, "dp_override", ())
            self._emit(trace.FaultEnded, NAME, job.rid, "dp_override")
        sides = [side for side in topology.sides if side != SKIPPED.get(request.route)]
        routed = self._open(job, list(sides))
        if request.route not in ("both", "local"):
            self._emit(trace.GivenUp, NAME, job.pair, request.route)
        elif request.tokens + request.answer > self._cluster.token_limit:
            self._emit(trace.GivenUp, NAME, job.pair, "near a limit")
        for side in sides[:1] if self._cluster.is_prefill_first else sides:
            self._dispatch(side, routed)

    def retry(self, step: Retry) -> None:
        """Send a leg again, if it has been sent before."""
        earlier = self._earlier(step.back)
        if earlier is None or step.side not in earlier.reached:
            return
        job = earlier.job
        again = job._replace(
            number=len(self.requests), attempt=self._uses(job.room), retries=job.retries or job
        )
        routed = self._open(again, [step.side])
        # The other side has only one leg, so either attempt may lose.
        self._emit(trace.GivenUp, NAME, job.pair, "retried")
        self._emit(trace.GivenUp, NAME, again.pair, "retried")
        self._deliver(step.side, routed)

    def abort(self, step: Abort) -> None:
        """Abort a leg, unless it has ended."""
        if (routed := self._earlier(step.back)) and step.side in routed.legs:
            self._emit(trace.GivenUp, NAME, routed.job.pair, "aborted")
            self._abort(step.side, routed)

    def collect(self) -> None:
        """Handle the legs that the engines have ended."""
        while self._cluster.ended:
            side, job, cause = self._cluster.ended.pop(0)
            self._end_leg(side, self.requests[job.number], cause)

    def engine_crashed(self, side: str) -> None:
        """Fail the legs that the first engine of a side had."""
        for routed in self.requests:
            if side in routed.reached and not routed.job.engine(side):
                self._end_leg(side, routed, "engine_crashed")

    def is_up(self, side: str, engine: int = 0) -> bool:
        """Whether all ranks of an engine have started."""
        processes = self._cluster.processes
        ranks = self._cluster.case.topology.ranks(side, engine=engine)
        return all(node.name in processes and processes[node.name].is_ready for node in ranks)

    def _uses(self, room: int) -> int:
        return sum(routed.job.room == room for routed in self.requests)

    def _earlier(self, back: int) -> Routed | None:
        return self.requests[-1 - back] if back < len(self.requests) else None

    def _open(self, job: Job, legs: list[str]) -> Routed:
        routed = Routed(job=job, admitted_t=self._cluster.processes.clock.now, legs=legs)
        self.requests.append(routed)
        setup = self._cluster.case.setup
        pages = math.ceil((job.request.tokens + job.request.answer) / PAGE_TOKENS) + 1
        self._emit(
            trace.Admitted,
            NAME,
            rid=job.rid,
            pair=job.pair,
            prefill=self._ranks_of(job, "prefill"),
            decode=self._ranks_of(job, "decode"),
            # The invariants allow a timeout if the shares of the open requests fill a pool.
            share=max(pages / min(map(setup.pages, SIDES)), 1 / setup.slots),
        )
        return routed

    def _ranks_of(self, job: Job, side: str) -> tuple[str, ...]:
        ranks = self._cluster.case.topology.ranks(side, job.dp(side), job.engine(side))
        return tuple(node.name for node in ranks)

    def _dispatch(self, side: str, routed: Routed) -> None:
        if side == routed.job.request.late:
            self._excuse_at_timeout(side, routed)
            self._later(routed.job.request.late_s, partial(self._deliver, side, routed))
        else:
            self._deliver(side, routed)

    def _excuse_at_timeout(self, late_side: str, routed: Routed) -> None:
        """Allow a request to fail once the other side has waited as long as its connector does."""
        if late_side == "prefill" and self._cluster.is_prefill_first:
            return  # Decode does not have the request yet, so nobody waits.
        waiting_side = "decode" if late_side == "prefill" else "prefill"
        wait_s = max(0.0, self._cluster.leg_timeout_s(waiting_side) - HANDSHAKE_S)
        if routed.job.request.late_s >= wait_s:
            self._later(wait_s, partial(self._emit, trace.GivenUp, NAME, routed.job.pair, "late"))

    def _deliver(self, side: str, routed: Routed) -> None:
        if side in routed.legs and self.is_up(side, routed.job.engine(side)):
            routed.reached.add(side)
            self._cluster.submit(side, routed.job)
        else:
            self._end_leg(side, routed, "connection_refused")

    def _abort(self, side: str, routed: Routed) -> None:
        if side in routed.reached:
            self._cluster.fired.add(f"{side} abort")
            self._cluster.abort(side, routed.job)
        else:
            self._end_leg(side, routed, "aborted")

    def _end_leg(self, side: str, routed: Routed, cause: str | None) -> None:
        if side not in routed.legs:
            return
        routed.legs.remove(side)
        routed.endings[side] = Ending(cause, self._cluster.processes.clock.now - routed.admitted_t)
        routed.cause = routed.cause or cause
        is_decode_next = self._cluster.is_prefill_first and side == "prefill"
        fails_at_once = is_decode_next or self._cluster.case.topology.router_cancels
        is_over = not routed.legs or (cause is not None and fails_at_once)
        if is_over and not routed.is_answered:
            self._answer(routed)
        elif is_decode_next:
            self._dispatch("decode", routed)

    def _answer(self, routed: Routed) -> None:
        """Answer the client, and cancel the leg that is left."""
        routed.is_answered = True
        job = routed.job
        self._emit(
            trace.Resulted, NAME, job.rid, job.pair, routed.cause is None, routed.cause, None
        )
        for side in list(routed.legs):
            self._abort(side, routed)
