"""Performs the steps of one case on a cluster, moves its clock, and checks the events.

After the last step the player waits until all faults and requests have ended. Then it sends a probe
request through every DP rank. If one fails, it waits ``GRACE_S`` and sends new ones, which must
succeed (L4). Last, each cache must store and load a new prompt.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvpoll.fuzzing.case import (
    PAGE_TOKENS,
    PROMPT_MAX,
    Abort,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Setup,
    Step,
    Wait,
    late_starts,
)
from kvpoll.fuzzing.checks import gaps
from kvpoll.fuzzing.checks.evidence import Evidence
from kvpoll.fuzzing.checks.message_events import with_messages
from kvpoll.fuzzing.checks.places import placed
from kvpoll.fuzzing.generation.interleavings import overlaps
from kvpoll.fuzzing.guidance.tracer import Moment, take
from kvpoll.fuzzing.playing import router
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import BUSY_STEP_S, EngineCluster
from kvpoll.fuzzing.playing.hit_probe import HitProbe
from kvpoll.fuzzing.playing.injector import Injector
from kvpoll.spec import invariants, trace
from kvpoll.spec.invariants import Bounds
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

TURN_S: Final = 0.01
TICK_MAX_S, IDLE_TICK_MAX_S = 1.0, 4.0
"""While nothing happens, the time between two scheduler steps grows to the first; to the second if
no timer is due.
"""

HANG_S, HANG_TICK_S = 20.0, 6.0
"""When nothing has happened for the timeout and the first of these, that time grows to the second,
whatever is due.
"""

SETTLED_S, SETTLED_TICK_S = 12.0, 2.0
"""The same after a shorter silence, by which every prompt reaction is overdue and only timeouts
remain.
"""

BUSY_TURNS: Final = 300
"""If no leg ends in so many steps that do something, the time between them grows too. That shortens
a livelock.
"""

QUICK_TURNS: Final = 3
"""An engine's scheduler gets so many turns after an event before that time grows."""

GRACE_S: Final = 30.0
PROMPT_S: Final = 10.0
START_S: Final = 90.0
LAST_TURNS: Final = 3
"""A fault of the library stays armed for so many steps after the last answer, for the calls that
clean up.
"""

PROBE_ROOMS: Final = 1000


class Run(NamedTuple):
    """What happened in a case. violations: in order of time. trail: its turns. The others are as in
    ``Cluster``.
    """

    events: list[Any]
    violations: list[trace.Violated]
    logged: dict[str, str]
    has_loaded: bool
    fired: frozenset[str] = frozenset()
    evidence: Evidence = Evidence()
    overlaps: int = 0
    trail: tuple[Moment, ...] = ()


def bounds_of(case: Case, driver: type[Cluster] = Cluster) -> Bounds:
    """The bounds of the invariants. They are generous, because they must also hold on the real
    clock.

    In a small pool, each request may have to wait for the timeouts of all before it.
    """
    faults_s = sum(step.for_s for step in case.steps if isinstance(step, Fault))
    late_s = max((step.late_s for step in case.steps if isinstance(step, Request)), default=0.0)
    end_s = 2 * case.timeout_s + driver.lookup_s + faults_s + late_s
    bounds = load().bounds._replace(
        end_s=end_s, propagate_s=PROMPT_S, recover_s=GRACE_S, step_s=2.5, isolates=False
    )
    if not issubclass(driver, EngineCluster):
        return bounds
    if case.setup != Setup(options=case.setup.options):
        end_s += case.timeout_s * max(
            0, sum(isinstance(step, Request | Retry) for step in case.steps) - 1
        )
    return bounds._replace(
        end_s=end_s,
        isolates=True,
        heartbeat_s=GRACE_S - PROMPT_S,
        stall_s=max(2 * PROMPT_S, late_s + PROMPT_S),
        limit_s=0.9 * case.timeout_s,
    )


