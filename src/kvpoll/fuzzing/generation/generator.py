"""Draws cases from a seed.

They add what the sweep lacks: other lengths, pools, times and orders of threads, a second
disturbance, and a disturbance with several options.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.generation import interleavings
from kvpoll.fuzzing.generation.cache_steps import RandomCacheSteps
from kvpoll.fuzzing.generation.deployments import Deployments
from kvpoll.fuzzing.generation.steps import RandomSteps
from kvpoll.fuzzing.generation.values import Random
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster

CHOICE_COUNTS: Final = (0, 1, 1, 2, 2, 2, 3, 4)
"""How many choices of options a deployment gets."""

TINY_POOLS: Final = (5, 6)
"""Numbers of pages that the longest prompts do not fit into."""


def generate(seed: int, driver: type[Cluster] = Cluster) -> Iterator[Case]:
    """Yield cases without end, the same for the same seed and driver."""
    return itertools.chain.from_iterable(batches(seed, driver))


def batches(seed: int, driver: type[Cluster]) -> Iterator[list[Case]]:
    """Yield the same cases in batches, each of which has one topology and set-up."""
    rng = Random(seed)
    deployments = Deployments(driver)
    sources = step_sources(driver, rng)
    in_turn = itertools.cycle(sources)
    # The plain topology is listed twice, because its cases are the cheapest.
    small = rng.rounds([deployments.plain, *deployments.small])
    large = rng.rounds(deployments.large or deployments.small)
    for topologies in itertools.cycle((small, small, large)):
        base = next(topologies)
        if not issubclass(driver, EngineCluster):
            yield [next(in_turn).case(base)]
            continue
        base = _with_random_setup(driver, deployments, base, rng)
        ranks = max(2, len(base.topology.nodes()) - 1)
        cases = [next(in_turn).case(base) for _ in range(max(1, 2 * driver.batch // ranks))]
        yield [sources[-1].traffic(base), *interleavings.with_repeats(cases, rng)]


def step_sources(driver: type[Cluster], rng: Random) -> list[RandomSteps]:
    """Return what draws the steps for a driver's transfers, and for its caches."""
    sources = []
    if not driver.is_cache:
        sources.append(RandomSteps(driver, rng))
    if driver.cache_faults:
        sources.append(RandomCacheSteps(driver, rng))
    return sources


def _with_random_setup(
    driver: type[EngineCluster], deployments: Deployments, base: Case, rng: Random
) -> Case:
    """Draw pools and options. What the driver does not accept is left out."""
    setup = replace(
        base.setup,
        prefill_pages=rng.pick(10, 14, 24, 40),
        decode_pages=rng.pick(10, 10, 14, 24),
        slots=rng.pick(1, 2, 4, 4, 8),
    )
    if driver.has_limits and rng.chance(0.15):
        side = rng.choice(base.topology.sides)
        setup = replace(setup, **{f"{side}_pages": rng.choice(TINY_POOLS)})
    if driver.accepts_setup(base.topology, setup):
        base = replace(base, setup=setup)
    # A newer engine may accept what the known releases refuse.
    tries_conflicts = rng.chance(0.05)
    for _ in range(rng.choice(CHOICE_COUNTS) if deployments.groups else 0):
        choice = rng.choice(rng.choice(deployments.groups))
        base = deployments.build(base, [choice], tries_conflicts) or base
    return base
