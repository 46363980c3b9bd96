"""Decides what becomes of each violation, and keeps the findings of a report.

1. If the file of known findings, a finding or a waiting violation explains it, it is only counted.
2. Otherwise its case is reported at once as a sighting, and the violation waits to be shrunk.
3. Once shrunk, it becomes a finding, or a variant of one.
4. At the end, each cause that no finding has becomes one as it is.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.findings.causes import Cause, causes_of
from kvpoll.fuzzing.findings.finding import Finding, finding_of
from kvpoll.fuzzing.findings.known import Known, describe_entry, digest
from kvpoll.fuzzing.findings.symptoms import Symptom
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.runner import stopped
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.fuzzing.searching.grouping import causes_as_variant, severity_rank
from kvpoll.fuzzing.searching.report import Report
from kvpoll.fuzzing.searching.tasks import Confirm, Shrink, Shrunk, Suspect


@dataclass(eq=False)
class _Waiting:
    """A violation that is no finding yet.

    * cases: the numbers of the cases that have shown it.
    * job: the one that is shrinking it.
    """

    suspect: Suspect
    cases: set[int]
    job: object = None


@dataclass
class _Found:
    """A finding, the cause for which it was shrunk, and the cases that it explains."""

    finding: Finding
    main: Cause
    cases: set[int]

    def count(self, cases: set[int]) -> None:
        self.cases |= cases
        self.finding.seen = len(self.cases)


def is_reported(cause: Cause, findings: Iterable[Finding]) -> bool:
    """Return whether one of the findings has this symptom and place in the code."""
    reported = (other for finding in findings for other in finding.causes)
    return any(other.key == cause.key and other.is_same(cause) for other in reported)


class Triage:
    """The violations of one search. With ``known``, only a request's first one counts."""

    def __init__(self, driver: type[Cluster], report: Report, known: Known | None) -> None:
        self._driver = driver
        self._report = report
        self._known = known
        self._examined = 0
        self._waiting: list[_Waiting] = []
        self._found: list[_Found] = []
        # Violations in cases that used to hold. No entry excuses those.
        self._worsened: list[Suspect] = []
        self._outcomes: dict[str, list[str]] = {}
        if known:
            report.matched = dict.fromkeys(map(describe_entry, known.known), 0)

    # -- the results of the workers

    def examine(self, case: Case, run: Run) -> None:
        """Sort the violations of a case that has run."""
        self._examined += 1
        recorded = self._record_outcome(case, run)
        is_new = False
        for cause in causes_of(case, run).values():
            if self._known and cause.follows:
                continue
            suspect = Suspect(cause=cause, case=case, run=run)
            if recorded is not None:
                if cause.invariant not in recorded:
                    self._worsened.append(suspect)
                elif self._count_if_unchanged(suspect):
                    continue
            cases = {self._examined}
            if not (self._count_if_explained(suspect, cases) or self._count_if_waiting(cause)):
                self._waiting.append(_Waiting(suspect=suspect, cases=cases))
                is_new = True
        if is_new:
            self._report.sightings.append(self._finding(case, run, is_shrunk=False))

    def add_shrunk(self, job: object, shrunk: Shrunk) -> None:
        """Take the result of the ``Shrink`` that a job was given."""
        waiting = next(waiting for waiting in self._waiting if waiting.job is job)
        self._waiting.remove(waiting)
        if not self._count_if_explained(shrunk.suspect, waiting.cases):
            self._add(shrunk, waiting.cases)
        for other in list(self._waiting):
            if other.job is None and self._count_if_explained(other.suspect, other.cases):
                self._waiting.remove(other)

    def add_regression(self, suspect: Suspect) -> None:
        """Report a case that used to hold. Shrinking could turn it into one that never did."""
        finding = self._add(Shrunk(suspect, is_minimal=False), {self._examined})
        finding.held_before = True

    def examine_refusal(self, case: Case, refusal: Refusal) -> bool:
        """Report a deployment that no longer starts. Returns whether its case used to run."""
        name = digest(self._driver.title, case)
        if not self._known or name not in self._known.cases:
            return False
        if "S10" not in self._known.cases[name] and not refusal.is_gap:
            self._outcomes[name] = ["S10"]
            reason = f"the deployment no longer starts: {refusal.reason}"
            run = stopped(case, reason, refusal.raised)
            (cause,) = causes_of(case, run).values()
            if not any(cause.is_same(found.main) for found in self._found):
                self.add_regression(Suspect(cause=cause, case=case, run=run))
        return True

    # -- what is left to do

    def next_task(self, job: object, limit_cpu_s: float) -> Shrink | Confirm | None:
        """Return a job's next violation. Each cause gets a turn before any gets a second."""
        causes = [cause for finding in self._report.findings for cause in finding.causes]

        def priority(waiting: _Waiting) -> tuple[int, ...]:
            cause = waiting.suspect.cause
            turns = sum(other.is_same(cause) for other in causes)
            return turns, cause.follows, *_worst_and_smallest_first(waiting)

        # The result of a running shrink may explain the others with its symptom.
        busy = {waiting.suspect.cause.key for waiting in self._waiting if waiting.job is not None}
        if free := [waiting for waiting in self._waiting if waiting.suspect.cause.key not in busy]:
            chosen = min(free, key=priority)
            chosen.job = job
            return Shrink(chosen.suspect, found=causes, known=self._known, limit_cpu_s=limit_cpu_s)

        self._worsened.sort(key=_size)
        while self._worsened and not busy:
            suspect = self._worsened.pop(0)
            if not any(map(suspect.cause.is_same, causes)):
                return Confirm(suspect)
        return None

    def unreported(self) -> list[Suspect]:
        """Return a violation for each symptom and place that no finding has, the worst first."""
        smallest: dict[tuple[Symptom, str | None], Suspect] = {}
        for waiting in sorted(self._waiting, key=_worst_and_smallest_first):
            cause = waiting.suspect.cause
            smallest.setdefault((cause.key, cause.code), waiting.suspect)
        findings = self._report.findings
        return [
            suspect for suspect in smallest.values() if not is_reported(suspect.cause, findings)
        ]

    def finish(self) -> None:
        """Report one case of each symptom and place in the code that no finding has."""
        report = self._report
        report.outcomes = self._outcomes
        report.unexamined += len(self._worsened)
        for waiting in sorted(self._waiting, key=_worst_and_smallest_first):
            if is_reported(waiting.suspect.cause, report.findings):
                report.unexamined += 1
            else:
                self._add(Shrunk(waiting.suspect, is_minimal=False), waiting.cases)

    # -- explanations

    def _record_outcome(self, case: Case, run: Run) -> list[str] | None:
        """Note which invariants a case has violated. Returns what the file has recorded for it."""
        # Real processes do not repeat exactly, so their outcomes cannot be compared.
        if not (self._known and issubclass(self._driver, EngineCluster)):
            return None
        name = digest(self._driver.title, case)
        self._outcomes[name] = sorted({violated.invariant for violated in run.violations})
        return self._known.cases.get(name)

    def _count_if_unchanged(self, suspect: Suspect) -> bool:
        """Count a violation that its case has always had, if an entry has its symptom and code.

        The entry's ``needs`` may not fit, because shrinking can replace a fault by a simpler one.
        """
        assert self._known
        alike = (entry for entry in self._known.known if entry.is_same(suspect.cause))
        entry = self._known.entry_for(suspect.cause, suspect.run) or next(alike, None)
        if entry:
            self._count_known(entry)
        return entry is not None

    def _count_if_explained(self, suspect: Suspect, cases: set[int]) -> bool:
        """Count a violation for the entry or the finding that explains it, if there is one."""
        if self._known and (entry := self._known.entry_for(suspect.cause, suspect.run)):
            self._count_known(entry)
            return True
        for found in self._found:
            if suspect.repeats(found.finding.causes, self._known):
                found.count(cases)
                return True
        return False

    def _count_if_waiting(self, cause: Cause) -> bool:
        """Count the latest case for a waiting violation that explains this one, if there is one."""
        for waiting in self._waiting:
            if waiting.suspect.cause.explains(cause):
                waiting.cases.add(self._examined)
                return True
        return False

    def _count_known(self, entry: Cause) -> None:
        self._report.known += 1
        self._report.matched[describe_entry(entry)] += 1

    # -- findings

    def _finding(self, case: Case, run: Run, is_shrunk: bool) -> Finding:
        finding = finding_of(self._driver, case, run)
        finding.is_shrunk = is_shrunk
        finding.found_s = self._report.elapsed_s
        finding.found_cpu_s = self._report.cpu_s
        return finding

    def _add(self, shrunk: Shrunk, cases: set[int]) -> Finding:
        """Report a case as a variant of a finding, or else as a new one."""
        suspect = shrunk.suspect
        finding = self._finding(suspect.case, suspect.run, is_shrunk=shrunk.is_minimal)
        finding.is_repeatable = shrunk.is_repeatable
        finding.seen = len(cases)
        main = next(cause for cause in finding.causes if cause.key == suspect.cause.key)
        for earlier in self._found if shrunk.is_repeatable else ():
            if added := causes_as_variant(finding, main, earlier.finding, earlier.main):
                earlier.finding.variants.append(finding)
                earlier.finding.causes += added
                earlier.count(cases)
                return finding
        self._found.append(_Found(finding=finding, main=main, cases=cases))
        self._report.findings.append(finding)
        if not shrunk.is_repeatable:
            self._report.unrepeatable += 1
        return finding


def _size(suspect: Suspect) -> int:
    return len(suspect.cause.needs) + len(suspect.case.steps)


def _worst_and_smallest_first(waiting: _Waiting) -> tuple[int, int]:
    return severity_rank(waiting.suspect.cause), _size(waiting.suspect)