class Player:
    """Plays one case. ``start`` needs only its deployment, so a copy of a started player can play
    others too.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._processes, self._emit = cluster, cluster.processes, cluster.emit
        self._engines = cluster if isinstance(cluster, EngineCluster) else None
        self._router = router.Router(cluster, self._later)
        self._injector = Injector(cluster, self._router, self._later)
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._tick_s, self._quiet_turns, self._busy_turns, self._end_t = TURN_S, 0, 0, math.inf
        self._trail: list[Moment] = []
        self._enter(None)

    @property
    def _now(self) -> float:
        return self._processes.clock.now

    def start(self) -> None:
        """Start the cluster. Raises BadInput if it cannot start although nothing was done to it."""
        gaps.called.clear()
        for fault in (late := late_starts(self._cluster.case)):
            self._injector.begin(fault)
        self._injector.start()
        if not late:
            self._run(self._is_up, START_S)
            if self._cluster.is_broken:
                stopped = self._cluster.events[-1]
                gaps.refuse([stopped.cause])
                raise BadInput(f"{stopped.node} does not start: {stopped.cause}")
            if self._engines and (
                waiting := [name for name, each in self._processes.items() if not each.is_ready]
            ):
                raise BadInput(
                    f"{waiting[0]} does not start: it waits in {self._engines.waits_in(waiting[0])}"
                )

    def play(self, case: Case, is_traced: bool = True, end_t: float = math.inf) -> Run:
        """Perform the steps, and probe. is_traced: return the events even if all invariants hold.

        end_t: the case is cut off at this time.
        """
        cluster, engines, self._end_t = self._cluster, self._engines, end_t
        cluster.case, bounds = case, bounds_of(case, type(cluster))
        if engines and case.interleaving:
            engines.kernel.order = random.Random(case.interleaving)
        self._trail = [Moment(None, points=take())]
        for index, step in enumerate(case.steps):
            if step not in late_starts(case) and not cluster.is_broken:
                self._enter(index)
                self._perform(step)
        self._enter(len(case.steps))
        self._finish(bounds.end_s)
        self._enter(None)
        is_open = engines and any(routed.legs for routed in self._router.requests)
        now = [trace.Marked(self._now, router.NAME, "end")]
        hangs = is_open and invariants.judge(cluster.events + now, bounds, ["L1"]).violations
        if not hangs and not self._probe():
            self._run(lambda: False, GRACE_S)
            self._emit(trace.Healed, router.NAME)
            self._probe()
        if not any(routed.legs for routed in self._router.requests):
            self._drain()
            if not cluster.is_broken:
                cluster.survey()
            if engines and not cluster.is_broken:
                HitProbe(engines, self._router, self._run).check()
                engines.survey_caches(self._run)
        self._emit(trace.Marked, router.NAME, "end")
        if engines:
            engines.unread.report()
            engines.calls.merge()
        events, trail = cluster.events, (*self._trail, Moment(None, points=take()))
        if not is_traced and not invariants.judge(events, bounds, cluster.invariants).violations:
            return Run(
                [], [], cluster.logged, cluster.has_loaded, overlaps=overlaps(events), trail=trail
            )
        events = (
            with_messages(engines, [each.job for each in self._router.requests])
            if engines
            else events
        )
        violations = placed(invariants.judge(events, bounds, cluster.invariants).violations, events)
        if engines and violations:
            gaps.refuse(
                [*(each.traceback for each in cluster.evidence.raised), *cluster.logged.values()]
            )
            jobs = [each.job for each in self._router.requests if not each.job.retries]
            cluster.evidence.requests = list(map(engines.as_sent, jobs))
        fired = frozenset(cluster.fired)
        return Run(
            events,
            violations,
            cluster.logged,
            cluster.has_loaded,
            fired,
            cluster.evidence,
            trail=trail,
        )

    def _enter(self, step: int | None) -> None:
        """Count the turns of the trail from here."""
        self._step, self._step_t, self._turns = step, self._now, itertools.count(1)

    def _is_up(self) -> bool:
        return all(process.is_ready for process in self._processes.values())

    def _perform(self, step: Step) -> None:
        if isinstance(step, Request):
            self._router.admit(step)
        elif isinstance(step, Abort):
            self._router.abort(step)
        elif isinstance(step, Retry):
            self._router.retry(step)
        elif isinstance(step, Reset):
            self._reset(step)
        elif isinstance(step, Wait):
            self._await(step.until)
            for _ in range(step.turns):
                self._tick(TURN_S)
            self._run(lambda: False, step.for_s)
        else:
            self._injector.begin(step)
            self._processes.settle()

    def _reset(self, step: Reset) -> None:
        """A shared cache loses what the requests of every engine have found in it, so they may
        fail.
        """
        if self._engines and self._router.is_up(step.side):
            name = f"reset{next(self._numbers)}"
            self._emit(trace.FaultBegan, router.NAME, name, "flush", ())
            self._engines.reset(step.side, step.preempts)
            self._emit(trace.FaultEnded, router.NAME, name, "flush")

    def _await(self, until: str | None) -> None:
        if until and self._engines and self._router.requests:
            latest, memory, posts = (
                self._router.requests[-1],
                self._engines.memory,
                self._engines.memory.posts,
            )
            tests = {
                "decode": lambda: "decode" in latest.reached,
                "transfer": lambda: memory.posts > posts,
            }
            self._run(lambda: not latest.legs or tests.get(until, bool)(), 1.0)

    # -- time

    def _run(self, is_done: Callable[[], bool], limit_s: float) -> None:
        end_t, self._tick_s, self._quiet_turns = round(self._now + limit_s, 6), TURN_S, 0
        while self._now < end_t and not self._cluster.is_broken and not is_done():
            next_t = min(end_t, self._agenda[0][0] if self._agenda else math.inf)
            next_t = min([next_t, *(t for t in self._cluster.stops if t > self._now)])
            next_t = (
                min(next_t, self._engines.kernel.next_timer() + TURN_S) if self._engines else next_t
            )
            self._tick(max(min(self._tick_s, next_t - self._now), 1e-3))

    def _tick(self, by_s: float) -> None:
        cluster, engines, seen = self._cluster, self._engines, len(self._cluster.events)
        if cluster.is_broken:
            return
        if engines:
            engines.is_active, engines.kernel.is_busy = False, by_s <= TURN_S
        self._processes.advance(by_s)
        after_s = self._now - self._step_t
        while self._agenda and self._agenda[0][0] <= self._now:
            heapq.heappop(self._agenda)[2]()
            self._processes.settle()
        cluster.turn()
        self._injector.supervise()
        self._busy_turns = (
            0 if cluster.ended else self._busy_turns + (self._quiet_turns <= QUICK_TURNS)
        )
        self._router.collect()
        is_quiet = len(cluster.events) == seen and not (engines and engines.is_active)
        if self._step is not None:
            self._trail.append(Moment(self._step, next(self._turns), after_s, not is_quiet, take()))
        self._quiet_turns = self._quiet_turns + 1 if is_quiet else 0
        longest_s = TICK_MAX_S if self._quiet_turns > (QUICK_TURNS if engines else 0) else TURN_S
        if longest_s > TURN_S and cluster.is_only_polling and self._processes.clock.is_virtual:
            longest_s = min(
                max(TICK_MAX_S, self._processes.next_alarm() - self._now), IDLE_TICK_MAX_S
            )
        if longest_s > TURN_S and engines and self._processes.clock.is_virtual:
            silent_s = self._now - cluster.events[-1].t
            longest_s = max(longest_s, SETTLED_TICK_S * (silent_s > SETTLED_S))
            longest_s = HANG_TICK_S if silent_s > cluster.case.timeout_s + HANG_S else longest_s
        cluster.is_broken |= self._now > self._end_t
        self._tick_s = min(3 * self._tick_s, longest_s)
        if engines and engines.busy:
            self._tick_s = BUSY_STEP_S
        if self._busy_turns > BUSY_TURNS and self._processes.clock.is_virtual:
            self._tick_s = max(
                self._tick_s, min(TURN_S * (self._busy_turns - BUSY_TURNS), TICK_MAX_S)
            )

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (round(self._now + delay_s, 6), next(self._numbers), action))

    # -- the end

    def _finish(self, end_s: float) -> None:
        """Wait until all faults have ended, and all requests have ended or are overdue."""
        self._run(lambda: not self._agenda, math.inf)
        self._run(lambda: self._is_up() and not self._agenda, START_S)
        if waiting := [routed for routed in self._router.requests if routed.legs]:
            end_t = waiting[-1].admitted_t + end_s + TURN_S
            self._run(lambda: not any(routed.legs for routed in waiting), end_t - self._now)
        if self._engines:
            for _ in range(LAST_TURNS * bool(self._engines.fabric.armed)):
                self._tick(TURN_S)
            self._engines.fabric.armed.clear()
            self._run(lambda: not self._agenda, math.inf)

    def _probe(self) -> bool:
        """Send a request through every DP rank. Returns whether all have succeeded.

        The probes read the shared text from the prefix caches, so wrong KV that was left there is
        found.
        """
        case, requests, first = (
            self._cluster.case,
            self._router.requests,
            len(self._router.requests),
        )
        longest, texts = min(PROMPT_MAX, self._cluster.token_limit - 2) - 4, dict[int, int]()
        for request in (each.job.request for each in requests if each.job.request.shared):
            texts[request.text] = max(texts.get(request.text, 0), min(longest, request.shared))
        if self._engines and self._engines.cache_faults and texts and self._router.is_up("decode"):
            # so that they load from the connector's cache
            self._engines.command("decode", "flush", True)
            self._engines.evidence.flushes_before_probes = True
        count = (
            0 if self._cluster.is_broken else max(case.topology.prefill.dp, case.topology.decode.dp)
        )
        for text, shared in ([*texts.items()] or [(0, 0)]) * count:
            # a page's end has bugs of its own
            tokens = shared + (4 if (shared + 5) % PAGE_TOKENS > 2 else 1)
            self._router.admit(
                Request(PROBE_ROOMS + len(requests), tokens=tokens, shared=shared, text=text)
            )
        probes = requests[first:]
        self._run(lambda: not any(routed.legs for routed in probes), case.timeout_s + PROMPT_S)
        return self._cluster.is_broken or not any(routed.legs or routed.cause for routed in probes)

    def _drain(self) -> None:
        """Pages that wait for a timeout are released some time after the answer."""
        if engines := self._engines:
            self._run(lambda: not engines.holds_anything(), 2 * engines.case.timeout_s + GRACE_S)
