"""Run generated scenarios and swarm seeds with each adapter's settings; exit status 1 if any
invariant breaks.

Half of the runs have faults that may outlast every timeout. Each run that breaks an invariant is
saved as a scenario in ``kept_cases/``. The histories of two attempts in a room run with settings of their own, and so
do the seeds of ``wide_swarm``.
"""

import argparse
import random
import sys
import tomllib
from collections import Counter
from functools import partial
from typing import NamedTuple

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from support.generated_runs import run_sample
from support.histories import DEPLOYMENTS, histories
from support.history_scenarios import scenario_of
from support.waivers import (
    WAITS,
    beyond_history_limits,
    beyond_quarantines,
    is_reused_room_misled,
    pin_waits,
)
from tools import sampling, wide_swarm

from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.inputs.faults import prolonged
from kvpoll.sim.inputs.scenario_text import fault_entry, read, write
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.testing import strategies

SCENARIOS, SWARMS, MIXED, OUTLASTING = 2000, 2000, 2000, 6000
"""The size of the whole search, besides the histories. The first two run with each adapter."""

SHARE = 0.15

BUSY_S = 15
"""Most requests arrive, and all faults of a swarm begin, before this time."""

LONGEST_S = 2500
"""Longer than request_timeout_s and a tombstone together."""


