"""Decides which batch follows the sweep: random cases or, with a corpus, stored ones and mutants.

A batch depends only on the results of those that are ``lag`` or more before it. So the order in
which the jobs finish changes no case.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case, deployment
from kvpoll.fuzzing.generation.deployments import Deployments
from kvpoll.fuzzing.generation.generator import batches, step_sources
from kvpoll.fuzzing.generation.mutation import Mutator
from kvpoll.fuzzing.generation.values import Random
from kvpoll.fuzzing.guidance.corpus import Corpus, Entry
from kvpoll.fuzzing.guidance.scope import Scope
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.refusals import obstacle

LAG_MIN: Final = 4

MOVED: Final = 2
"""The kept cases that also run in the deployment of each random batch."""

MUTANTS: Final = 8
"""The mutants that follow each random batch, all in one kept deployment."""

FIRST_GENERATED: Final = 40
"""The cases before the first mutant. They try each kind of disturbance about once."""


class Plan:
    """An endless supply of batches.

    * scope: the code whose coverage chooses the cases to mutate. Without one, all are random.
    * stored: the corpus of an earlier search. It gets half of the cases until all of it has run.
    """

    def __init__(
        self,
        driver: type[Cluster],
        seed: int,
        scope: Scope | None = None,
        lag: int = 0,
        stored: Iterable[Case] = (),
    ) -> None:
        rng = Random(f"mutants {seed}")
        self.is_guided = scope is not None
        self._driver = driver
        self._lag = max(lag, LAG_MIN)
        self._corpus = Corpus(rng, scope.connector if scope else ())
        self._mutator = Mutator(step_sources(driver, rng), rng)
        self._unplayed = dict.fromkeys(replace(case, given=driver.given) for case in stored)
        self._batches = self._alternate(self._new_batches(seed), self._stored_batches())
        self._batches_taken = 0
        self._cases_taken = 0
        # The number of each job's batch, and each batch's results until they enter the corpus.
        self._running: dict[object, int] = {}
        self._results: dict[int, list[Entry]] = {}

    @property
    def is_ready(self) -> bool:
        """Whether the results that the next batch depends on are complete."""
        needed = self._batches_taken - self._lag
        return not self.is_guided or all(number > needed for number in self._running.values())

    def take(self, job: object) -> list[Case]:
        """Return the next batch, which this job runs."""
        number = self._batches_taken
        self._learn(self._results.pop(number - self._lag, ()))
        batch = next(self._batches)
        self._running[job] = number
        self._results[number] = []
        self._batches_taken += 1
        self._cases_taken += len(batch)
        return batch

    def note(self, job: object, case: Case, run: Run) -> None:
        """Keep the result of a case that a job has run, if it is this plan's."""
        if self.is_guided and job in self._running:
            entry = Entry(case=case, trail=run.trail, violates=bool(run.violations))
            self._results[self._running[job]].append(entry)

    def release(self, job: object) -> None:
        """Note that a job has ended its task."""
        self._running.pop(job, None)

    def kept(self, is_final: bool) -> list[Case]:
        """Return the corpus to store. It begins with the cases that have not run."""
        while is_final and self._results:
            self._learn(self._results.pop(min(self._results)))
        return [*self._unplayed, *self._corpus.cases()]

    def _learn(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._unplayed.pop(entry.case, None)
            self._corpus.add(entry)

    def _alternate(
        self, new: Iterator[list[Case]], stored: Iterable[list[Case]]
    ) -> Iterator[list[Case]]:
        replayed = 0
        for batch in stored:
            while 2 * replayed > self._cases_taken:
                yield next(new)
            replayed += len(batch)
            yield batch
        yield from new

    def _stored_batches(self) -> Iterable[list[Case]]:
        follows_flags = Deployments(self._driver).follows_flags
        grouped: dict[tuple[Case, int], list[Case]] = {}
        occurrences: Counter[object] = Counter()
        for case in self._runnable(filter(follows_flags, self._unplayed)):
            # In one batch, a second case with the same steps would count as a repeat.
            base = deployment(case)
            occurrences[base, case.steps] += 1
            grouped.setdefault((base, occurrences[base, case.steps]), []).append(case)
        return grouped.values()

    def _new_batches(self, seed: int) -> Iterator[list[Case]]:
        corpus = self._corpus
        for batch in batches(seed, self._driver):
            if not corpus or self._cases_taken < FIRST_GENERATED:
                yield batch
                continue
            moved = (self._mutator.move(corpus.choose(), batch[0]) for _ in range(MOVED))
            yield batch + self._runnable(moved)
            first = corpus.choose()
            others = [corpus.choose(beside=first.entry.case) for _ in range(MUTANTS - 1)]
            if mutants := self._runnable(map(self._mutator.mutate, (first, *others))):
                yield mutants

    def _runnable(self, cases: Iterable[Case]) -> list[Case]:
        return [case for case in dict.fromkeys(cases) if not obstacle(self._driver, case)]
