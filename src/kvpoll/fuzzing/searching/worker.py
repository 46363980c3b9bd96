"""One process of a search. It runs batches of cases, and shrinks those that fail."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import THREAD_HOLD, Case, late_starts
from kvpoll.fuzzing.findings.causes import causes_of
from kvpoll.fuzzing.findings.symptoms import symptoms
from kvpoll.fuzzing.generation.deployments import plain
from kvpoll.fuzzing.generation.disturbances import REQUEST, Healthy, healthy_request
from kvpoll.fuzzing.generation.holds import scripts_with_holds
from kvpoll.fuzzing.generation.interleavings import Batch
from kvpoll.fuzzing.generation.shrinker import as_it_ran, shrink
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.refusals import Explainer, is_expected
from kvpoll.fuzzing.playing.runner import Runner
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.fuzzing.searching.tasks import (
    Answer,
    Confirm,
    Confirmed,
    Explore,
    Idle,
    Played,
    Refused,
    Result,
    Shrink,
    Shrunk,
    Started,
    Suspect,
    Task,
)
from kvpoll.fuzzing.system import namespace
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WritePosted

LATER_S: Final = 5.0
"""A simpler case is cut off so long after the time of the violation that it is to show."""


def serve(
    driver: type[Cluster], end_t: float, cases: float, tasks: Iterable[Task]
) -> Iterator[Answer]:
    """Be a worker's process. cases: about how many the whole search runs."""
    # Cases use fixed ports, so each worker needs a network of its own.
    namespace.enter()
    worker = Worker(driver, Runner(driver, cases=cases), end_t)
    yield worker.answer(worker.start())
    yield worker.answer(Idle())
    for task in tasks:
        yield from map(worker.answer, worker.perform(task))
        yield worker.answer(Idle())


class Worker:
    """Performs tasks. After ``end_t`` on the monotonic clock, it only completes a finding."""

    def __init__(self, driver: type[Cluster], runner: Runner, end_t: float = math.inf) -> None:
        self._driver = driver
        self._is_engine = issubclass(driver, EngineCluster)
        self._runner = runner
        self._explainer = Explainer(driver, runner.refusal)
        self._end_t = end_t
        self._runs = 0

    def answer(self, result: Result) -> Answer:
        """Add what this worker has used to a result."""
        return Answer(result=result, runs=self._runs, cpu_s=self._runner.cpu_s)

    def start(self) -> Started:
        """Serve one healthy request. Raises BadInput if the tested code cannot."""
        # Without schedulers, the probe that follows every case is as good as any request.
        case = replace(plain(self._driver), steps=(REQUEST,) if self._is_engine else ())
        run = self._trace(case)
        self._check_set_up(run)
        healthy = healthy_request(case, run) if self._is_engine else Healthy()
        if THREAD_HOLD in self._driver.faults and not self._driver.is_cache:
            healthy = healthy._replace(holds=list(scripts_with_holds(case, self._trace)))
        return Started(warm_ups=[*self._runner.warmed, (case, run)], healthy=healthy)

    def perform(self, task: Task) -> Iterator[Result]:
        """Yield the results of a task as they come."""
        match task:
            case Explore():
                yield from self._explore(task.cases)
            case Shrink():
                yield self._shrink(task)
            case Confirm() if self._is_regression(task.suspect):
                yield Confirmed(task.suspect)

    def _trace(self, case: Case) -> Run:
        """Play a case, and keep its events and evidence even if nothing breaks."""
        self._runs += 1
        return self._runner.play(case)

    def _play(self, case: Case, end_t: float = math.inf) -> Run:
        self._runs += 1
        return self._runner.play(case, is_traced=False, end_t=end_t)

    def _check_set_up(self, run: Run) -> None:
        """Raise BadInput if a plain request transfers nothing. A search would then mean nothing."""
        has_posted = any(isinstance(event, WritePosted) for event in run.events)
        if run.violations and (has_posted or run.evidence.missed):
            # The connector is at work, so this violation is a finding.
            return
        for violated in run.violations:
            if violated.invariant in ("L8", "L4", "S10"):
                raise BadInput(
                    f"a request fails without any fault: {violated.node}: {violated.text}"
                )
        if not run.has_loaded and not self._driver.is_cache:
            raise BadInput(
                "no KV was transferred: decode computed a plain request's prompt itself; read its "
                "output with --log FILE. A cache, or a connector with a proxy of its own, "
                "must be declared: see docs/fuzz-reference.md"
            )

    def _explore(self, cases: list[Case]) -> Iterator[Played | Refused]:
        # In a late start, a refused deployment would look like a crash. So those cases come last.
        cases = sorted(cases, key=lambda case: bool(late_starts(case)))
        batch = Batch(cases)
        for index, case in enumerate(batch):
            if time.monotonic() >= self._end_t:
                return
            try:
                run = self._play(case)
            except BadInput as error:
                yield Refused(
                    cases=cases[index:],
                    refusal=self._explainer.explain(case, Refusal.of(error)),
                    is_expected=is_expected(self._driver, case, str(error)),
                )
                return
            batch.overlaps[case] = run.overlaps
            yield Played(case, run)

    def _is_regression(self, suspect: Suspect) -> bool:
        """A harmless edit can move a known race into another case, but only in some orders."""
        for offset in (1, 2):
            case = replace(suspect.case, interleaving=suspect.case.interleaving + offset)
            if suspect.cause.key not in causes_of(case, self._play(case)):
                return False
        return True

    def _shrink(self, task: Shrink) -> Shrunk:
        first = task.suspect
        best = first
        violated = next(each for each in first.run.violations if first.cause.key in symptoms(each))
        cut_t = violated.t + LATER_S if violated.t else math.inf
        # Real processes are so slow that a limit would leave every finding unshrunk.
        end_cpu_s = self._runner.cpu_s + task.limit_cpu_s if self._is_engine else math.inf

        def is_out_of_time() -> bool:
            return time.monotonic() >= self._end_t or self._runner.cpu_s > end_cpu_s

        def fails(candidate: Case) -> bool:
            nonlocal best
            is_known = task.known and task.known.entry_for(best.cause, best.run)
            if is_known or best.repeats(task.found, task.known) or is_out_of_time():
                return False
            shown = self._reproduce(first, candidate, cut_t)
            best = shown or best
            return shown is not None

        trimmed = as_it_ran(first.case, first.run.fired, first.run.evidence.hit_calls)
        start = trimmed if trimmed != first.case and fails(trimmed) else first.case
        smallest = shrink(start, fails, room=violated.pair[0] if violated.pair else None)
        is_minimal = not is_out_of_time()
        # The finding needs a run that was not cut off. Real processes may need a second attempt.
        if whole := self._reproduce(first, smallest) or self._reproduce(first, smallest):
            return Shrunk(whole, is_minimal=is_minimal)
        return Shrunk(first, is_minimal=False, is_repeatable=smallest != first.case)

    def _reproduce(self, suspect: Suspect, case: Case, end_t: float = math.inf) -> Suspect | None:
        """Run a case, and return its violation with the suspect's cause, if it has one."""
        try:
            run = self._play(case, end_t)
        except BadInput:
            return None
        cause = causes_of(case, run).get(suspect.cause.key)
        if cause is None or not cause.is_same(suspect.cause):
            return None
        if cause.follows and not suspect.cause.follows:
            # Here it is only the effect of another violation.
            return None
        return Suspect(cause=cause, case=case, run=run)