def scenarios(count, first_seed):
    """So many scenarios of ``kvpoll.testing.strategies``, the same for the same seed."""
    drawn, topology = [], strategies.topologies(max_engines=2)

    @seed(first_seed)
    @settings(
        max_examples=count or 1,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(
        st.one_of(
            [strategies.scenarios(topology=topology, longest_s=each) for each in (0, LONGEST_S)]
        )
    )
    def collect(scenario):
        drawn.append(scenario)

    collect()
    return drawn[:count]


def swarm_topology(draw):
    topology = {"load_balance": draw.choice(["follow_bootstrap_room", "total_requests"])}
    for side in ("prefill", "decode"):
        topology[side] = {"dp": draw.choice([1, 2]), "count": draw.choice([1, 1, 2])}
    if draw.random() < 0.3:
        topology["scheduler"] = "direct"
    else:
        topology["prefill"] |= {"tp": draw.choice([1, 2]), "pp": draw.choice([1, 1, 2])}
        topology["decode"] |= {"tp": draw.choice([1, 2])}
        topology["mla"] = draw.random() < 0.2
    if draw.random() < 0.25:
        draft = {
            "optional": True,
            "last_stage": True,
            "on": draw.choice(["both", "prefill", "decode"]),
        }
        topology["groups"] = {"window": {"tokens": 2048}, "state": {"tokens": 1}, "draft": draft}
    if draw.random() < 0.25:  # a pool for two to six prompts
        topology[draw.choice(["prefill", "decode"])]["kv_pages"] = 50
    return topology


def swarm(number):
    """The cluster, traffic and faults of one swarm seed. Under an odd seed, traffic thins out and
    faults last long.
    """
    draw = random.Random(number)
    topology, tokens = (
        swarm_topology(draw),
        {"input_tokens": draw.choice([4000, 12000]), "output_tokens": draw.choice([8, 8, 100])},
    )
    times = [draw.uniform(0, BUSY_S) for _ in range(2 * BUSY_S)]
    scenario = {"title": f"swarm seed {number}", "format": 3, "seed": number, "topology": topology}
    scenario |= {"timing": {"hostile_s": BUSY_S}, "workload": {"kind": "requests", "requests": []}}
    faults = draw_swarm(number, read(scenario, load())).faults
    if number % 2:
        share = draw.choice([0.1, 0.3, 1.0])
        faults = [
            prolonged(draw, each, LONGEST_S) if draw.random() < share else each for each in faults
        ]
        until_s = scenario["timing"]["hostile_s"] = (
            max(BUSY_S, *(each.at_s + each.for_s for each in faults)) + 10
        )
        times += [BUSY_S * (until_s / BUSY_S) ** draw.random() for _ in range(10)]
    scenario["workload"]["requests"] = [
        {"at_s": round(at_s, 3), **tokens} for at_s in sorted(times)
    ]
    return scenario | {"fault": list(map(fault_entry, faults))}


def swarm_with_failovers(number):
    """The same. If it has two decode engines, one drains unannounced, and most routers fail over."""
    scenario = swarm(number)
    if scenario["topology"]["decode"]["count"] == 1:
        return scenario
    draw = random.Random(f"{number}/failovers")
    scenario["topology"] |= {"avoids_draining": False, "fails_over": draw.random() < 0.8}
    # The engine rejects legs only while this answer keeps it from exiting.
    long_answer = {"at_s": 0.0, "input_tokens": 512, "output_tokens": 500}
    scenario["workload"]["requests"].insert(0, long_answer)
    at_s = round(draw.uniform(1, BUSY_S / 2), 3)
    scenario["fault"].append({"kind": "drain", "target": "D0", "at_s": at_s, "for_s": 10})
    return scenario


def history_runs(count, first_seed):
    """So many histories of ``support.histories``, each in one deployment; None gives all."""
    cases = [
        (history, each) for history in histories() for each in DEPLOYMENTS if each.allows(history)
    ]
    random.Random(first_seed).shuffle(cases)
    return [("-".join((*history, *each)), (history, each), None) for history, each in cases[:count]]


def runs(generated, swarms, first_seed):
    cases = {
        f"scenario-{first_seed}-{number}": each
        for number, each in enumerate(scenarios(generated, first_seed))
    }
    cases |= {f"swarm-{number}": number for number in range(first_seed, first_seed + swarms)}
    return [(name, case, adapter) for name, case in cases.items() for adapter in ADAPTERS]


def wide_runs(mixed, outlasting, first_seed):
    """So many seeds of each kind of ``wide_swarm``."""
    return [
        (f"{draw.__name__}-{number}", partial(draw, number), None)
        for draw, count in ((wide_swarm.mixed, mixed), (wide_swarm.outlasting, outlasting))
        for number in range(first_seed, first_seed + count)
    ]


class Checked(NamedTuple):
    """report: the lines to print if the run has failed. waived: the known limits that it broke."""

    report: list[str]
    waived: set[str]
    case: object = None


def check(out, run, may_wait=False):
    name, case, adapter = run
    if isinstance(case, int):
        scenario = swarm_with_failovers(case)
    elif isinstance(case, tuple):
        scenario = scenario_of(*case)
    else:
        scenario = case() if callable(case) else case
    if not run_sample(scenario, adapter=adapter).violations:
        return Checked(report=[], waived=set())
    events = []  # Only these few runs pay for them.
    result = run_sample(scenario, adapter=adapter, events=events)
    if isinstance(case, tuple):
        found = beyond_history_limits(*case, events, may_wait)
    elif is_reused_room_misled(scenario, adapter, events):
        found = []
    else:
        found = beyond_quarantines(scenario, events)
    if not found:
        return Checked(report=[], waived=set(result.outcome.violations), case=case)
    path = out / f"{label(run)}.toml"
    path.write_text(write({"format": 3} | scenario | {"title": name}), encoding="utf-8")
    report = [
        f"kvpoll run {path} --adapter {adapter}" if adapter else f"kvpoll run {path}",
        *(f"  {problem}" for problem in found),
    ]
    return Checked(report=report, waived=set())


def summary(results):
    failed = sum(bool(result.report) for result in results)
    waived = [result.waived for result in results if result.waived]
    line = f"{failed + len(waived)} of {len(results)} runs broke an invariant"
    if not waived:
        return line
    counts = Counter(invariant for broken in waived for invariant in broken)
    details = ", ".join(f"{invariant} in {count}" for invariant, count in sorted(counts.items()))
    return (
        f"{line}: {failed} failed, and {len(waived)} are waived as known limits of rooms that are "
        f"reused without attempt numbers, or of a transport without a fence\nwaived: {with_names(details)}"
    )


def label(run):
    name, _, adapter = run
    return f"{name}-{adapter}" if adapter else name


def kept_runs(sample):
    """Return the runs that have ever failed. A scenario is stored, since generators change."""
    by_label = {}
    for path in sampling.KEPT.glob("*.toml"):
        scenario = tomllib.loads(path.read_text(encoding="utf-8"))
        adapter = path.stem.removeprefix(scenario["title"]).lstrip("-")
        by_label[path.stem] = (scenario["title"], scenario, adapter or None)
    # A history has waivers of its own, so it is not run from its file.
    by_label |= {label(run): run for run in history_runs(None, 0)}
    return [by_label[each] for each in sample.kept()]


def sampled_runs(sample):
    first_seed = sample.first_seed
    return [
        *runs(sample.count(SCENARIOS), sample.count(SWARMS), first_seed),
        *history_runs(sample.count(len(history_runs(None, 0))), first_seed),
        *wide_runs(sample.count(MIXED), sample.count(OUTLASTING), first_seed),
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--pin-waits",
        action="store_true",
        help="run only the histories, all of them, and record those in which a leg waits",
    )
    given, sample = sampling.parse(parser, "generated", SHARE)
    todo = history_runs(None, 0) if given.pin_waits else kept_runs(sample) + sampled_runs(sample)
    results = []
    checking = partial(check, sampling.KEPT, may_wait=given.pin_waits)
    for run, result in sample.results(checking, todo, at_once=10):
        results.append(result)
        if result.report:
            print("".join(f"\r{line}\n" for line in result.report), end="", flush=True)
            sample.keep(label(run))
    print(summary(results))
    if given.pin_waits:
        pin_waits({each.case for each in results if each.waived & WAITS})
    return int(any(result.report for result in results))


if __name__ == "__main__":
    sys.exit(main())
