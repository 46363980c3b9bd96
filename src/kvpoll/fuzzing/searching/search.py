"""The loop of a search: give each idle worker a task, and enter its answers in the report."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from functools import partial
from multiprocessing.connection import wait
from typing import Final

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.findings.known import Known
from kvpoll.fuzzing.generation.sweep import Sweep
from kvpoll.fuzzing.guidance.coverage import Coverage
from kvpoll.fuzzing.guidance.tracer import Tracer
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.runner import cpu_s
from kvpoll.fuzzing.searching import tasks
from kvpoll.fuzzing.searching.budget import Budget
from kvpoll.fuzzing.searching.plan import Plan
from kvpoll.fuzzing.searching.report import Report
from kvpoll.fuzzing.searching.sweep_plan import SweepPlan
from kvpoll.fuzzing.searching.triage import Triage
from kvpoll.fuzzing.searching.worker import serve
from kvpoll.fuzzing.system.forks import Child
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.source import BadInput

REFUSALS_MAX: Final = 100
"""Cases whose deployment does not start are replaced by others, unless nearly all are like that."""

CASES_PER_LAG: Final = 40
"""In a guided search with a number of cases, one more batch can run at once for each so many."""


class Search:
    """One search, after ``prepare``. Raises BadInput.

    * began: its start on the monotonic clock, before the import.
    * corpus: with this, even an empty one, coverage also chooses cases to mutate.
    """

    def __init__(
        self,
        driver: type[Cluster],
        budget: Budget,
        began: float,
        seed: int = 0,
        jobs: int = 1,
        known: Known | None = None,
        coverage: bool = True,
        corpus: Sequence[Case] | None = None,
    ) -> None:
        tracer, untraced = _trace(driver, coverage)
        if corpus is not None and not tracer:
            raise BadInput(
                f"a corpus needs coverage, but {untraced}; change that, or leave out the corpus"
            )
        self.report = Report(tested=driver.title, untraced=untraced)
        self.triage = Triage(driver, self.report, known)
        self._driver = driver
        self._budget = budget
        self._began = began
        self._jobs = jobs
        self._coverage = Coverage(tracer) if tracer else None

        scope = tracer.scope if tracer and corpus is not None else None
        # With a number of cases, the lag must not depend on the jobs, or the cases would.
        lag = int(budget.cases) // CASES_PER_LAG if budget.cases < math.inf else 2 * jobs
        self._plan = Plan(driver, seed, scope, lag, corpus or ())
        self._sweep = SweepPlan(limit=budget.sweep_cases)
        self._import_s = 0.0

        self._cases_left = budget.cases
        self._refusals = 0
        self._tasks: dict[Child, tasks.Task] = {}
        self._last_answers: dict[Child, tasks.Answer] = {}

    def __iter__(self) -> Iterator[Report]:
        """Search until the budget is used. Yields the report after each case and each shrink."""
        budget = self._budget
        end_t = math.inf if budget.is_cpu_time else self._began + budget.seconds
        busy = [Child(partial(serve, self._driver, end_t, budget.cases)) for _ in range(self._jobs)]
        idle: list[Child] = []
        while busy:
            ready = wait([worker.answers for worker in busy])
            worker = next(worker for worker in busy if worker.answers in ready)
            answer = worker.receive()
            self._account(worker, answer)
            if not isinstance(answer.result, tasks.Idle):
                self._enter(worker, answer.result)
                yield self.report
                continue
            self._sweep.release(worker)
            self._plan.release(worker)
            busy.remove(worker)
            idle.append(worker)
            # Other workers may have waited for this one's results.
            while idle and (task := self._next_task(idle[-1])):
                worker = idle.pop()
                self._tasks[worker] = task
                worker.send(task)
                busy.append(worker)
            if self._plan.is_guided:
                self.report.corpus = self._plan.kept(is_final=not busy)
        self.triage.finish()
        _check_something_was_tested(self.report)
        yield self.report

    def _next_task(self, worker: Child) -> tasks.Task | None:
        budget = self._budget
        if budget.used_s(self.report) >= budget.seconds:
            return None
        is_sweeping = self._sweep.has_cases and budget.allows_sweep(self.report, self._import_s)
        may_shrink = budget.allows_shrinking(self.report, is_sweeping)
        if may_shrink and (task := self.triage.next_task(worker, budget.one_shrink_cpu_s)):
            return task
        if is_sweeping:
            cases = self._sweep.take(worker)
        elif budget.sweep != "only" and self._cases_left and self._plan.is_ready:
            cases = self._plan.take(worker)
            cases = cases[: int(min(len(cases), self._cases_left))]
        else:
            return None
        self._cases_left -= len(cases)
        return tasks.Explore(cases)

    def _account(self, worker: Child, answer: tasks.Answer) -> None:
        """Update the report's times. A worker's start counts for neither kind of task."""
        report = self.report
        spent_s = answer.cpu_s - self._last_answers.get(worker, answer).cpu_s
        if isinstance(self._tasks.get(worker), tasks.Shrink | tasks.Confirm):
            report.shrinking_cpu_s += spent_s
        else:
            report.exploring_cpu_s += spent_s
        self._last_answers[worker] = answer
        report.runs = sum(last.runs for last in self._last_answers.values())
        report.cpu_s = cpu_s() + sum(last.cpu_s for last in self._last_answers.values())
        report.elapsed_s = time.monotonic() - self._began

    def _enter(self, worker: Child, result: tasks.Result) -> None:
        match result:
            case tasks.Started():
                self._start(result)
            case tasks.Played(case=case, run=run):
                self.report.cases += 1
                self.report.loaded += run.has_loaded
                self._sweep.note(worker, case, run)
                self._plan.note(worker, case, run)
                self._examine(case, run)
            case tasks.Refused():
                self._sweep.note_refused(worker, result.cases)
                self._refuse(result)
            case tasks.Shrunk():
                self.triage.add_shrunk(worker, result)
            case tasks.Confirmed():
                self.triage.add_regression(result.suspect)

    def _start(self, started: tasks.Started) -> None:
        for case, run in started.warm_ups:
            self._examine(case, run)
        if self._budget.sweep != "skip" and not self.report.sweep:
            self._sweep.begin(Sweep(self._driver, started.healthy))
            self._import_s = self._budget.used_s(self.report)
            self.report.sweep = self._sweep.progress

    def _examine(self, case: Case, run: Run) -> None:
        if self._coverage and self._coverage.add(run.trail):
            self.report.branches = self._coverage.branches
            self.report.functions = self._coverage.functions
            self.report.never_ran = self._coverage.never_ran()
        self.triage.examine(case, run)

    def _refuse(self, refused: tasks.Refused) -> None:
        reason = refused.refusal.reason
        self._refusals += 1
        is_rare = self._refusals < REFUSALS_MAX + self.report.cases
        # The manual lists the conflicts that an engine is known to refuse.
        if not (refused.is_expected and is_rare):
            self.report.refused[reason] = self.report.refused.get(reason, 0) + 1
        if refused.refusal.is_gap:
            self.report.gaps.add(reason)
        used_to_run = self.triage.examine_refusal(refused.cases[0], refused.refusal)
        if is_rare and not used_to_run:
            # These cases have tested nothing, so others take their place.
            self._cases_left += len(refused.cases)


def _trace(driver: type[Cluster], coverage: bool) -> tuple[Tracer | None, str]:
    """Return the tracer of the tested code, or else the reason why there is none."""
    if not coverage:
        return None, "tracing is turned off"
    if not issubclass(driver, EngineCluster):
        return None, "it ran without schedulers"
    try:
        return Tracer(driver.traced_files()), ""
    except ImportError:
        return None, f"SlipCover is missing: {how_to_install('slipcover')}"


def _check_something_was_tested(report: Report) -> None:
    if not report.cases and report.refused:
        raise BadInput(f"no case ran, because no deployment started: {next(iter(report.refused))}")
    if not report.cases:
        raise BadInput(
            f"no case ran: importing and starting the backend took {report.elapsed_s:.0f} s; "
            "raise the budget"
        )
    if not report.loaded and not report.findings:
        raise BadInput(f"no KV was transferred in any of {report.cases} cases; search for longer")
