"""Simulated hours beside seconds of one core, and beside SimPy doing nothing as often.

The clock covers everything from making the cluster to the last second of traffic; the quiet tail in
which leaks would show is run too, but counts for nothing. Each job runs with every invariant
judging every event, as `kvpoll run` does it, and without, which says what the judging costs.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import simpy
from tools.bench.measured import Rounds, Row

from kvpoll.commands.plan import Plan, prepare
from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import read_mooncake, synthetic
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import load
from kvpoll.statemachine.ranks.engine import EngineShape

DELAYS_S: Final = tuple(0.001 * 7919 * number % 1.0 + 0.001 for number in range(1, 98))
"""Delays in no order, so that SimPy's heap has to work."""

LONE_PAIR: Final = Topology(
    prefill=EngineShape(tokens_per_s=120_000.0, kv_pages=4096),
    decode=EngineShape(kv_pages=8192, rows=512),
    chunk_tokens=16_384,
)
"""1P1D of one rank each, large enough to serve the conversation trace: what is overloaded waits,
and waiting is cheap.
"""


class Job(NamedTuple):
    """A simulation to time. pending: events on its heap."""

    name: str
    make: Callable[..., Run]
    traffic_s: float
    pending: int

    def traffic_core_s(self, check: bool, outcomes: list[Outcome]) -> float:
        """Seconds of one core until the traffic was over."""
        reached_s: list[float] = []

        def look(now: float, whole: float) -> None:
            if now >= self.traffic_s and not reached_s:
                reached_s.append(time.process_time())

        run = self.make(check=check, progress=look)
        gc.collect()
        began = time.process_time()
        outcomes.append(run())
        return reached_s[0] - began


def lone_pair(trace: str | None, traffic_s: float = 3600.0) -> Job:
    """An hour of the conversation trace, recorded or synthetic, through 1P1D without faults."""
    protocol = load()
    scenario = Scenario(
        title="conversation traffic through 1P1D",
        name="bench-1p1d",
        workload=synthetic,
        topology=LONE_PAIR,
        timing=Timing(hostile_s=traffic_s, grace_s=1.0, probes=4, quiet_s=450.0),
    )
    arrivals = None if trace is None else read_mooncake(Path(trace), traffic_s)
    return Job(
        "1P1D",
        partial(Run, protocol, scenario, protocol.profile("reference"), arrivals=arrivals),
        traffic_s,
        49,
    )


def main_job(trace: str | None) -> Job:
    """What `kvpoll run` does: 2P2D of twelve ranks, one fault of every kind drawn by seed 0."""
    prepared = prepare(Plan(trace=trace))
    return Job("2P2D", partial(prepared.run, 0), prepared.scenario.timing.hostile_s, 134)


def bare_loop_s(events: int, pending: int) -> float:
    """Seconds that SimPy needs for ``events`` timeouts of one callback each, with ``pending`` on
    its heap.
    """
    env = simpy.Environment()
    left = events - pending

    def fire(_: simpy.Event) -> None:
        nonlocal left
        if left > 0:
            left -= 1
            schedule(DELAYS_S[left % len(DELAYS_S)])

    def schedule(delay_s: float) -> None:
        event = simpy.Timeout(env, delay_s)
        assert event.callbacks is not None
        event.callbacks.append(fire)

    gc.collect()
    began = time.process_time()
    for number in range(min(pending, events)):
        schedule(DELAYS_S[number % len(DELAYS_S)])
    env.run()
    return time.process_time() - began


def simulation(rounds: Rounds) -> Iterator[Row]:
    """Both jobs. An invariant that breaks under `reference` is a defect of kvpoll, and told
    as one.
    """
    for job in (lone_pair(rounds.trace), main_job(rounds.trace)):
        outcomes: list[Outcome] = []
        core_s = rounds.medians(
            {
                f"{job.name} judged": partial(job.traffic_core_s, True, outcomes),
                f"{job.name} unjudged": partial(job.traffic_core_s, False, outcomes),
                f"{job.name} as a bare SimPy loop": lambda job=job, made=outcomes: bare_loop_s(
                    made[0].events, job.pending
                ),
            }
        )
        judged, unjudged, bare = core_s.values()
        outcome = outcomes[0]
        if outcome.violations:
            raise RuntimeError(f"{job.name}: {', '.join(outcome.violations)} broke under reference")
        served, ttft_s = outcome.succeeded / max(1, outcome.requests), median(outcome.ttft_s)
        load = f"{outcome.requests:,} requests, {served:.1%} served, TTFT p50 {ttft_s:.2f} s, {len(outcome.faults)} faults"
        title = f"{job.name}, {job.traffic_s:,.0f} s"
        yield Row(
            f"{title}, every invariant judged", job.traffic_s / judged, "x real time", note=load
        )
        yield Row(f"{title}, none judged", job.traffic_s / unjudged, "x real time")
        note = f"{bare:.2f} s for as many events ({outcome.events:,}) that do nothing"
        yield Row(
            f"{job.name}, judged", judged / bare, "x the time of a bare SimPy loop", note=note
        )
