"""Seeds per second of a campaign on Ray, beside the local process pool on the same cores."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from typing import Final

from tools.bench.measured import Rounds, Row

from kvpoll.sim.campaigns.campaign import Record, played
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.campaigns.ray_campaign import connected, played_on_ray

SEEDS_PER_CORE: Final = 20
WHAT: Final = "campaign on Ray"


def per_s(records: Iterable[Record]) -> float:
    began = time.perf_counter()
    verdicts = [record["verdict"] for record in records]
    assert "crashed" not in verdicts
    return len(verdicts) / (time.perf_counter() - began)


def campaigns(rounds: Rounds) -> Iterator[Row]:
    """One minute of `main` with swarm faults per seed. Ray's cluster is private, and starting it is
    timed apart.
    """
    if find_spec("ray") is None:
        yield Row(WHAT, None, "x the local pool", 0.8, "needs the ray extra")
        return
    prepared, cores = prepare(Plan(minutes=1, faults="swarm")), len(os.sched_getaffinity(0))
    seeds, starts_s = range(SEEDS_PER_CORE * cores), []
    os.environ["RAY_ADDRESS"] = "local"

    def on_ray() -> float:
        began = time.perf_counter()
        with connected(cores):
            starts_s.append(time.perf_counter() - began)
            return per_s(played_on_ray(prepared, seeds))

    found = rounds.medians({"local": lambda: per_s(played(prepared, seeds, cores)), "Ray": on_ray})
    yield Row(f"campaign in local processes, {len(seeds)} seeds", found["local"], " seeds/s")
    note = f"{found['Ray']:.3g} seeds/s, after {min(starts_s):.1f} s to start a private cluster"
    yield Row(WHAT, found["Ray"] / found["local"], "x the local pool", 0.8, note)
