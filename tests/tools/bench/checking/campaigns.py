"""The part ``campaigns``: seeds per second on Ray, beside local processes on the same cores.

Each seed is one minute of the scenario ``main`` with swarm faults. The time to start Ray's cluster
is reported separately, because a long campaign pays it only once.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from typing import Final

from tools.bench.rounds import Rounds
from tools.bench.rows import Row

from kvpoll.sim.campaigns.campaign import played
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.campaigns.ray_campaign import connected, played_on_ray
from kvpoll.sim.campaigns.seed_store import Record

SEEDS_PER_CORE: Final = 20
TITLE: Final = "campaign on Ray"
UNIT: Final = "x the local pool"
RATIO_MIN: Final = 0.8


def campaigns(rounds: Rounds) -> Iterator[Row]:
    """Yield the speed of the local processes, and Ray's as a multiple of it."""
    if find_spec("ray") is None:
        yield Row(TITLE, None, UNIT, least=RATIO_MIN, note="needs the ray extra")
        return
    prepared = prepare(Plan(minutes=1, faults="swarm"))
    cores = len(os.sched_getaffinity(0))
    seeds = range(SEEDS_PER_CORE * cores)
    start_times_s = []
    os.environ["RAY_ADDRESS"] = "local"  # Ray then starts a cluster, and joins no running one.

    def locally() -> float:
        return _seeds_per_s(played(prepared, seeds, cores))

    def on_ray() -> float:
        began_s = time.perf_counter()
        with connected(cores):
            start_times_s.append(time.perf_counter() - began_s)
            return _seeds_per_s(played_on_ray(prepared, seeds))

    speeds = rounds.medians({"local": locally, "Ray": on_ray})
    yield Row(f"campaign in local processes, {len(seeds)} seeds", speeds["local"], " seeds/s")
    start_s = min(start_times_s)
    note = f"{speeds['Ray']:.3g} seeds/s, after {start_s:.1f} s to start a private cluster"
    yield Row(TITLE, speeds["Ray"] / speeds["local"], UNIT, least=RATIO_MIN, note=note)


def _seeds_per_s(records: Iterable[Record]) -> float:
    """Time a campaign. It runs only while its records are being read."""
    began_s = time.perf_counter()
    verdicts = [record["verdict"] for record in records]
    assert "crashed" not in verdicts
    return len(verdicts) / (time.perf_counter() - began_s)
