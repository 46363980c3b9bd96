"""The search: run generated cases, put aside the violations that a known cause explains, and shrink
the others.

Shrinking gets about a third of a budget, and less for violations that resemble a finding. Symptoms
take turns, so that a frequent one does not hold up the rest, and the worst get more turns.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from typing import Any, Final

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.checks import gaps
from kvpoll.fuzzing.findings.causes import Cause, Symptom, causes_of
from kvpoll.fuzzing.findings.finding import Finding, finding_of
from kvpoll.fuzzing.findings.known import Known, describe_entry, digest
from kvpoll.fuzzing.guidance.coverage import Coverage
from kvpoll.fuzzing.guidance.tracer import Tracer
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.runner import cpu_s, stopped
from kvpoll.fuzzing.searching.plan import Plan
from kvpoll.fuzzing.searching.worker import Answer, Suspect, Worker
from kvpoll.fuzzing.system.forks import Child
from kvpoll.spec.source import BadInput

REFUSALS_MAX: Final = 100
"""Cases whose deployment does not start are replaced by others, unless nearly all are like that."""

SUSPECTS_MAX: Final = 50
"""For each symptom, only the most promising so many wait to be shrunk."""

SEVERITY: Final = {"S5": 4, "S1": 4, "S10": 4, "S7": 4, "L1": 3, "R1": 2, "L2": 2, "L4": 3, "L8": 2}
"""A symptom's share of the turns, if it is more than 1."""

CASES_PER_LAG: Final = 40
"""In a search with a number of cases, one more batch can run at the same time for each so many."""

URGENT: Final = 0.6
NEW: Final = 0.4
FAMILIAR: Final = 0.15
"""A violation is shrunk only while shrinking has had less than this multiple of the CPU time of new
cases: for the first of a severe symptom, for another new one, and for one that resembles a finding.
"""

ADVANCE_MAX_S: Final = 150.0
"""For a new violation, half of the budget counts in advance as time for new cases, up to this much.
Otherwise the many symptoms that a search sees at its start would wait minutes to be reported.
"""


@dataclass
class Report:
    """What a search has done so far.

    findings: the new ones. cases: generated ones. runs: also those for shrinking. unrepeatable:
    findings that did not show again. elapsed_s, cpu_s: since the start, including imports; CPU time
    is that of all its processes.
    tested: the code and its release. known: violations that the file of known findings explains.
    unexamined: those that there was no time to shrink, and that have the symptom of a finding.
    loaded: cases in which decode used transferred KV. refused: why generated deployments did not
    start, and how many. matched: in how many cases each known entry has matched. outcomes: at the
    end of a search with known findings, what their file records about its cases.
    branches: how many were reached, in the "connector" and in the "scheduler". functions: how many
    the connector has.
    never_ran: those that no case has run, by file. untraced: why these three are empty, if they
    are.
    corpus: the cases to keep, in a search that was given a corpus.
    exploring_cpu_s, shrinking_cpu_s: the CPU time for new cases, and for shrinking and confirming.
    """

    findings: list[Finding] = field(default_factory=list)
    cases: int = 0
    runs: int = 0
    unrepeatable: int = 0
    elapsed_s: float = 0.0
    cpu_s: float = 0.0
    interrupted: bool = False
    tested: str = ""
    known: int = 0
    unexamined: int = 0
    loaded: int = 0
    refused: dict[str, int] = field(default_factory=dict)
    matched: dict[str, int] = field(default_factory=dict)
    outcomes: dict[str, list[str]] = field(default_factory=dict, repr=False)
    branches: dict[str, int] = field(default_factory=dict)
    functions: int = 0
    never_ran: dict[str, list[str]] = field(default_factory=dict, repr=False)
    untraced: str = ""
    corpus: list[Case] = field(default_factory=list, repr=False)
    exploring_cpu_s: float = 0.0
    shrinking_cpu_s: float = 0.0


def _size(suspect: Suspect) -> int:
    return len(suspect.cause.needs) + len(suspect.case.steps)


def _worst_and_smallest_first(suspect: Suspect) -> tuple[int, int]:
    return -SEVERITY.get(suspect.cause.invariant, 1), _size(suspect)


def is_reported(cause: Cause, findings: Sequence[Finding]) -> bool:
    """Return whether one of the findings has this symptom and place in the code."""
    reported = (other for finding in findings for other in finding.causes)
    return any(other.key == cause.key and other.is_same(cause) for other in reported)


