"""Performs one case on a cluster, as its launcher, router and fault injector, and checks the events.

After the last step the player waits until all faults and requests have ended. Then it sends a probe request through
every DP rank. If one fails, it waits ``GRACE_S`` and sends new ones, which must succeed (L4).
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.spec import invariants, trace
from kvpoll.spec.invariants import Bounds
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing import messages
from kvpoll.testing.fuzzing.case import (
    ROOM_BASE,
    SERVER,
    SIDES,
    Abort,
    Case,
    Fault,
    Node,
    Request,
    Step,
    Wait,
    describe,
    node_of,
)
from kvpoll.testing.fuzzing.clock import Clock, VirtualClock
from kvpoll.testing.fuzzing.cluster import Cluster, Job
from kvpoll.testing.fuzzing.processes import Processes

TURN_S: Final = 0.01
TICK_MAX_S, IDLE_TICK_MAX_S = 1.0, 4.0
"""While nothing happens, the time between two scheduler steps grows to the first; to the second if no timer is due."""

SLOW_S: Final = 2.0
GRACE_S: Final = 30.0
PROMPT_S: Final = 10.0
LOOKUP_S: Final = 90.0
"""SGLang's decode asks for prefill's sizes 15 times, and each can take 6 s."""

PROBE_ROOMS: Final = 1000
ROUTER: Final = "R"
KINDS: Final = {
    "late_start": "bootstrap_late", "crash": "rank_crash", "pause": "rank_pause", "slow": "bootstrap_slow"
}  # fmt: skip
"""The names of ``spec/faults.toml``, where they differ."""


class Run(NamedTuple):
    """What happened in a case. violations: the first of each invariant, in order of time."""

    events: list[Any]
    violations: list[trace.Violated]


def play(driver: type[Cluster], case: Case, *, real_time: bool = False) -> Run:
    """Run a case once. Raises BadInput if the cluster cannot start although nothing was done to it."""
    if not driver.accepts(case.topology):
        needs_schedulers = not driver.pipelines and max(case.topology.prefill.pp, case.topology.decode.pp) > 1
        remedy = "add --schedulers" if needs_schedulers else "change the case's topology"
        raise BadInput(f"this backend cannot be run with {describe(case)[0]}; {remedy}")
    processes = Processes(Clock() if real_time else VirtualClock())
    try:
        cluster = driver(case, processes)
        Player(cluster).play()
    finally:
        processes.kill(*processes)
    watch = invariants.judge(cluster.events, bounds_of(case), driver.invariants)
    return Run(cluster.events, sorted(watch.first.values(), key=lambda violated: violated.t))


def bounds_of(case: Case) -> Bounds:
    """The bounds of the invariants. They are generous, because they must also hold on the real clock."""
    faults_s = sum(step.for_s for step in case.steps if isinstance(step, Fault))
    late_s = max((step.late_s for step in case.steps if isinstance(step, Request)), default=0.0)
    end_s = 2 * case.timeout_s + LOOKUP_S + faults_s + late_s
    return load().bounds._replace(end_s=end_s, propagate_s=PROMPT_S, recover_s=GRACE_S, step_s=2.5, isolates=False)


@dataclass
class _Routed:
    """A request in the router. legs: the sides that have not ended it, and whether they have received it."""

    job: Job
    admitted_t: float
    legs: dict[str, bool] = field(default_factory=lambda: dict.fromkeys(SIDES, False))
    cause: str | None = None
    is_answered: bool = False


class Player:
    """Plays one case."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._processes, self._emit = cluster, cluster.processes, cluster.emit
        self._case, self._topology = cluster.case, cluster.case.topology
        self._routed: list[_Routed] = []
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._epochs: Counter[str] = Counter()
        self._faults: Counter[tuple[str, str]] = Counter()  # by effect and node; several may overlap
        self._tick_s = TURN_S

    @property
    def _now(self) -> float:
        return self._processes.clock.now

    def play(self) -> None:
        """Start the cluster, perform the steps, and probe."""
        late = [step for step in self._case.steps if isinstance(step, Fault) and step.kind == "late_start"]
        for fault in late:
            self._begin(fault)
        self._start()
        if not late:
            self._run(self._is_up, LOOKUP_S)
            if self._cluster.is_broken:
                stopped = self._cluster.events[-1]
                raise BadInput(f"{stopped.node} does not start: {stopped.cause}")
        for step in self._case.steps:
            if step not in late and not self._cluster.is_broken:
                self._perform(step)
        self._run(lambda: not self._agenda, math.inf)
        self._run(self._is_up, LOOKUP_S)
        self._finish_requests()
        if not self._probe():
            self._run(lambda: False, GRACE_S)
            self._emit(trace.Healed, ROUTER)
            self._probe()
        if not self._cluster.is_broken and not any(routed.legs for routed in self._routed):
            self._cluster.survey()
        self._emit(trace.Marked, ROUTER, "end")

    def _is_up(self) -> bool:
        return all(process.is_ready for process in self._processes.values())

    def _perform(self, step: Step) -> None:
        if isinstance(step, Request):
            self._admit(step)
        elif isinstance(step, Abort):
            if step.back < len(self._routed) and step.side in (routed := self._routed[-1 - step.back]).legs:
                self._emit(trace.GivenUp, ROUTER, routed.job.pair, "aborted")
                self._abort(step.side, routed)
        elif isinstance(step, Wait):
            for _ in range(step.turns):
                self._tick(TURN_S)
            self._run(lambda: False, step.for_s)
        else:
            self._begin(step)
            self._processes.settle()

    # -- time

    def _run(self, is_done: Callable[[], bool], limit_s: float) -> None:
        end_t, self._tick_s = round(self._now + limit_s, 6), TURN_S
        while self._now < end_t and not is_done() and not self._cluster.is_broken:
            next_t = min(end_t, self._agenda[0][0] if self._agenda else math.inf)
            next_t = min([next_t, *(t for t in self._cluster.stops if t > self._now)])
            self._tick(max(min(self._tick_s, next_t - self._now), 1e-3))

    def _tick(self, by_s: float) -> None:
        cluster, seen = self._cluster, len(self._cluster.events)
        if cluster.is_broken:
            return
        self._processes.advance(by_s)
        while self._agenda and self._agenda[0][0] <= self._now:
            heapq.heappop(self._agenda)[2]()
            self._processes.settle()
        cluster.turn()
        for name, process in self._processes.items():
            for thread, error in process.errors[:1]:
                cluster.crashed(name, thread, error)
        while cluster.ended:
            side, job, cause = cluster.ended.pop(0)
            self._end_leg(side, self._routed[job.number], cause)
        longest_s = TICK_MAX_S
        if cluster.is_only_polling and self._processes.clock.is_virtual:
            longest_s = min(max(TICK_MAX_S, self._processes.next_alarm() - self._now), IDLE_TICK_MAX_S)
        self._tick_s = TURN_S if len(cluster.events) > seen else min(3 * self._tick_s, longest_s)

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (round(self._now + delay_s, 6), next(self._numbers), action))

    def _finish_requests(self) -> None:
        waiting = [routed for routed in self._routed if routed.legs]
        if waiting:
            end_t = waiting[-1].admitted_t + bounds_of(self._case).end_s + TURN_S
            self._run(lambda: not any(routed.legs for routed in waiting), end_t - self._now)

    def _probe(self) -> bool:
        """Send a request through every DP rank. Returns whether all have succeeded."""
        first = len(self._routed)
        for _ in range(0 if self._cluster.is_broken else max(self._topology.prefill.dp, self._topology.decode.dp)):
            self._admit(Request(PROBE_ROOMS + len(self._routed)))
        probes = self._routed[first:]
        self._run(lambda: not any(routed.legs for routed in probes), self._case.timeout_s + PROMPT_S)
        return self._cluster.is_broken or not any(routed.legs or routed.cause for routed in probes)

    # -- the router

    def _admit(self, request: Request) -> None:
        topology, number, room = self._topology, len(self._routed), ROOM_BASE + request.room
        attempt = sum(routed.job.room == room for routed in self._routed)
        chosen = room if topology.balance == "follow_bootstrap_room" else number
        prefill_dp = (chosen + request.dp_shift) % topology.prefill.dp
        job = Job(number, room, attempt, prefill_dp, number % topology.decode.dp)
        self._routed.append(routed := _Routed(job, self._now))
        if prefill_dp != chosen % topology.prefill.dp:
            self._emit(trace.FaultBegan, ROUTER, job.rid, "dp_override", ())
            self._emit(trace.FaultEnded, ROUTER, job.rid, "dp_override")
        ranks = [tuple(node.name for node in topology.ranks(side, job.dp(side))) for side in SIDES]
        self._emit(trace.Admitted, ROUTER, job.rid, job.pair, *ranks, (), 1e-3)
        for side in SIDES:
            if side == request.late:
                self._later(request.late_s, partial(self._deliver, side, routed))
            else:
                self._deliver(side, routed)

    def _deliver(self, side: str, routed: _Routed) -> None:
        if side not in routed.legs:
            return
        processes = [self._processes.get(node.name) for node in self._topology.ranks(side)]
        if all(process and process.is_ready for process in processes):
            routed.legs[side] = True
            self._cluster.submit(side, routed.job)
        else:
            self._end_leg(side, routed, "connection_refused")

    def _abort(self, side: str, routed: _Routed) -> None:
        if routed.legs[side]:
            self._cluster.abort(side, routed.job)
        else:
            self._end_leg(side, routed, "aborted")

    def _end_leg(self, side: str, routed: _Routed, cause: str | None) -> None:
        if routed.legs.pop(side, None) is None:
            return
        routed.cause = routed.cause or cause
        is_cancelled = cause is not None and self._topology.router_cancels
        if not routed.is_answered and (is_cancelled or not routed.legs):
            routed.is_answered, job = True, routed.job
            self._emit(trace.Resulted, ROUTER, job.rid, job.pair, routed.cause is None, routed.cause, None)
            for other in list(routed.legs):
                self._abort(other, routed)

    # -- faults

    def _start(self) -> None:
        """Start the processes that should be up. The bootstrap server listens before the ranks start."""
        for node in self._topology.nodes():
            if node.name not in self._processes and not self._faults["down", node.name]:
                self._processes.start(node.name, partial(self._cluster.make, node))
                self._emit(trace.NodeStarted, node.name, self._epochs[node.name])
                if node.name == SERVER:
                    self._processes.settle()
        self._processes.settle()

    def _begin(self, fault: Fault) -> None:
        node, name = node_of(fault, self._topology), f"f{next(self._numbers)}"
        kind, is_down = KINDS.get(fault.kind, fault.kind), fault.kind in ("late_start", "crash")
        if fault.kind == "crash" and node.name == SERVER:
            kind = "bootstrap_amnesia"
        elif fault.kind == "late_start" and node.name != SERVER:
            kind = "rank_crash"
        sides = {fault.target, "bootstrap"} if fault.target == "prefill" else {fault.target}
        nodes = [each for each in self._topology.nodes() if each.side in sides] if is_down else [node]
        effect = "down" if is_down else "pause" if fault.kind == "slow" else fault.kind
        self._emit(trace.FaultBegan, node.name, name, kind, tuple(each.name for each in nodes))
        if node.name in self._processes:
            self._processes[node.name].signal(messages.SPARE * fault.spared)
        self._change(effect, nodes, 1)

        def end() -> None:
            self._change(effect, nodes, -1)
            self._emit(trace.FaultEnded, node.name, name, kind)

        def run_briefly() -> None:
            self._change(effect, nodes, -1)
            self._processes.advance(0.0)
            self._change(effect, nodes, 1)

        for count in range(1, math.ceil(fault.for_s / SLOW_S) if fault.kind == "slow" else 0):
            self._later(count * SLOW_S, run_briefly)
        self._later(fault.for_s, end)

    def _change(self, effect: str, nodes: list[Node], by: int) -> None:
        """Begin (1) or end (-1) an effect on these nodes."""
        for node in nodes:
            self._faults[effect, node.name] += by
        running = [node for node in nodes if node.name in self._processes]
        if effect == "down":
            self._kill(running) if by > 0 else self._start()
            return
        for node in running:
            process, count = self._processes[node.name], partial(self._count, node)
            if effect == "pause":
                process.pause(count("pause") > 0)
            else:
                delayed = messages.DELAY if count("message_delay") else messages.PASS
                process.signal(messages.DROP if count("message_drop") else delayed)

    def _count(self, node: Node, effect: str) -> int:
        return self._faults[effect, node.name]

    def _kill(self, nodes: list[Node]) -> None:
        self._processes.kill(*(node.name for node in nodes))
        for node in nodes:
            self._emit(trace.NodeStopped, node.name, self._epochs[node.name])
            self._epochs[node.name] += 1
        for side in {node.side for node in nodes} & set(SIDES):
            self._cluster.forget(side)
            for routed in self._routed:
                if routed.legs.get(side):
                    self._end_leg(side, routed, "engine_crashed")
