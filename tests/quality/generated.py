"""Run generated scenarios and swarm seeds with each adapter's settings; exit status 1 if any invariant breaks.

`make generated` runs 2,000 scenarios and 1,000 seeds per adapter. The arguments are those two numbers.
"""

import multiprocessing
import random
import sys

from hypothesis import HealthCheck, Phase, given, seed, settings

from kvpoll import sim
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.testing import strategies


def scenarios(count):
    """So many scenarios of ``kvpoll.testing.strategies``, always the same."""
    drawn = []

    @seed(0)
    @settings(max_examples=count, database=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    @given(strategies.scenarios(topology=strategies.topologies(max_engines=2)))
    def collect(scenario):
        drawn.append(scenario)

    collect()
    return drawn


def swarm_cluster(number):
    """The cluster and the traffic of one swarm seed."""
    draw = random.Random(number)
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
        draft = {"optional": True, "last_stage": True, "on": draw.choice(["both", "prefill", "decode"])}
        topology["groups"] = {"window": {"tokens": 2048}, "state": {"tokens": 1}, "draft": draft}
    workload = {"kind": "poisson", "rate_per_s": 2, "input_tokens": draw.choice([4000, 12000]), "output_tokens": 8}
    return {"title": "a swarm seed", "topology": topology, "timing": {"hostile_s": 15}, "workload": workload}


def runs(generated, swarms):
    drawn = scenarios(generated)
    for adapter in ADAPTERS:
        yield from ((f"scenario {number}", each, {"adapter": adapter}) for number, each in enumerate(drawn))
        for number in range(swarms):
            yield f"swarm {number}", swarm_cluster(number), {"adapter": adapter, "faults": "swarm", "seed": number}


def violations(run):
    name, scenario, options = run
    found = sim.run(scenario, **options).violations
    return [f"{name} as {options['adapter']}: {each.invariant} on {each.node}: {each.text}" for each in found]


def main(generated="2000", swarms="1000"):
    todo, broken = list(runs(int(generated), int(swarms))), 0
    with multiprocessing.get_context("fork").Pool() as pool:
        for done, found in enumerate(pool.imap_unordered(violations, todo, 10), 1):
            broken += bool(found)
            print("".join(f"\r{line}\n" for line in found), end="", flush=True)
            print(f"\r{done} of {len(todo)}", end="", file=sys.stderr)
    print(f"\n{broken} of {len(todo)} runs broke an invariant")
    return int(broken > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
