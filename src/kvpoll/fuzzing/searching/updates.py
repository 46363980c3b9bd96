"""Copies a search's report from its process to the caller's.

A finding holds a whole trace, so an update carries only what has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from kvpoll.fuzzing.findings.causes import Cause
from kvpoll.fuzzing.findings.finding import Finding, finding_of
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.searching.report import Report
from kvpoll.fuzzing.searching.search import Search
from kvpoll.fuzzing.searching.tasks import Suspect
from kvpoll.fuzzing.searching.triage import is_reported


class Change(NamedTuple):
    """The parts of a finding that can change after it has been sent."""

    seen: int
    causes: tuple[Cause, ...]
    new_variants: list[Finding]


class Update(NamedTuple):
    """What has happened since the last update.

    * counts: the report without its findings and sightings.
    * changes: one for each earlier finding.
    * unshrunk: what to report for each cause if the search is interrupted, or None if unchanged.
    """

    counts: Report
    new_findings: list[Finding]
    new_sightings: list[Finding]
    changes: list[Change]
    unshrunk: list[tuple[Cause, Finding]] | None


def updates_of(search: Search, driver: type[Cluster]) -> Iterator[Update]:
    """Run a search, and yield an update for each of its reports."""
    variants_sent: list[int] = []
    unreported_sent: list[Suspect] = []
    sightings_sent = 0
    for report in search:
        changes = [
            Change(seen=finding.seen, causes=finding.causes, new_variants=finding.variants[sent:])
            for finding, sent in zip(report.findings, variants_sent, strict=False)
        ]
        unreported = search.triage.unreported()
        unshrunk = None
        if unreported != unreported_sent:
            unshrunk = [(cause, finding_of(driver, case, run)) for cause, case, run in unreported]
        yield Update(
            counts=replace(report, findings=[], sightings=[]),
            new_sightings=report.sightings[sightings_sent:],
            new_findings=report.findings[len(changes) :],
            changes=changes,
            unshrunk=unshrunk,
        )
        variants_sent = [len(finding.variants) for finding in report.findings]
        unreported_sent = unreported
        sightings_sent = len(report.sightings)


class Follower:
    """Keeps the caller's copy of the report, which outlives the search's process."""

    def __init__(self) -> None:
        self.report = Report()
        self._unshrunk: list[tuple[Cause, Finding]] = []

    def apply(self, update: Update) -> list[Finding]:
        """Bring the report up to date. Returns the new findings and variants."""
        earlier = self.report.findings
        self.report = replace(
            update.counts,
            findings=earlier + update.new_findings,
            sightings=self.report.sightings + update.new_sightings,
        )
        new = list(update.new_findings)
        for finding, change in zip(earlier, update.changes, strict=True):
            finding.seen = change.seen
            finding.causes = change.causes
            finding.variants += change.new_variants
            new += change.new_variants
        if update.unshrunk is not None:
            self._unshrunk = update.unshrunk
        return new

    def interrupt(self) -> None:
        """Mark the report as interrupted, and add the violations that were not shrunk yet."""
        report = self.report
        report.interrupted = True
        for cause, finding in self._unshrunk:
            # One case often shows several symptoms.
            if not is_reported(cause, report.findings):
                finding.is_shrunk = False
                finding.found_s = report.elapsed_s
                finding.found_cpu_s = report.cpu_s
                report.findings.append(finding)
