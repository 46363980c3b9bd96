"""Without a fault nothing fails: any cluster serves what its topology says that it can hold at once
(L8).
"""

from __future__ import annotations

import random

import pytest
from support.markers import quick

from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source

SMALL, MANY = (1, 1, 2, 4), (16, 32, 64, 256)


def cluster(rng: random.Random) -> str:
    """Any sizes, pools and speeds."""
    side = "count = {}\ndp = {}\ntp = {}\nkv_pages = {}\n"
    drawn = [side.format(*map(rng.choice, ((1, 2), (1, 2), SMALL, MANY))) for _ in range(2)]
    return f"""
title = "drawn"
[topology]
jitter = {rng.choice((0, 1, 5))}
latency_s = {rng.choice((0.0002, 0.01))}
[topology.prefill]
pp = {rng.choice(SMALL)}
tokens_per_s = {rng.choice((80_000, 2000, 500))}
{drawn[0]}
[topology.decode]
rows = {rng.choice((4, 16, 256))}
{drawn[1]}
[workload]
kind = "synthetic"
[timing]
hostile_s = 200
"""


def bursts(rng: random.Random, longest: int) -> list[Arrival]:
    """Some requests at once, and some time later again."""
    found, t = [], 1.0
    for _ in range(rng.randint(1, 6)):
        found += [
            Arrival(t, rng.randint(1, longest), rng.choice((1, 16, 300)))
            for _ in range(rng.randint(1, 12))
        ]
        t += rng.uniform(0.1, 30)
    return found


@pytest.mark.parametrize("seed", quick(range(20), *range(8)))
def test_what_fits_is_served(seed: int) -> None:
    rng, protocol = random.Random(seed), load()
    scenario = parse_scenario(Source("drawn.toml", cluster(rng)), protocol, "drawn")
    topology = scenario.topology
    pages = min(topology.prefill.kv_pages, topology.decode.kv_pages)
    arrivals = bursts(rng, pages * topology.page_tokens // rng.choice((1, 2, 4, 8)))
    outcome = Run(protocol, scenario, protocol.profile("reference"), seed, arrivals=arrivals)()
    assert outcome.violations == {}
    assert outcome.succeeded > 0
    assert outcome.causes.keys() <= {"admission_timeout", "waiting_timeout"}  # of what did not fit
