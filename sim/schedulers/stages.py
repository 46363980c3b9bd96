"""A simulated request as ``statemachine.scheduling.verdicts`` sees it."""

from __future__ import annotations

from kvpoll.sim.schedulers.worker import Job, Worker
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict, own_verdict


class StagedJob:
    """One rank's part of a request in a pipeline, until the verdict is final. That may be long
    after its drop.

    reports: by stage. Prefill's stage 0 keeps what the later ranks of its column have sent; they
    keep their own last.
    """

    def __init__(self, worker: Worker, own: Incarnation) -> None:
        self.worker, self.own = worker, own
        self.verdict: Verdict | None = None
        self.reports: dict[int, Verdict] = {}

    @property
    def job(self) -> Job | None:
        """The scheduler's job, or None once it has been dropped."""
        return self.worker.by_pair.get(self.own.pair)

    @property
    def has_failed(self) -> bool:
        """Whether the verdict is Failed. After that, only a report that a rank is quiet matters."""
        return (self.verdict or UNDECIDED).poll == FAILED

    def is_unchanged_by(self, reports: tuple[Verdict | None, ...]) -> bool:
        """Is the request live, and do these reports all repeat its verdict?"""
        return not self.has_failed and all((each or UNDECIDED) == self.verdict for each in reports)

    def own_verdict(self) -> Verdict:
        """This rank's own verdict on the request."""
        worker, pair = self.worker, self.own.pair
        job = worker.by_pair.get(pair)
        poll, cause = (FAILED, None) if job is None else worker.report(job)
        return own_verdict(
            poll, job is None or self.has_failed, pair not in worker.rank.held, cause
        )

    def failed_in_pipeline(self, cause: str | None) -> None:
        """Abort the transfer on this rank. The scheduler drops the request in the same turn."""
        self.reports = {stage: report for stage, report in self.reports.items() if report.is_quiet}
        if (job := self.job) is not None:
            job.aborted = job.aborted or cause or "failed"
            self.worker.rank.abort(self.own.pair, job.aborted)
