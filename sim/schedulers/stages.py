"""Adapts a simulated request to ``statemachine.scheduling.verdicts``."""

from __future__ import annotations

from kvpoll.sim.schedulers.worker import Job, Worker
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict, own_verdict


class StagedJob:
    """Tracks one rank's part of a request in a pipeline.

    It lives until the verdict is final, which may be long after the request was dropped.

    reports: on stage 0, what each later stage has sent. On a later stage, its own last report.
    """

    def __init__(self, worker: Worker, own: Incarnation) -> None:
        self.worker = worker
        self.own = own
        self.verdict: Verdict | None = None
        self.reports: dict[int, Verdict] = {}

    @property
    def job(self) -> Job | None:
        """Return the scheduler's job, or None once it has been dropped."""
        return self.worker.by_pair.get(self.own.pair)

    @property
    def has_failed(self) -> bool:
        """Return whether the verdict is Failed."""
        return (self.verdict or UNDECIDED).poll == FAILED

    def is_relevant(self, report: Verdict) -> bool:
        """Return whether a report matters. After a failure, it does only if its rank is quiet."""
        return report.is_quiet or not self.has_failed

    def is_unchanged_by(self, reports: tuple[Verdict | None, ...]) -> bool:
        """Return whether the request is live, and these reports all repeat its verdict."""
        return not self.has_failed and all(
            (report or UNDECIDED) == self.verdict for report in reports
        )

    def own_verdict(self) -> Verdict:
        """Return this rank's own verdict on the request."""
        worker = self.worker
        pair = self.own.pair
        job = worker.by_pair.get(pair)
        poll, cause = (FAILED, None) if job is None else worker.report(job)
        has_given_up = job is None or self.has_failed
        are_pages_free = pair not in worker.rank.held
        return own_verdict(poll, has_given_up, are_pages_free, cause)

    def failed_in_pipeline(self, cause: str | None) -> None:
        """Abort the transfer on this rank. The scheduler drops the request in the same turn."""
        self.reports = {stage: report for stage, report in self.reports.items() if report.is_quiet}
        job = self.job
        if job is not None:
            job.aborted = job.aborted or cause or "failed"
            self.worker.rank.abort(self.own.pair, job.aborted)
