"""The part ``simulation``: simulated seconds per CPU second, and the overhead over bare SimPy.

The time runs from creating the cluster to the last second of traffic. The quiet period after that,
in which leaks would show, is simulated too, but is not counted: idle time costs almost nothing, and
would inflate the figure.

Each job runs with all invariants checking every event, as in ``kvpoll run``, and with none, which
shows the cost of the checks. The baseline is a SimPy loop with as many events, which do nothing.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import simpy
from tools.bench.rounds import Rounds
from tools.bench.rows import Row

from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import read_mooncake, synthetic
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import load
from kvpoll.statemachine.ranks.engine import EngineShape

DELAYS_S: Final = tuple(0.001 * 7919 * index % 1.0 + 0.001 for index in range(1, 98))
"""The baseline's delays. They are in no order, so that SimPy's heap has to sort them."""

LONE_PAIR: Final = Topology(
    prefill=EngineShape(tokens_per_s=120_000.0, kv_pages=4096),
    decode=EngineShape(kv_pages=8192, rows=512),
    chunk_tokens=16_384,
)
"""One prefill and one decode rank that are large enough to serve the conversation trace.

On an overloaded pair most requests would only wait, and waiting is cheap to simulate.
"""


def simulation(rounds: Rounds) -> Iterator[Row]:
    """Yield the figures of both jobs. Raises RuntimeError if an invariant is violated."""
    for job in (lone_pair(rounds.trace), main_scenario(rounds.trace)):
        yield from _rows(job, rounds)


def _rows(job: Job, rounds: Rounds) -> Iterator[Row]:
    cpu_s = rounds.medians(
        {
            f"{job.name} judged": partial(job.traffic_cpu_s, is_checked=True),
            f"{job.name} unjudged": partial(job.traffic_cpu_s, is_checked=False),
            f"{job.name} as a bare SimPy loop": job.baseline_cpu_s,
        }
    )
    checked_s, unchecked_s, baseline_s = cpu_s.values()
    outcome = job.outcomes[0]
    if outcome.violations:  # With the reference profile, that is a defect of kvpoll.
        raise RuntimeError(f"{job.name}: {', '.join(outcome.violations)} broke under reference")

    title = f"{job.name}, {job.traffic_s:,.0f} s"
    yield Row(
        f"{title}, every invariant judged",
        job.traffic_s / checked_s,
        "x real time",
        note=_describe_load(outcome),
    )
    yield Row(f"{title}, none judged", job.traffic_s / unchecked_s, "x real time")
    yield Row(
        f"{job.name}, judged",
        checked_s / baseline_s,
        "x the time of a bare SimPy loop",
        note=f"{baseline_s:.2f} s for as many events ({outcome.events:,}) that do nothing",
    )


def _describe_load(outcome: Outcome) -> str:
    served = outcome.succeeded / max(1, outcome.requests)
    return (
        f"{outcome.requests:,} requests, {served:.1%} served, "
        f"TTFT p50 {median(outcome.ttft_s):.2f} s, {len(outcome.faults)} faults"
    )


@dataclass
class Job:
    """A simulation to time.

    * make_run: takes further arguments of ``Run``.
    * traffic_s: the simulated time at which the traffic ends.
    * heap_size: the average number of its scheduled events, which the baseline imitates.
    * outcomes: those of its runs so far.
    """

    name: str
    make_run: Callable[..., Run]
    traffic_s: float
    heap_size: int
    outcomes: list[Outcome] = field(default_factory=list)

    def traffic_cpu_s(self, is_checked: bool) -> float:
        """Run the simulation, and return the CPU time until its traffic had ended."""
        ended_s: float | None = None

        def note_end_of_traffic(now_s: float, total_s: float) -> None:
            nonlocal ended_s
            if now_s >= self.traffic_s and ended_s is None:
                ended_s = time.process_time()

        run = self.make_run(check=is_checked, progress=note_end_of_traffic)
        gc.collect()
        began_s = time.process_time()
        self.outcomes.append(run())
        return ended_s - began_s

    def baseline_cpu_s(self) -> float:
        """Time a bare loop with as many events as this job's first run had."""
        return _bare_loop_cpu_s(self.outcomes[0].events, self.heap_size)


def lone_pair(trace: str | None, traffic_s: float = 3600.0) -> Job:
    """Return the conversation trace, recorded or synthetic, on ``LONE_PAIR`` without faults."""
    protocol = load()
    scenario = Scenario(
        title="conversation traffic through 1P1D",
        name="bench-1p1d",
        workload=synthetic,
        topology=LONE_PAIR,
        timing=Timing(hostile_s=traffic_s, grace_s=1.0, probes=4, quiet_s=450.0),
    )
    arrivals = None if trace is None else read_mooncake(Path(trace), traffic_s)
    make_run = partial(Run, protocol, scenario, protocol.profile("reference"), arrivals=arrivals)
    return Job("1P1D", make_run, traffic_s, heap_size=49)


def main_scenario(trace: str | None) -> Job:
    """Return what ``kvpoll run`` simulates with seed 0: twelve ranks, a fault of each kind."""
    prepared = prepare(Plan(trace=trace))
    traffic_s = prepared.scenario.timing.hostile_s
    return Job("2P2D", partial(prepared.run, 0), traffic_s, heap_size=134)


def _bare_loop_cpu_s(event_count: int, heap_size: int) -> float:
    """Time so many SimPy timeouts. Each one only schedules another, so the heap keeps its size."""
    env = simpy.Environment()
    unscheduled = event_count - heap_size

    def fire(_: simpy.Event) -> None:
        nonlocal unscheduled
        if unscheduled > 0:
            unscheduled -= 1
            schedule(DELAYS_S[unscheduled % len(DELAYS_S)])

    def schedule(delay_s: float) -> None:
        event = simpy.Timeout(env, delay_s)
        assert event.callbacks is not None
        event.callbacks.append(fire)

    gc.collect()
    began_s = time.process_time()
    for index in range(min(heap_size, event_count)):
        schedule(DELAYS_S[index % len(DELAYS_S)])
    env.run()
    return time.process_time() - began_s
