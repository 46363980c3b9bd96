"""The search: run generated cases, put aside the violations that a finding already explains, and shrink the others.

A finding explains a violation that has one of its symptoms, in a case that has all of its ingredients. The first
violation of each invariant is shrunk at once. The others get a third of the time, and the invariants take turns,
so that one that is violated in many ways does not hold up the rest.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing.case import Case, ingredients
from kvpoll.testing.fuzzing.cluster import Cluster
from kvpoll.testing.fuzzing.finding import Finding, Symptom, symptom
from kvpoll.testing.fuzzing.generator import generate
from kvpoll.testing.fuzzing.player import Run, bounds_of, play
from kvpoll.testing.fuzzing.shrinker import shrink


@dataclass
class Report:
    """What a search has done so far.

    cases: generated ones. runs: also those for shrinking. unrepeatable: violations that did not show again.
    elapsed_s, cpu_s: since the start, including imports; CPU time is that of all its processes.
    """

    findings: list[Finding] = field(default_factory=list)
    cases: int = 0
    runs: int = 0
    unrepeatable: int = 0
    elapsed_s: float = 0.0
    cpu_s: float = 0.0
    interrupted: bool = False


def finding_of(driver: type[Cluster], case: Case, run: Run) -> Finding:
    """A run, with what is needed to check it again."""
    return Finding(case, run.violations, run.events, driver.invariants, bounds_of(case))


class Search:
    """One search. began: its start on the monotonic clock."""

    def __init__(self, driver: type[Cluster], seed: int, began: float, budget_s: float) -> None:
        self.report = Report()
        self._driver, self._began, self._end = driver, began, began + budget_s
        self._cases = (case for case in generate(seed, driver.pipelines) if driver.accepts(case.topology))
        self._suspects: list[tuple[Symptom, Case, Run]] = []
        self._shrinking_s = 0.0
        self._shrinks: Counter[str] = Counter()  # by invariant

    def __iter__(self) -> Iterator[Report]:
        """Search until the budget is used. Yields the report after each case, and after each shrinking."""
        self._check_plain_request()
        while time.monotonic() < self._end:
            elapsed_s, suspect = time.monotonic() - self._began, min(self._suspects, key=self._rank, default=None)
            is_first = suspect is not None and not self._rank(suspect)[0]
            if suspect and (is_first or self._shrinking_s < elapsed_s / 3):
                self._suspects.remove(suspect)
                self._shrink(*suspect)
                self._shrinking_s += 0 if is_first else time.monotonic() - self._began - elapsed_s
            else:
                self._explore(next(self._cases))
            yield self.report
        for wanted, case, run in sorted(self._suspects, key=self._rank):
            if not any(wanted in map(symptom, finding.violations) for finding in self.report.findings):
                self._add(case, run, is_shrunk=False)
        yield self.report

    def _check_plain_request(self) -> None:
        """A backend that cannot serve one request is not set up correctly, and every case would fail."""
        for violated in self._play(Case()).violations:
            if violated.invariant in ("L8", "L4", "S10"):
                raise BadInput(f"a request fails without any fault: {violated.node}: {violated.text}")

    def _play(self, case: Case) -> Run:
        run, report = play(self._driver, case), self.report
        report.runs, report.elapsed_s, report.cpu_s = (
            report.runs + 1,
            time.monotonic() - self._began,
            sum(os.times()[:4]),
        )
        return run

    def _explore(self, case: Case) -> None:
        run = self._play(case)
        self.report.cases += 1
        known = {id(each): each for violated in run.violations if (each := self._explaining(symptom(violated), case))}
        for finding in known.values():
            finding.seen += 1
        self._suspects += [
            (each, case, run) for each in map(symptom, run.violations) if not self._explaining(each, case)
        ]

    def _explaining(self, wanted: Symptom, case: Case) -> Finding | None:
        has = ingredients(case)
        for finding in self.report.findings:
            if wanted in map(symptom, finding.violations) and ingredients(finding.case) <= has:
                return finding
        return None

    def _rank(self, suspect: tuple[Symptom, Case, Run]) -> tuple[int, ...]:
        wanted, case, _ = suspect
        known = [symptom(violated) for finding in self.report.findings for violated in finding.violations]
        return self._shrinks[wanted[0]], known.count(wanted), len(ingredients(case)), len(case.steps)

    def _shrink(self, wanted: Symptom, case: Case, run: Run) -> None:
        runs = {case: run}
        self._shrinks[wanted[0]] += 1

        def fails(candidate: Case) -> bool:
            if time.monotonic() >= self._end or self._explaining(wanted, next(reversed(runs))):
                return False
            if not self._driver.accepts(candidate.topology):
                return False
            again = self._play(candidate)
            if is_failing := wanted in map(symptom, again.violations):
                runs[candidate] = again
            return is_failing

        if not (fails(case) or fails(case)) and time.monotonic() < self._end:
            self.report.unrepeatable += 1
            return
        case = shrink(case, fails)
        if known := self._explaining(wanted, case):
            known.seen += 1
        else:
            self._add(case, runs[case], is_shrunk=time.monotonic() < self._end)
        waiting, self._suspects = self._suspects, []
        for suspect in waiting:
            if known := self._explaining(*suspect[:2]):
                known.seen += 1
            else:
                self._suspects.append(suspect)

    def _add(self, case: Case, run: Run, is_shrunk: bool) -> None:
        finding = finding_of(self._driver, case, run)
        finding.is_shrunk, finding.found_s, finding.found_cpu_s = is_shrunk, self.report.elapsed_s, self.report.cpu_s
        self.report.findings.append(finding)
