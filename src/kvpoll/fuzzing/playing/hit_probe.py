"""Checks at the end of a case that each cache still stores a prompt, and loads it again.

A cache may have evicted, lost or skipped any prompt of the case itself. So the probe uses a new
one, on idle engines.
"""

from __future__ import annotations

import itertools
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvpoll.fuzzing.case import Request
from kvpoll.fuzzing.checks.evidence import Missed
from kvpoll.fuzzing.checks.hits import MISSING, Promise
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster, RunUntil
from kvpoll.fuzzing.playing.router import Router

FIRST_ROOM: Final = 2000
FIRST_TEXT: Final = 11
"""No step can name this room or this shared text, or a later one."""


class Round(NamedTuple):
    """How often a prompt is served before it must hit, and the wait after each time."""

    uses: int
    wait_s: float


QUICK: Final = Round(uses=1, wait_s=0.1)

PATIENT: Final = Round(uses=3, wait_s=15.0)
"""Allows for leases on older entries, for admission on second use, and for deferred stores."""


class HitProbe:
    """Tests the ``promises`` of one cluster."""

    def __init__(self, cluster: EngineCluster, router: Router, run_until: RunUntil) -> None:
        self._cluster = cluster
        self._router = router
        self._run_until = run_until
        self._texts = itertools.count(FIRST_TEXT)

    def check(self) -> None:
        """Report the first promise that is not kept, even in a patient round."""
        for promise in self._cluster.promises():
            if self._miss(promise, QUICK) and (jobs := self._miss(promise, PATIENT)):
                self._report(promise, jobs)
                return

    def _miss(self, promise: Promise, attempt: Round) -> list[Job] | None:
        """Store a new prompt, and ask for it. Returns the requests if the last has missed.

        A request that fails is no miss, because other checks report it.
        """
        first = len(self._router.requests)
        stored = Request(
            tokens=promise.tokens,
            shared=promise.tokens,
            route=promise.stored_by,
            text=next(self._texts),
        )
        for _ in range(attempt.uses):
            if not self._serve(stored):
                return None
            self._run_until(lambda: False, attempt.wait_s)
            if not promise.evicting:
                self._cluster.command(promise.side, "flush", True)
        evicting = [Request(tokens=tokens) for tokens in promise.evicting]
        again = replace(stored, route="local" if promise.side == "decode" else "both")
        for request in (*evicting, again):
            if not self._serve(request):
                return None
        jobs = [routed.job for routed in self._router.requests[first:]]
        has_hit = self._cluster.memory.reused(promise.side, jobs[-1]) >= promise.least
        return None if has_hit else jobs

    def _serve(self, request: Request) -> bool:
        """Send a request in a new room, and wait for it. Returns whether it has succeeded."""
        self._router.admit(replace(request, room=FIRST_ROOM + len(self._router.requests)))
        routed = self._router.requests[-1]
        self._run_until(lambda: not routed.legs, self._cluster.case.timeout_s)
        return not (self._cluster.is_broken or routed.legs or routed.cause)

    def _report(self, promise: Promise, jobs: list[Job]) -> None:
        cluster = self._cluster
        loaded = cluster.memory.reused(promise.side, jobs[-1])
        node = cluster.case.topology.ranks(promise.side)[0].name
        state = (
            f"WAITING: it loaded {loaded} of its {promise.tokens} tokens instead of "
            f"{promise.least} or more"
        )
        cluster.calls.breach(cluster.calls.now(node), jobs[-1], MISSING, state, promise.code)
        cluster.evidence.missed = Missed(
            rooms=tuple(job.room for job in jobs if job.request.shared),
            side=promise.side,
            wait_s=PATIENT.wait_s,
            evicting=tuple(job.room for job in jobs if not job.request.shared),
        )
