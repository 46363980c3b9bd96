"""Draws cases from a seed."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.generation import interleavings
from kvpoll.fuzzing.generation.cache_steps import CacheDraw
from kvpoll.fuzzing.generation.deployments import Deployments
from kvpoll.fuzzing.generation.steps import Draw
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster


def generate(seed: int, driver: type[Cluster] = Cluster) -> Iterator[Case]:
    """An endless stream of cases, the same for the same seed and driver."""
    return itertools.chain.from_iterable(batches(seed, driver))


def draws_for(driver: type[Cluster], order: random.Random) -> list[Draw]:
    """What draws the steps for a driver's transfers, and for its caches."""
    kinds = [Draw] * (not driver.is_cache) + [CacheDraw] * bool(driver.cache_faults)
    return [kind(driver, order) for kind in kinds]


def batches(seed: int, driver: type[Cluster]) -> Iterator[list[Case]]:
    """The same stream, in runs of cases that have one topology and set-up."""
    order = random.Random(seed)
    deployments = Deployments(driver, order)
    draws = draws_for(driver, order)
    turns = itertools.cycle(draws)
    while True:
        if not issubclass(driver, EngineCluster):
            yield [next(turns).case(deployments.without_setup())]
            continue
        base = deployments.small()
        count = 2 * driver.batch // max(2, len(base.topology.nodes()) - 1)
        yield interleavings.with_repeats([next(turns).case(base) for _ in range(count)], order)
        for base in (deployments.varied(), deployments.varied()):
            count = 4 if base.topology.second or driver.cache_faults else 1
            yield [draws[-1].traffic(base), *(next(turns).case(base) for _ in range(count))]
