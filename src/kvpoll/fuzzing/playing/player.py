"""Performs one case on a cluster, and checks its events.

1. The steps run, and the player waits until all faults and requests have ended.
2. A probe request goes through every DP rank. If one fails, new ones follow ``GRACE_S`` later, and
   those must succeed (L4).
3. The idle ranks must hold nothing (R1), and each cache must store and load a new prompt.
4. The invariants' monitors read the events.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from kvpoll.fuzzing.case import (
    PAGE_TOKENS,
    PROMPT_MAX,
    THREAD_HOLD,
    Abort,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Setup,
    Step,
    Wait,
    count_disturbances,
    count_requests,
    late_starts,
)
from kvpoll.fuzzing.checks import gaps
from kvpoll.fuzzing.checks.evidence import Evidence
from kvpoll.fuzzing.checks.message_events import with_messages
from kvpoll.fuzzing.checks.places import placed
from kvpoll.fuzzing.comparing import probes as change_probes
from kvpoll.fuzzing.comparing.hunks import Mark
from kvpoll.fuzzing.generation.interleavings import overlaps
from kvpoll.fuzzing.guidance import tracer
from kvpoll.fuzzing.guidance.tracer import Moment
from kvpoll.fuzzing.playing import router
from kvpoll.fuzzing.playing.behaviour import Behaviour, behaviour_of
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.hit_probe import HitProbe
from kvpoll.fuzzing.playing.injector import Injector
from kvpoll.fuzzing.playing.pace import TURN_S, Pace
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.spec import invariants, trace
from kvpoll.spec.invariants import Bounds
from kvpoll.spec.protocol import load

GRACE_S: Final = 30.0
"""The time that a deployment gets to recover from its last fault."""

PROMPT_S: Final = 10.0
"""The time for a reaction that needs no timeout."""

START_S: Final = 90.0
"""The longest start of a cluster."""

UNTIL_S: Final = 1.0
"""The longest wait for the condition in ``Wait.until``."""

GAP_MIN_S: Final = 0.001

CLEANUP_TURNS: Final = 3
"""A fault of the library stays armed for so many turns after the last answer."""

PROBE_ROOMS: Final = 1000
"""The first room of the probes, above those that a step can name."""

PROBE_TOKENS: Final = 4
"""What a probe adds to a shared text."""


class Run(NamedTuple):
    """What happened in a case.

    * violations: in order of time.
    * overlaps: how close a case that has held came to a race; see ``interleavings``.
    * trail: its turns, each with the branches of the tested code that it has reached.
    * behaviour, marks: what a comparison of two trees needs; see ``comparing``.

    The other fields are as in ``Cluster``.
    """

    events: list[Any]
    violations: list[trace.Violated]
    logged: dict[str, str]
    has_loaded: bool
    fired: frozenset[str] = frozenset()
    evidence: Evidence = Evidence()
    overlaps: int = 0
    trail: tuple[Moment, ...] = ()
    behaviour: Behaviour | None = None
    marks: frozenset[Mark] = frozenset()


def bounds_of(case: Case, driver: type[Cluster] = Cluster) -> Bounds:
    """Return the invariants' bounds. They are generous, because they also apply in real time."""
    faults_s = sum(step.for_s for step in case.steps if isinstance(step, Fault))
    late_s = max((step.late_s for step in case.steps if isinstance(step, Request)), default=0.0)
    end_s = 2 * case.timeout_s + driver.lookup_s + faults_s + late_s
    bounds = load().bounds._replace(
        end_s=end_s, propagate_s=PROMPT_S, recover_s=GRACE_S, step_s=2.5, isolates=False
    )
    if not issubclass(driver, EngineCluster):
        return bounds
    if case.setup != Setup(options=case.setup.options):
        # In a small pool, each request may have to wait for the timeouts of all before it.
        end_s += case.timeout_s * max(0, count_requests(case.steps) - 1)
    return bounds._replace(
        end_s=end_s,
        isolates=True,
        heartbeat_s=GRACE_S - PROMPT_S,
        stall_s=max(2 * PROMPT_S, late_s + PROMPT_S),
        limit_s=0.9 * case.timeout_s if _can_queue_until_timeout(case) else 0.0,
    )


