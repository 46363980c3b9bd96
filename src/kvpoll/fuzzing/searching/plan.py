"""Decides which batch of cases runs next: stored ones, generated ones, or mutants.

A batch depends only on the results of those that are ``lag`` or more before it. So the order in
which the jobs finish changes no case.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case, deployment
from kvpoll.fuzzing.generation.deployments import Deployments
from kvpoll.fuzzing.generation.generator import batches, draws_for
from kvpoll.fuzzing.generation.mutation import Mutator
from kvpoll.fuzzing.guidance.corpus import Corpus, Entry
from kvpoll.fuzzing.guidance.scope import Scope
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.refusals import obstacle

LAG_MIN: Final = 4
MOVED, MUTANTS = 2, 8
"""So many kept cases also run in each generated deployment, and so many mutants then follow in a
kept deployment.
"""

FIRST_GENERATED: Final = 40
"""Mutation begins after so many cases, which try each kind of disturbance about once."""


class Plan:
    """scope: the code whose coverage chooses the parents. Without one, all cases are generated.

    stored: the corpus of an earlier search, which gets up to half of the cases until all of it has
    run.
    """

    def __init__(
        self,
        driver: type[Cluster],
        seed: int,
        scope: Scope | None = None,
        lag: int = 0,
        stored: Iterable[Case] = (),
    ) -> None:
        order = random.Random(f"mutants {seed}")
        self._driver, self._is_guided, self._lag = driver, scope is not None, max(lag, LAG_MIN)
        self._corpus = Corpus(order, (scope or Scope()).connector)
        self._mutator = Mutator(draws_for(driver, order), order)
        # until they have run
        self._stored = dict.fromkeys(replace(each, given=driver.given) for each in stored)
        self._batches = self._mix(self._new(seed), self._old(Deployments(driver, order)))
        self._results: dict[int, list[Entry]] = {}  # by batch, until they are in the corpus
        self._running: dict[object, int] = {}
        self._taken = self._cases = 0

    @property
    def is_ready(self) -> bool:
        """Whether the results that the next batch depends on are complete."""
        return not self._is_guided or all(
            number > self._taken - self._lag for number in self._running.values()
        )

    def take(self, job: object) -> list[Case]:
        """The next batch, which this job runs."""
        self._learn(self._results.pop(self._taken - self._lag, ()))
        batch = next(self._batches)
        self._running[job], self._results[self._taken] = self._taken, []
        self._taken, self._cases = self._taken + 1, self._cases + len(batch)
        return batch

    def note(self, job: object, case: Case, run: Run) -> None:
        """A job has run a case of its batch."""
        if self._is_guided:
            self._results[self._running[job]].append(Entry(case, run.trail, bool(run.violations)))

    def release(self, job: object) -> None:
        """A job has ended its batch, if it had one."""
        self._running.pop(job, None)

    def kept(self, is_final: bool) -> list[Case]:
        """The corpus to store. It begins with the stored cases that have not run, so the next
        search runs them.
        """
        while is_final and self._results:
            self._learn(self._results.pop(min(self._results)))
        return [*self._stored, *self._corpus.cases()]

    def _learn(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._stored.pop(entry.case, None)
            self._corpus.add(entry)

    def _mix(self, new: Iterator[list[Case]], old: Iterable[list[Case]]) -> Iterator[list[Case]]:
        replayed = 0
        for batch in old:
            while 2 * replayed > self._cases:
                yield next(new)
            replayed += len(batch)
            yield batch
        yield from new

    def _old(self, deployments: Deployments) -> Iterable[list[Case]]:
        """A batch would take a second case with the same steps for a repeat that it may replace."""
        groups, seen = dict[tuple[Case, int], list[Case]](), Counter[object]()
        for case in self._runnable(filter(deployments.follows_flags, self._stored)):
            seen[key := (deployment(case), case.steps)] += 1
            groups.setdefault((key[0], seen[key]), []).append(case)
        return groups.values()

    def _new(self, seed: int) -> Iterator[list[Case]]:
        corpus, mutator = self._corpus, self._mutator
        for batch in batches(seed, self._driver):
            if not corpus or self._cases < FIRST_GENERATED:
                yield batch
                continue
            yield batch + self._runnable(
                mutator.move(corpus.choose(), batch[0]) for _ in range(MOVED)
            )
            first = corpus.choose()
            others = map(corpus.choose, itertools.repeat(first.entry.case, MUTANTS - 1))
            if mutants := self._runnable(map(mutator.mutate, (first, *others))):
                yield mutants

    def _runnable(self, cases: Iterable[Case]) -> list[Case]:
        return [each for each in dict.fromkeys(cases) if not obstacle(self._driver, each)]
