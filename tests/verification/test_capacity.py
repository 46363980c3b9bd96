"""Without a fault, any cluster serves the requests that its topology can hold at once (L8)."""

from __future__ import annotations

import random

import pytest
from support.markers import quick

from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source

SMALL = (1, 1, 2, 4)
MANY = (16, 32, 64, 256)


def side(rng: random.Random) -> str:
    """Draw the sizes and the pool of prefill or decode."""
    return f"""
count = {rng.choice((1, 2))}
dp = {rng.choice((1, 2))}
tp = {rng.choice(SMALL)}
kv_pages = {rng.choice(MANY)}"""


def cluster(rng: random.Random) -> str:
    """Any sizes, pools and speeds."""
    prefill = side(rng)
    decode = side(rng)
    return f"""
title = "drawn"
[topology]
jitter = {rng.choice((0, 1, 5))}
latency_s = {rng.choice((0.0002, 0.01))}
[topology.prefill]
pp = {rng.choice(SMALL)}
tokens_per_s = {rng.choice((80_000, 2000, 500))}
{prefill}
[topology.decode]
rows = {rng.choice((4, 16, 256))}
{decode}
[workload]
kind = "synthetic"
[timing]
hostile_s = 200
"""


def bursts(rng: random.Random, longest: int) -> list[Arrival]:
    """Some requests at once, and some time later again."""
    found = []
    t = 1.0
    for _ in range(rng.randint(1, 6)):
        found += [
            Arrival(t, rng.randint(1, longest), rng.choice((1, 16, 300)))
            for _ in range(rng.randint(1, 12))
        ]
        t += rng.uniform(0.1, 30)
    return found


@pytest.mark.parametrize("seed", quick(range(20), *range(8)))
def test_what_fits_is_served(seed: int) -> None:
    rng = random.Random(seed)
    protocol = load()
    scenario = parse_scenario(Source("drawn.toml", cluster(rng)), protocol, "drawn")
    topology = scenario.topology
    pages = min(topology.prefill.kv_pages, topology.decode.kv_pages)
    arrivals = bursts(rng, pages * topology.page_tokens // rng.choice((1, 2, 4, 8)))
    outcome = Run(protocol, scenario, protocol.profile("reference"), seed, arrivals=arrivals)()
    assert outcome.violations == {}
    assert outcome.succeeded > 0
    assert outcome.causes.keys() <= {"admission_timeout", "waiting_timeout"}  # of what did not fit
