"""Hunts for a violation: runs trials (``hunt_trials.py``) until the first one breaks."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from typing import Final

from kvpoll.sim.campaigns.campaign import played, record_or_crash
from kvpoll.sim.campaigns.hunt_trials import GROWTH, top_level
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.ray_campaign import played_on_ray
from kvpoll.sim.campaigns.seed_store import Record

SEEDS_MIN: Final = 256
"""A hunt has at least this many seeds, unless the user gives their number."""

SHRINKING_S: Final = 120.0
"""A hunt shrinks its violation for at most this long. `kvpoll shrink` can go on from its file."""

BACKENDS: Final = ("local", "ray")


def default_seeds(prepared: Prepared) -> int:
    """Return a number of seeds among which one has the whole load, wherever they begin."""
    return max(SEEDS_MIN, int(GROWTH ** top_level(len(prepared.whole_load))))


def until_first(
    prepared: Prepared,
    seeds: Sequence[int],
    jobs: int | None,
    backend: str,
    stored: Mapping[int, Record],
    store: Callable[[Record], None],
) -> Generator[Record]:
    """Yield the record of each seed in order, up to the first that does not hold.

    A seed that ends early waits for those before it, so the result does not depend on ``jobs``.

    * jobs: the number of processes. None is all that Ray has, or else this process alone.
    * stored: the records of seeds that need not run again.
    * store: is given each new record as soon as its seed has ended.
    """
    ended = dict(stored)
    missing = [seed for seed in seeds if seed not in ended]
    with closing(_played(prepared, missing, jobs, backend)) as records:
        for seed in seeds:
            while seed not in ended:
                record = next(records)
                ended[record["seed"]] = record
                store(record)
            yield ended[seed]
            if ended[seed]["verdict"] != "holds":
                return


def _played(
    prepared: Prepared, seeds: Sequence[int], jobs: int | None, backend: str
) -> Generator[Record]:
    if backend == "ray":
        return played_on_ray(prepared, seeds, jobs)
    if jobs is None:
        return _played_here(prepared, seeds)
    return played(prepared, seeds, min(jobs, len(seeds)))


def _played_here(prepared: Prepared, seeds: Sequence[int]) -> Generator[Record]:
    for seed in seeds:
        record = record_or_crash(prepared, seed)
        if record.get("interrupted"):
            raise KeyboardInterrupt
        yield record
