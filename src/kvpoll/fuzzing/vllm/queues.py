"""Checks how long requests stay in vLLM's schedulers, which their answers do not show."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Final, NamedTuple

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

IDLE_S: Final = 3.0
IDLE_STEPS: Final = 5
"""While a request has its KV, decode must run a pass within this time or this many steps."""

HARMLESS: Final = kinds_with("spares_threads")
FAILED_TRANSFERS: Final = frozenset(kinds_with("errs")).intersection(
    (*kinds_with("on_transfer"), *kinds_with("in_call"))
)


class _Progress(NamedTuple):
    """A time, and how many steps and passes an engine had taken by then."""

    t: float
    steps: int
    passes: int


class Queues:
    """Reports what it finds as left on an idle node (R1). discarded: see ``Legs``.

    A request is reported once: its time is then set to infinity.
    """

    def __init__(self, cluster: EngineCluster, discarded: Collection[int]) -> None:
        self._cluster = cluster
        self._clock = cluster.kernel.clock
        self._discarded = discarded
        # All by request id.
        self._excused: set[str] = set()
        self._notice_checked: set[str] = set()
        self._unneeded_since_t: dict[str, float] = {}
        self._loaded_at: dict[str, _Progress] = {}

    def check(self, engines: Collection[Engine]) -> None:
        """Check all engines, between their steps."""
        for engine in engines:
            if not engine.core or not engine.scheduler.requests:
                continue
            self._excuse_queued(engine)
            if engine.side == "prefill":
                self._check_kept(engine, engines)
            else:
                self._check_loaded(engine)

    def _excuse_queued(self, engine: Engine) -> None:
        """Exempt the requests that may be waiting for the blocks of an ended one.

        A connector may keep those blocks until a timeout.
        """
        requests = engine.scheduler.requests
        if requests.keys() <= engine.open.keys():
            return
        for rid, request in requests.items():
            if request.status.name in ("WAITING", "PREEMPTED") and rid not in self._excused:
                self._excused.add(rid)
                pair = engine.jobs[rid].pair
                self._cluster.emit(trace.GivenUp, engine.name, pair, "waits for kept blocks")

    def _check_loaded(self, decode: Engine) -> None:
        """Report a request whose KV has arrived, if decode keeps stepping without a pass."""
        scheduler = decode.scheduler
        now = _Progress(self._clock.now, decode.steps, decode.passes)
        loaded = scheduler.finished_recving_kv_req_ids - scheduler.failed_recving_kv_req_ids
        for rid in sorted(loaded):
            since = self._loaded_at.setdefault(rid, now)
            has_run = now.passes != since.passes
            if has_run or rid not in decode.open or scheduler.pause_state.name != "UNPAUSED":
                del self._loaded_at[rid]
            elif now.t > since.t + IDLE_S and now.steps >= since.steps + IDLE_STEPS:
                self._loaded_at[rid] = since._replace(t=math.inf)
                self._report(decode, "loaded requests that do not run")

    def _check_kept(self, prefill: Engine, engines: Collection[Engine]) -> None:
        """Report a request that prefill keeps too long, although no leg or transfer needs it."""
        now = self._clock.now
        limit_s = self._cluster.case.timeout_s + OVERDUE_S
        needed_rooms = self._needed_rooms(engines)
        for rid in prefill.scheduler.requests:
            job = prefill.jobs[rid]
            if job.room in needed_rooms:
                self._unneeded_since_t.pop(rid, None)
                continue
            since_t = self._unneeded_since_t.setdefault(rid, now)
            if now > since_t + limit_s:
                # Only now look for an excuse, which takes a pass over all events.
                since_t = max(since_t, self._last_hindered_t())
                is_overdue = now > since_t + limit_s
                self._unneeded_since_t[rid] = math.inf if is_overdue else since_t
                if is_overdue:
                    self._report(prefill, "requests past their timeout")
            elif now > since_t + NOTICE_S and rid not in self._notice_checked:
                self._notice_checked.add(rid)
                self._check_notice(prefill, job)

    def _needed_rooms(self, engines: Collection[Engine]) -> set[int]:
        rooms = {engine.jobs[rid].room for engine in engines for rid in engine.open}
        for transfer in self._cluster.fabric.flying:
            if transfer.write and transfer.write.job:
                rooms.add(transfer.write.job.room)
        return rooms

    def _check_notice(self, prefill: Engine, job: Job) -> None:
        """Report a request that only its timeout will free, though decode could have notified."""
        if job.number in self._discarded:
            return
        events = self._cluster.events
        faults = [event for event in events if isinstance(event, trace.FaultBegan)]
        if any(fault.kind not in HARMLESS for fault in faults):
            return
        for event in events:
            is_answer = isinstance(event, trace.Stepped) and event.fact == "Answered"
            if is_answer and event.role == "receiver" and event.incarnation == job.incarnation:
                outcome = "given up" if event.cause else "served"
                self._report(prefill, f"requests that decode has {outcome}")
                return

    def _last_hindered_t(self) -> float:
        """Return the last time at which a fault may have held up a thread."""
        until_t = {}
        for event in self._cluster.events:
            if not isinstance(event, trace.FaultBegan | trace.FaultEnded) or event.kind in HARMLESS:
                continue
            # A write that has failed may still read its source, so that fault is never over.
            is_over = isinstance(event, trace.FaultEnded) and event.kind not in FAILED_TRANSFERS
            until_t[event.fault] = event.t if is_over else self._clock.now
        return max(until_t.values(), default=0.0)

    def _report(self, engine: Engine, what: str) -> None:
        self._cluster.emit(trace.Surveyed, engine.name, tables=((what, 1),), gauges=(), overdue=0)
