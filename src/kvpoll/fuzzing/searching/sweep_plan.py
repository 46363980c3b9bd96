"""Hands out the cases of the sweep in batches, and counts what has become of them."""

from __future__ import annotations

import itertools
import math
from collections import deque
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import ARMED_FAULTS, Case, Fault
from kvpoll.fuzzing.generation.sweep import Sweep
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.searching.report import SweptStage

BATCH_CASES: Final = 8
"""Enough to be worth a start of the engines, and few enough for all jobs to share a deployment."""

Batches = deque[tuple[SweptStage, list[Case]]]


class SweepPlan:
    """The sweep of one search. limit: the most cases to hand out."""

    def __init__(self, limit: float) -> None:
        self.progress: list[SweptStage] = []
        self._limit = limit
        self._sweep: Sweep | None = None
        # The cases that replace a failed one join the first queue, so they do not wait for all.
        self._first: Batches = deque()
        self._wide: Batches = deque()
        self._running: dict[object, SweptStage] = {}

    def begin(self, sweep: Sweep) -> None:
        """Queue all stages. Until then there are no cases."""
        self._sweep = sweep
        for batches, stages in ((self._first, sweep.first_stages), (self._wide, sweep.wide_stages)):
            for title, cases in stages:
                self.progress.append(SweptStage(title=title, cases=0))
                _queue(batches, self.progress[-1], cases)

    @property
    def has_cases(self) -> bool:
        """Whether ``take`` has a batch."""
        return bool(self._first or self._wide) and self._limit >= 1

    def take(self, job: object) -> list[Case]:
        """Return the next batch, which this job runs."""
        stage, batch = (self._first or self._wide).popleft()
        self._running[job] = stage
        batch = batch[: int(min(len(batch), self._limit))]
        self._limit -= len(batch)
        return batch

    def note(self, job: object, case: Case, run: Run) -> None:
        """Count a case that a job has run, if it is the sweep's."""
        if stage := self._running.get(job):
            stage.played += 1
            kinds = {step.kind for step in case.steps if isinstance(step, Fault)}
            if not kinds.intersection(ARMED_FAULTS) <= run.fired:
                stage.unfired += 1
            if run.violations:
                _queue(self._first, stage, self._smaller_than(case))

    def note_refused(self, job: object, cases: list[Case]) -> None:
        """Count or replace the cases that a job could not run, if they are the sweep's."""
        if stage := self._running.get(job):
            for case in cases:
                if smaller := self._smaller_than(case):
                    stage.cases -= 1
                    _queue(self._first, stage, smaller)
                else:
                    stage.refused += 1

    def release(self, job: object) -> None:
        """Note that a job has ended its task."""
        self._running.pop(job, None)

    def _smaller_than(self, case: Case) -> list[Case]:
        # Which of them came within a limit would depend on the order in which the jobs finish.
        return self._sweep.smaller_than(case) if self._sweep and self._limit == math.inf else []


def _queue(batches: Batches, stage: SweptStage, cases: list[Case]) -> None:
    stage.cases += len(cases)
    for _, group in itertools.groupby(cases, _engines):
        while batch := list(itertools.islice(group, BATCH_CASES)):
            batches.append((stage, batch))


def _engines(case: Case) -> object:
    """Return what the cases of a batch have in common. If it is refused, all of them are."""
    return replace(case.topology, router_cancels=True), case.setup
