"""Watches how long requests stay in vLLM's schedulers while little happens. Their answers do not
show that.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.spec import trace
from kvpoll.spec.fault_traits import kinds_with

if TYPE_CHECKING:
    from kvpoll.fuzzing.vllm.engine import Engine

OVERDUE_S: Final = 8.0
"""Prefill must free a request this long after its timeout."""

NOTICE_S: Final = 10.0
"""Without a fault, prefill must free a request this long after decode has ended it."""

IDLE_S, IDLE_STEPS = 3.0, 5
"""Decode must not run nothing for so long and so many steps while a request has its KV."""

HARMLESS: Final = kinds_with("spares_threads")
FAILED_TRANSFERS: Final = frozenset(kinds_with("errs")).intersection(
    (*kinds_with("on_transfer"), *kinds_with("in_call"))
)


class Queues:
    """What it finds is reported as left on an idle node (R1). discarded: see ``Legs``."""

    def __init__(self, cluster: EngineCluster, discarded: Collection[int]) -> None:
        self._discarded = discarded
        self._cluster, self._clock = cluster, cluster.kernel.clock
        self._excused: set[str] = set()
        self._noticed: set[str] = set()
        self._needed_t: dict[str, float] = {}
        # the time, and the engine's steps and passes by then
        self._loaded: dict[str, tuple[float, int, int]] = {}

    def look(self, engines: Collection[Engine]) -> None:
        """Call this between steps."""
        for engine in engines:
            if engine.core and engine.core.scheduler.requests:
                self._excuse_queued(engine)
                self._check_kept(engine, engines) if engine.nodes[
                    0
                ].side == "prefill" else self._check_loaded(engine)

    def _excuse_queued(self, engine: Engine) -> None:
        """A connector may keep the blocks of an ended request until a timeout, and others may have
        to wait for them.
        """
        requests = engine.core.scheduler.requests
        for rid in requests if requests.keys() - engine.open.keys() else ():
            if requests[rid].status.name in ("WAITING", "PREEMPTED") and rid not in self._excused:
                self._excused.add(rid)
                self._cluster.emit(
                    trace.GivenUp,
                    engine.nodes[0].name,
                    engine.jobs[rid].pair,
                    "waits for kept blocks",
                )

    def _check_loaded(self, decode: Engine) -> None:
        scheduler, now = decode.core.scheduler, (self._clock.now, decode.steps, decode.passes)
        for rid in sorted(
            scheduler.finished_recving_kv_req_ids - scheduler.failed_recving_kv_req_ids
        ):
            since_t, steps, passes = self._loaded.setdefault(rid, now)
            if (
                passes != decode.passes
                or rid not in decode.open
                or scheduler.pause_state.name != "UNPAUSED"
            ):
                del self._loaded[rid]
            elif self._clock.now > since_t + IDLE_S and decode.steps >= steps + IDLE_STEPS:
                self._loaded[rid] = math.inf, steps, passes
                self._report(decode, "loaded requests that do not run")

    def _check_kept(self, prefill: Engine, engines: Collection[Engine]) -> None:
        """Report a request that prefill keeps beyond its timeout, although no leg or transfer needs
        it.
        """
        now, limit_s = self._clock.now, self._cluster.case.timeout_s + OVERDUE_S
        needed = {each.jobs[rid].room for each in engines for rid in each.open}
        needed |= {
            each.write.job.room
            for each in self._cluster.fabric.flying
            if each.write and each.write.job
        }
        for rid in prefill.core.scheduler.requests:
            if prefill.jobs[rid].room in needed:
                self._needed_t.pop(rid, None)
            elif now > self._needed_t.setdefault(rid, now) + limit_s:
                self._needed_t[rid] = max(self._needed_t[rid], self._hindered_t())
                if now > self._needed_t[rid] + limit_s:
                    self._needed_t[rid] = math.inf
                    self._report(prefill, "requests past their timeout")
            elif now > self._needed_t[rid] + NOTICE_S and rid not in self._noticed:
                self._noticed.add(rid)
                self._check_notice(prefill, prefill.jobs[rid])

    def _check_notice(self, prefill: Engine, job: Job) -> None:
        """Report a request that only its timeout will free, although decode could have told
        prefill.
        """
        if job.number in self._discarded:
            return
        events = self._cluster.events
        if not any(
            isinstance(each, trace.FaultBegan) and each.kind not in HARMLESS for each in events
        ):
            answers = [
                each
                for each in events
                if isinstance(each, trace.Stepped) and each.fact == "Answered"
            ]
            ends = [
                each
                for each in answers
                if each.role == "receiver" and each.incarnation == job.incarnation
            ]
            for end in ends[:1]:
                self._report(
                    prefill, f"requests that decode has {'given up' if end.cause else 'served'}"
                )

    def _hindered_t(self) -> float:
        """The last time at which a fault may have held up a thread. A write that has failed may
        still read.
        """
        ends = {}
        for event in self._cluster.events:
            if (
                isinstance(event, trace.FaultBegan | trace.FaultEnded)
                and event.kind not in HARMLESS
            ):
                is_over = isinstance(event, trace.FaultEnded) and event.kind not in FAILED_TRANSFERS
                ends[event.fault] = event.t if is_over else self._clock.now
        return max(ends.values(), default=0.0)

    def _report(self, engine: Engine, what: str) -> None:
        self._cluster.emit(trace.Surveyed, engine.nodes[0].name, ((what, 1),), (), 0)
