"""Hunts for a violation: runs trials (``hunt_trials.py``) until the first one breaks."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from typing import Final

from kvpoll.sim.campaigns.behaviour import ViolationKey
from kvpoll.sim.campaigns.campaign import played, record_or_crash
from kvpoll.sim.campaigns.hunt_trials import GROWTH, top_level
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.ray_campaign import played_on_ray
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE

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
    With a baseline, a violation counts only if that shows it in none of the seeds.

    * jobs: the number of processes. None is all that Ray has, or else this process alone.
    * stored: the records of seeds that need not run again.
    * store: is given each new record as soon as its seed has ended.
    """
    ended = dict(stored)
    baseline = _Baseline(prepared.baseline, seeds, jobs, backend) if prepared.baseline else None
    records: Generator[Record] | None = None
    try:
        for index, seed in enumerate(seeds):
            while seed not in ended:
                if records is None:
                    missing = [each for each in seeds[index:] if each not in ended]
                    records = played_anywhere(prepared, missing, jobs, backend)
                record = next(records)
                ended[record["seed"]] = record
                store(record)
            record = _narrowed(ended[seed], prepared, baseline)
            if baseline and record["verdict"] == "breaks":
                if records is not None:  # The baseline needs the processes.
                    records.close()
                    records = None
                crash = baseline.look_for(seed, record["violations"])
                record = crash or _narrowed(ended[seed], prepared, baseline)
            yield record
            if record["verdict"] != "holds":
                return
    finally:
        if records is not None:
            records.close()


class _Baseline:
    """Runs as many seeds of the baseline as it takes to tell whether a violation is new.

    shown: the violations of those that have run.
    """

    def __init__(
        self, prepared: Prepared, seeds: Sequence[int], jobs: int | None, backend: str
    ) -> None:
        self.shown: set[ViolationKey] = set()
        self._prepared = prepared
        self._unplayed = dict.fromkeys(seeds)
        self._jobs = jobs
        self._backend = backend

    def look_for(self, seed: int, violations: Sequence[Record]) -> Record | None:
        """Stop when all of these violations of a seed are shown. Return a seed that has crashed."""
        wanted = set(map(ViolationKey.of_json, violations))
        crash = self._play([seed], wanted)
        # The reference is known to keep the built-in invariants, so no other seed would show them.
        is_reference = self._prepared.profile.name == REFERENCE
        if crash or (is_reference and all(key.invariant in INVARIANTS for key in wanted)):
            return crash
        return self._play(list(self._unplayed), wanted)

    def _play(self, seeds: Sequence[int], wanted: set[ViolationKey]) -> Record | None:
        seeds = [seed for seed in seeds if seed in self._unplayed]
        if not seeds or wanted <= self.shown:
            return None
        with closing(played_anywhere(self._prepared, seeds, self._jobs, self._backend)) as records:
            for record in records:
                if record["verdict"] == CRASHED:
                    return record
                del self._unplayed[record["seed"]]
                self.shown.update(map(ViolationKey.of_json, record["behaviour"]["violations"]))
                if wanted <= self.shown:
                    break
        return None


def _narrowed(record: Record, prepared: Prepared, baseline: _Baseline | None) -> Record:
    """Move the violations that do not end this hunt to the key "passed"."""
    hunted = prepared.plan.hunted
    if record["verdict"] == CRASHED or not (baseline or hunted):
        return record
    counted, passed = [], []
    for violation in record.get("behaviour", record)["violations"]:
        is_shown = baseline is not None and ViolationKey.of_json(violation) in baseline.shown
        if is_shown or (hunted and violation["invariant"] not in hunted):
            passed.append(violation)
        else:
            counted.append(violation)
    verdict = "breaks" if counted else "holds"
    return record | {"verdict": verdict, "violations": counted, "passed": passed}


def played_anywhere(
    prepared: Prepared, seeds: Sequence[int], jobs: int | None, backend: str
) -> Generator[Record]:
    """Yield the record of each seed when it has ended. ``jobs`` is as for ``until_first``."""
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