def _trace(driver: type[Cluster], coverage: bool) -> tuple[Tracer | None, str]:
    """The tracer of the tested code, or else the reason why there is none."""
    if not coverage:
        return None, "tracing is turned off"
    if not issubclass(driver, EngineCluster):
        return None, "it ran without schedulers"
    try:
        return Tracer(driver.traced_files()), ""
    except ImportError:
        return None, "SlipCover is missing: pip install '/path/to/kvpoll[testing]'"


class Search:
    """One search. began: its start on the monotonic clock. cases: how many to generate.

    known: with this, only the first broken rule of each request counts, and one case of each new
        entry is enough.
    corpus: with this, even an empty one, coverage also chooses cases to mutate.
    """

    def __init__(
        self,
        driver: type[Cluster],
        seed: int,
        began: float,
        budget_s: float,
        cases: float = math.inf,
        jobs: int = 1,
        known: Known | None = None,
        coverage: bool = True,
        corpus: Sequence[Case] | None = None,
    ) -> None:
        self.report = Report(tested=driver.title)
        tracer, self.report.untraced = _trace(driver, coverage)
        self._coverage = Coverage(tracer) if tracer else None
        self._driver, self._began, self._end_t, self._known = driver, began, began + budget_s, known
        if corpus is not None and not tracer:
            raise BadInput(
                f"a corpus needs coverage, but {self.report.untraced}; change that, "
                "or leave out the corpus"
            )
        self._cases_left, self._is_counted, self._jobs, self._keeps = (
            cases,
            cases < math.inf,
            jobs,
            corpus is not None,
        )
        scope = tracer.scope if tracer and self._keeps else None
        lag = int(cases) // CASES_PER_LAG if self._is_counted else 2 * jobs
        self._plan = Plan(driver, seed, scope, lag, corpus or ())
        self._suspects: dict[Symptom, list[Suspect]] = {}
        self.report.matched = dict.fromkeys(map(describe_entry, known.known if known else ()), 0)
        self._outcomes: dict[str, list[str]] = {}
        self._worsened: list[Suspect] = []  # an entry fits, but the case used to hold
        self._main: list[Cause] = []  # what each finding was shrunk for
        self._refusals = 0
        self._shrinks: Counter[Symptom] = Counter()
        self._shrinking: dict[Child, Suspect] = {}

    def __iter__(self) -> Iterator[Report]:
        """Search until the budget is used. Yields the report after each case, and after each
        shrinking.
        """
        report, used, idle = self.report, dict[Child, Answer](), list[Child]()
        workers = [
            Child(Worker(self._driver, self._end_t, self._cases_left).serve)
            for _ in range(self._jobs)
        ]
        while workers:
            ready = wait([each.answers for each in workers])
            worker = next(each for each in workers if each.answers in ready)
            answer = worker.receive()
            spent_s, used[worker] = answer.cpu_s - used.get(worker, answer).cpu_s, answer
            if worker in self._shrinking:
                report.shrinking_cpu_s += spent_s
            else:
                report.exploring_cpu_s += spent_s
            report.runs, report.elapsed_s = (
                sum(each.runs for each in used.values()),
                time.monotonic() - self._began,
            )
            report.cpu_s = cpu_s() + sum(each.cpu_s for each in used.values())
            if answer.what == "ran":
                self._plan.note(worker, *answer.value)
            if answer.what != "idle":
                self._take(answer.what, answer.value)
                yield report
                continue
            self._plan.release(worker)
            self._shrinking.pop(worker, None)
            workers.remove(worker)
            idle.append(worker)
            while idle and (task := self._next_task(idle[-1])):
                workers.append(idle.pop())
                workers[-1].send(task)
            report.corpus = self._plan.kept(is_final=not workers) if self._keeps else []
        self._finish()
        yield report

    def unreported(self) -> list[Suspect]:
        """Return a violation for each symptom and place in the code that no finding has.

        The worst come first. Those that are being shrunk are included.
        """
        suspects = [suspect for waiting in self._suspects.values() for suspect in waiting]
        for suspect in self._shrinking.values():
            if not (self._known and self._known.entry_for(suspect.cause, suspect.run)):
                suspects.append(suspect)
        smallest: dict[tuple[Symptom, str | None], Suspect] = {}
        for suspect in sorted(suspects, key=_worst_and_smallest_first):
            smallest.setdefault((suspect.cause.key, suspect.cause.code), suspect)
        findings = self.report.findings
        return [
            suspect for suspect in smallest.values() if not is_reported(suspect.cause, findings)
        ]

    def _next_task(self, worker: Child) -> Any:
        if time.monotonic() >= self._end_t:
            return None
        found = [cause for finding in self.report.findings for cause in finding.causes]
        in_progress = {suspect.cause.key for suspect in self._shrinking.values()}
        waiting = [key for key, each in self._suspects.items() if each and key not in in_progress]
        for rank, is_familiar, key in sorted((*self._rank(key, found), key) for key in waiting):
            is_urgent = rank <= 1 / max(SEVERITY.values())
            if self._may_shrink(is_urgent, is_familiar):
                self._shrinks[key] += 1
                self._shrinking[worker] = self._suspects[key].pop(0)
                return self._shrinking[worker], found, self._known
        self._worsened = [
            each for each in self._worsened if not any(map(each.cause.is_same, found))
        ]
        if self._worsened and not (self._is_counted and self._cases_left):
            self._worsened.sort(key=_size)
            self._shrinking[worker] = self._worsened.pop(0)
            return self._shrinking[worker]
        if not (self._cases_left and self._plan.is_ready):
            return None
        batch = self._plan.take(worker)
        del batch[int(min(len(batch), self._cases_left)) :]
        self._cases_left -= len(batch)
        return batch

    def _may_shrink(self, is_urgent: bool, is_familiar: bool) -> bool:
        """Return whether a violation comes before further new cases."""
        if self._is_counted:
            # Such a search examines every violation, and must not depend on the machine's speed.
            return is_urgent or not self._cases_left
        # A shrinking is charged when it ends, so without this all jobs could begin one together.
        if len(self._shrinking) >= math.ceil(self._jobs / 3):
            return False
        multiple = FAMILIAR if is_familiar else NEW
        if is_urgent:
            multiple = URGENT
        exploring_s = self.report.exploring_cpu_s
        if not is_familiar:
            exploring_s = max(exploring_s, self._advance_s())
        return self.report.shrinking_cpu_s <= multiple * exploring_s

    def _advance_s(self) -> float:
        """Return the CPU time that counts for new cases before they have had it."""
        report = self.report
        used_s = report.exploring_cpu_s + report.shrinking_cpu_s
        if not (used_s and report.elapsed_s):
            return 0.0
        # The budget is wall time, which gives less CPU time on a busy machine.
        expected_s = (self._end_t - self._began) * used_s / report.elapsed_s
        return min(expected_s / 2, ADVANCE_MAX_S)

    def _rank(self, key: Symptom, found: list[Cause]) -> tuple[float, bool]:
        """Put a symptom's most promising suspect first. Returns its rank, of which the lowest is
        next, and whether it resembles a finding. One with a warning that no finding of the symptom
        has does not.
        """
        causes = [each for each in found if each.key == key or each.invariant == key[0] == "S1"]
        suspects = self._suspects[key]
        logs = {place for each in causes for place in each.logs}

        def familiarity(suspect: Suspect) -> tuple[int, int]:
            alike = sum(each.resembles(suspect.cause) for each in causes)
            return alike and 2 * alike - (not logs.issuperset(suspect.cause.logs)), _size(suspect)

        suspects.sort(key=familiarity)
        if not self._is_counted:
            self.report.unexamined += len(suspects[SUSPECTS_MAX:])
            del suspects[SUSPECTS_MAX:]
        alike = familiarity(suspects[0])[0]
        turns = 1 + self._shrinks[key] + (len(causes) if alike else bool(causes))
        return turns * (1 + alike) / SEVERITY.get(key[0], 1), alike > 1

    def _take(self, what: str, value: Any) -> None:
        if what == "ran":
            self.report.cases += 1
            self.report.loaded += value[1].has_loaded
            self._examine(*value)
        elif what == "warmed":
            self._examine(*value)
        elif what == "worsened":
            self._add(value, is_shrunk=False).held_before = True
        elif what == "refused":
            self._refuse(*value)
        elif not self._is_explained(value):
            self._add(value, is_shrunk=what == "shrunk", is_repeatable=what != "unrepeatable")
        for suspects in self._suspects.values() if what != "ran" else ():
            suspects[:] = [each for each in suspects if not self._is_explained(each)]

    def _refuse(self, error: str, count: int, case: Case, is_expected: bool) -> None:
        """Replace the cases of a deployment that does not start. It is a finding if it used to
        start.
        """
        refused, reason = self.report.refused, error.partition("does not start: ")[2] or error
        self._refusals += 1
        # The manual lists the conflicts that an engine is known to refuse.
        if not (is_expected and self._refusals < REFUSALS_MAX + self.report.cases):
            refused[reason] = refused.get(reason, 0) + 1
        name = digest(self._driver.title, case)
        if not self._known or name not in self._known.cases:
            self._cases_left += count * (self._refusals < REFUSALS_MAX + self.report.cases)
        elif "S10" not in self._known.cases[name] and not reason.startswith(gaps.LACKS):
            self._outcomes[name], run = (
                ["S10"],
                stopped(case, f"the deployment no longer starts: {reason}"),
            )
            (cause,) = causes_of(case, run).values()
            if not any(cause.is_same(each) for each in self._main):
                self._add(Suspect(cause, case, run), is_shrunk=False).held_before = True

    def _examine(self, case: Case, run: Run) -> None:
        if (coverage := self._coverage) and coverage.add(run.trail):
            self.report.branches, self.report.functions = coverage.branches, coverage.functions
            self.report.never_ran = coverage.never_ran()
        seen, recorded = [finding.seen for finding in self.report.findings], None
        # real processes do not repeat exactly
        if self._known and issubclass(self._driver, EngineCluster):
            name = digest(self._driver.title, case)
            self._outcomes[name] = sorted({each.invariant for each in run.violations})
            recorded = self._known.cases.get(name)
        for key, cause in causes_of(case, run).items():
            if self._known and cause.follows:
                continue
            if not self._is_explained(suspect := Suspect(cause, case, run)):
                self._suspects.setdefault(key, []).append(suspect)
            if recorded is not None and cause.invariant not in recorded:
                self._worsened.append(suspect)
        for finding, before in zip(self.report.findings, seen, strict=True):
            finding.seen = min(finding.seen, before + 1)

    def _is_explained(self, suspect: Suspect) -> bool:
        """Count a violation for the known cause or the finding that explains it. Returns whether
        there is one.
        """
        if self._known and (entry := self._known.entry_for(suspect.cause, suspect.run)):
            self.report.known += 1
            self.report.matched[describe_entry(entry)] += 1
            return True
        for finding in self.report.findings:
            if suspect.repeats(finding.causes, self._known):
                finding.seen += 1
                return True
        return False

    def _add(self, suspect: Suspect, is_shrunk: bool, is_repeatable: bool = True) -> Finding:
        """Report a case as a variant of a finding, or else as a new one."""
        report, finding = self.report, finding_of(self._driver, suspect.case, suspect.run)
        finding.is_shrunk, finding.is_repeatable = is_shrunk, is_repeatable
        finding.found_s, finding.found_cpu_s = report.elapsed_s, report.cpu_s
        own = next(each for each in finding.causes if each.key == suspect.cause.key)
        # A symptom that needs an earlier violation belongs to that one's finding, if its place in
        # the code is known.
        roots = [each for each in finding.causes if not each.follows]
        roots = (
            roots if is_shrunk and all(each.code or each.names_its_place for each in roots) else []
        )
        for first, main in zip(report.findings, self._main, strict=True) if is_repeatable else ():
            # A case is minimal only for its main symptom. Another one that also shows with less has
            # its own cause.
            causes = [
                each
                for each in first.causes
                if each.key == main.key or not {*own.needs} < {*each.needs}
            ]
            is_after_preemption = (
                main.is_same(own) and first.follows_preemption and finding.follows_preemption
            )
            if is_after_preemption or any(each.is_akin(own, is_shrunk) for each in causes):
                first.variants.append(finding)
                first.causes += (own,)
                return finding
            is_worse = (
                SEVERITY.get(own.invariant) == max(SEVERITY.values())
                and own.invariant not in first.broken
            )
            shares = any(
                one.shares_trigger(other) for one in first.causes for other in finding.causes
            )
            is_effect = (
                own.follows
                and bool(roots)
                and all(any(map(each.is_same, first.causes)) for each in roots)
            )
            if is_effect or (shares and not is_worse):
                first.variants.append(finding)
                first.causes += finding.causes
                return finding
        report.findings.append(finding)
        self._main.append(own)
        report.unrepeatable += not is_repeatable
        return finding

    def _finish(self) -> None:
        """Report one case of each symptom and place in the code that no finding has.

        Raises BadInput if nothing has been tested.
        """
        report = self.report
        report.outcomes, report.unexamined = self._outcomes, report.unexamined + len(self._worsened)
        for key in sorted(self._suspects, key=lambda key: -SEVERITY.get(key[0], 1)):
            for suspect in sorted(self._suspects[key], key=_size):
                if is_reported(suspect.cause, report.findings):
                    report.unexamined += 1
                else:
                    self._add(suspect, is_shrunk=False)
        if not report.cases and report.refused:
            raise BadInput(
                f"no case ran, because no deployment started: {next(iter(report.refused))}"
            )
        if not report.cases:
            raise BadInput(
                f"no case ran: importing and starting the backend took {report.elapsed_s:.0f} s; "
                "raise the budget"
            )
        if not report.loaded and not report.findings:
            raise BadInput(
                f"no KV was transferred in any of {report.cases} cases; search for longer"
            )