def _can_queue_until_timeout(case: Case) -> bool:
    """Return whether a full pool can excuse a timeout.

    Undisturbed requests take a fraction of a second each. If one still waits at its timeout, then
    its queue is stuck, for example behind a prompt that is neither rejected nor admitted.
    """
    return count_disturbances(case) > 0 or case.timeout_s < Case().timeout_s


class _Planned(NamedTuple):
    """Something that the router or the injector does later. number: orders those of one time."""

    t: float
    number: int
    action: Callable[[], None]


class Player:
    """Plays one case. ``start`` reads only its deployment, so a fork can play any case of that."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._processes = cluster.processes
        self._engines = cluster if isinstance(cluster, EngineCluster) else None
        self._router = router.Router(cluster, self._later)
        self._injector = Injector(cluster, self._router, self._later)
        self._pace = Pace(cluster)
        self._agenda: list[_Planned] = []
        self._numbers = itertools.count()
        self._end_t = math.inf
        self._cleanup_s: float | None = None
        self._trail: list[Moment] = []
        self._begin_step(None)

    def start(self) -> None:
        """Start the cluster. Raises Refusal if it cannot start although nothing was done to it."""
        gaps.called.clear()
        late = late_starts(self._cluster.case)
        for fault in late:
            self._injector.begin(fault)
        self._injector.start()
        if late:
            return
        self._run_until(self._is_up, START_S)
        if self._cluster.is_broken:
            stopped = self._cluster.events[-1]
            gaps.refuse([stopped.cause])
            raised = self._cluster.evidence.exception_behind(stopped.cause)
            raise Refusal(stopped.cause, node=stopped.node, raised=raised)
        for name, process in self._processes.items():
            if self._engines and not process.is_ready:
                raise Refusal(f"it waits in {self._engines.waits_in(name)}", node=name)

    def play(self, case: Case, is_traced: bool = True, end_t: float = math.inf) -> Run:
        """Play a case, and check it.

        * is_traced: return the events even if all invariants hold. It does not affect coverage.
        * end_t: the case is cut off at this time.
        """
        self._cluster.case = case
        self._end_t = end_t
        bounds = bounds_of(case, type(self._cluster))
        if self._engines and case.interleaving:
            self._engines.kernel.order = random.Random(case.interleaving)
        self._trail = [Moment(step=None, points=tracer.take())]

        for index, step in enumerate(case.steps):
            if step not in late_starts(case) and not self._cluster.is_broken:
                self._begin_step(index)
                self._perform(step)
        self._begin_step(len(case.steps))
        self._await_the_end(bounds.end_s)
        self._begin_step(None)

        if self._engines:
            self._cluster.evidence.accesses = list(self._engines.tables.accesses)

        # Probes would only queue behind a request that hangs.
        if not self._hangs(bounds):
            self._check_recovery()
        if _have_ended(self._router.requests):
            self._check_idle_ranks()
        return self._conclude(bounds, is_traced)

    # -- the steps

    def _begin_step(self, index: int | None) -> None:
        """Count the turns of the trail from here. With None, they are not recorded."""
        self._step = index
        self._step_t = self._now
        self._turns = itertools.count(1)

    def _perform(self, step: Step) -> None:
        match step:
            case Request():
                self._router.admit(step)
            case Abort():
                self._router.abort(step)
            case Retry():
                self._router.retry(step)
            case Reset():
                self._reset(step)
            case Wait():
                self._wait(step)
            case Fault():
                self._injector.begin(step)
                self._processes.settle()

    def _reset(self, step: Reset) -> None:
        if self._engines and self._router.is_up(step.side):
            # A shared cache loses what any engine has found in it, so the fault is the router's.
            name = f"reset{next(self._numbers)}"
            self._cluster.emit(trace.FaultBegan, router.NAME, name, "flush", ())
            self._engines.reset(step.side, step.preempts)
            self._cluster.emit(trace.FaultEnded, router.NAME, name, "flush")

    def _wait(self, step: Wait) -> None:
        if step.until and self._engines and self._router.requests:
            latest = self._router.requests[-1]
            memory = self._engines.memory
            earlier_posts = memory.posts

            def is_reached() -> bool:
                if step.until == "decode" and "decode" in latest.reached:
                    return True
                if step.until == "transfer" and memory.posts > earlier_posts:
                    return True
                if step.until == "hold" and THREAD_HOLD in self._cluster.fired:
                    return True
                return not latest.legs

            self._run_until(is_reached, UNTIL_S)
        for _ in range(step.turns):
            self._turn(TURN_S)
        self._run_for(step.for_s)

    # -- after the steps

    def _await_the_end(self, end_s: float) -> None:
        """Wait until all faults have ended, and all requests have ended or are overdue."""
        self._run_until(lambda: not self._agenda, math.inf)
        self._run_until(lambda: self._is_up() and not self._agenda, START_S)
        if waiting := [routed for routed in self._router.requests if routed.legs]:
            overdue_t = waiting[-1].admitted_t + end_s + TURN_S
            self._run_until(lambda: _have_ended(waiting), overdue_t - self._now)
        if self._engines:
            # A fault may still hit a call that cleans up, but must not hit the probes.
            if self._engines.fabric.armed:
                for _ in range(CLEANUP_TURNS):
                    self._turn(TURN_S)
            self._engines.fabric.armed.clear()
            self._run_until(lambda: not self._agenda, math.inf)

    def _hangs(self, bounds: Bounds) -> bool:
        if not self._engines or _have_ended(self._router.requests):
            return False
        events = [*self._cluster.events, trace.Marked(self._now, router.NAME, "end")]
        return bool(invariants.judge(events, bounds, ["L1"]).violations)

    def _check_recovery(self) -> None:
        probes = self._probe()
        has_failed = any(routed.legs or routed.cause for routed in probes)
        if has_failed and not self._cluster.is_broken:
            self._run_for(GRACE_S)
            self._cluster.emit(trace.Healed, router.NAME)
            self._probe()

    def _probe(self) -> list[router.Routed]:
        """Send requests through every DP rank, and wait for them.

        They begin with the shared texts of the case, so wrong KV that a cache has kept is found.
        """
        engines = self._engines
        requests = self._router.requests
        texts = self._shared_texts()
        if engines and engines.cache_faults and texts and self._router.is_up("decode"):
            # Otherwise the probes would hit the prefix cache instead of the connector's.
            engines.command("decode", "flush", True)
            engines.evidence.flushes_before_probes = True
        if self._cluster.is_broken:
            return []
        case = self._cluster.case
        first = len(requests)
        for _ in range(max(case.topology.prefill.dp, case.topology.decode.dp)):
            for text, shared in texts.items() or [(0, 0)]:
                room = PROBE_ROOMS + len(requests)
                tokens = _probe_length(shared)
                self._router.admit(Request(room=room, tokens=tokens, shared=shared, text=text))
        probes = requests[first:]
        self._run_until(lambda: _have_ended(probes), case.timeout_s + PROMPT_S)
        return probes

    def _shared_texts(self) -> dict[int, int]:
        """Return how much of each shared text has been sent, as far as it fits into a probe."""
        longest = min(PROMPT_MAX, self._cluster.token_limit - Request().answer) - PROBE_TOKENS
        texts: dict[int, int] = {}
        for routed in self._router.requests:
            request = routed.job.request
            if request.shared:
                texts[request.text] = max(texts.get(request.text, 0), min(longest, request.shared))
        return texts

    def _check_idle_ranks(self) -> None:
        engines = self._engines
        if engines:
            # Pages that wait for a timeout are released some time after the answer.
            limit_s = 2 * engines.case.timeout_s + GRACE_S
            began_t = self._now
            self._run_until(lambda: not engines.holds_anything(), limit_s)
            self._cleanup_s = self._now - began_t
        if not self._cluster.is_broken:
            self._cluster.survey()
        if engines and not engines.is_broken:
            HitProbe(engines, self._router, self._run_until).check()
            engines.survey_caches(self._run_until)

    def _conclude(self, bounds: Bounds, is_traced: bool) -> Run:
        cluster = self._cluster
        engines = self._engines
        cluster.emit(trace.Marked, router.NAME, "end")
        if engines:
            engines.unread.report()
            engines.calls.merge()
        run = Run(
            events=[],
            violations=[],
            logged=cluster.logged,
            has_loaded=cluster.has_loaded,
            fired=frozenset(cluster.fired),
            trail=(*self._trail, Moment(step=None, points=tracer.take())),
            behaviour=behaviour_of(self._router.requests, cluster.events, self._cleanup_s),
            marks=change_probes.take(),
        )
        events = cluster.events
        if not is_traced and not invariants.judge(events, bounds, cluster.invariants).violations:
            # Most cases hold, and their events would only be copied through three processes.
            return run._replace(overlaps=overlaps(events))

        jobs = [routed.job for routed in self._router.requests]
        if engines:
            events = with_messages(engines, jobs)
        violations = placed(invariants.judge(events, bounds, cluster.invariants).violations, events)
        if engines and violations:
            tracebacks = [raised.traceback for raised in cluster.evidence.raised]
            gaps.refuse([*tracebacks, *cluster.logged.values()])
            cluster.evidence.requests = [engines.as_sent(job) for job in jobs if not job.retries]
        return run._replace(events=events, violations=violations, evidence=cluster.evidence)

    # -- time

    @property
    def _now(self) -> float:
        return self._processes.clock.now

    def _is_up(self) -> bool:
        return all(process.is_ready for process in self._processes.values())

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        due_t = round(self._now + delay_s, 6)
        heapq.heappush(self._agenda, _Planned(t=due_t, number=next(self._numbers), action=action))

    def _run_for(self, duration_s: float) -> None:
        self._run_until(lambda: False, duration_s)

    def _run_until(self, is_done: Callable[[], bool], limit_s: float) -> None:
        end_t = round(self._now + limit_s, 6)
        self._pace.reset()
        while self._now < end_t and not self._cluster.is_broken and not is_done():
            next_t = min([end_t, *self._due_times()])
            self._turn(max(min(self._pace.gap_s, next_t - self._now), GAP_MIN_S))

    def _due_times(self) -> Iterator[float]:
        """Yield the times that the clock must not skip."""
        if self._agenda:
            yield self._agenda[0].t
        yield from (t for t in self._cluster.stops if t > self._now)
        if self._engines:
            yield self._engines.kernel.next_timer() + TURN_S

    def _turn(self, gap_s: float) -> None:
        """Let time pass, do what is due, and give each scheduler one step."""
        cluster = self._cluster
        engines = self._engines
        if cluster.is_broken:
            return
        earlier_events = len(cluster.events)
        cluster.is_active = False
        if engines:
            engines.kernel.is_busy = gap_s <= TURN_S
        self._processes.advance(gap_s)
        after_s = self._now - self._step_t
        while self._agenda and self._agenda[0].t <= self._now:
            heapq.heappop(self._agenda).action()
            self._processes.settle()

        cluster.turn()
        self._injector.supervise()
        has_ended_leg = bool(cluster.ended)
        self._router.collect()

        was_active = len(cluster.events) > earlier_events or cluster.is_active
        if self._step is not None:
            moment = Moment(self._step, next(self._turns), after_s, was_active, tracer.take())
            self._trail.append(moment)
        self._pace.after_turn(was_active, has_ended_leg)
        if self._now > self._end_t:
            cluster.is_broken = True


def _have_ended(requests: Iterable[router.Routed]) -> bool:
    return not any(routed.legs for routed in requests)


def _probe_length(shared: int) -> int:
    """Return a length that avoids the end of a page, which has bugs of its own."""
    tokens = shared + PROBE_TOKENS
    is_near_page_end = tokens % PAGE_TOKENS in (PAGE_TOKENS - 1, 0, 1)
    return shared + 1 if is_near_page_end else tokens
