"""Checks at the end of a case that each cache still stores a prompt, and loads it again.

A cache may have evicted, lost or skipped any prompt of the case itself. So the probe uses a new
one, on idle engines.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import Request
from kvpoll.fuzzing.checks.evidence import Missed
from kvpoll.fuzzing.checks.hits import MISSING, Promise
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.router import Router

ROOMS: Final = 2000
FIRST_TEXT: Final = 10
"""No step can name this shared text, or a later one."""

ROUNDS: Final = ((1, 0.1), (3, 15.0))
"""How often a prompt is served before it must hit, and the wait after each time. Only a miss in the
last round counts, which allows for leases on older entries, for caches that admit a prompt on its
second use, and for deferred stores.
"""


class HitProbe:
    """run: lets the engines run until a condition holds, for at most so many seconds."""

    def __init__(
        self,
        cluster: EngineCluster,
        router: Router,
        run: Callable[[Callable[[], bool], float], None],
    ) -> None:
        self._cluster, self._router, self._run, self._text = cluster, router, run, FIRST_TEXT

    def check(self) -> None:
        """Report the first promise that is not kept."""
        cluster = self._cluster
        for promise in cluster.promises():
            for count, wait_s in ROUNDS:
                jobs = self._round(promise, count, wait_s)
                if (
                    not jobs
                    or (loaded := cluster.memory.reused(promise.side, jobs[-1])) >= promise.least
                ):
                    break
            else:
                node = cluster.case.topology.ranks(promise.side)[0].name
                state = (
                    f"WAITING: it loaded {loaded} of its {promise.tokens} tokens instead of "
                    f"{promise.least} or more"
                )
                cluster.calls.breach(
                    cluster.calls.now(node), jobs[-1], MISSING, state, promise.code
                )
                rooms = tuple(job.room for job in jobs if job.request.shared)
                evicting = tuple(job.room for job in jobs if not job.request.shared)
                cluster.evidence.missed = Missed(rooms, promise.side, wait_s, evicting)
                return

    def _round(self, promise: Promise, count: int, wait_s: float) -> list[Job]:
        """The requests of one round. Empty if one has failed, which other checks report."""
        first = len(self._router.requests)
        self._text += 1
        stored = Request(
            tokens=promise.tokens, shared=promise.tokens, route=promise.stored_by, text=self._text
        )
        for _ in range(count):
            if not self._serve(stored):
                return []
            self._run(lambda: False, wait_s)
            if not promise.evicting:
                self._cluster.command(promise.side, "flush", True)
        loaded = replace(stored, route="local" if promise.side == "decode" else "both")
        is_served = all(
            map(self._serve, [*(Request(tokens=each) for each in promise.evicting), loaded])
        )
        return [each.job for each in self._router.requests[first:] if is_served]

    def _serve(self, request: Request) -> bool:
        """Send a request in a new room, and wait for it. Returns whether it has succeeded."""
        cluster, requests = self._cluster, self._router.requests
        self._router.admit(replace(request, room=ROOMS + len(requests)))
        self._run(lambda: not requests[-1].legs, cluster.case.timeout_s)
        return not (cluster.is_broken or requests[-1].legs or requests[-1].cause)
