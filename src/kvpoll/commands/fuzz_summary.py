"""Prints the summary of a search of ``kvpoll fuzz``: what it covered, and what it found."""

from __future__ import annotations

import argparse
import itertools
from collections import Counter
from pathlib import Path
from typing import Final

from kvpoll.commands.screen import Screen, plural
from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.fuzzing.findings.titles import headline
from kvpoll.fuzzing.searching.report import Report, SweptStage

FILES_SHOWN: Final = 25
NAMES_SHOWN: Final = 40
"""The most files, and names in each, in the list of functions that never ran."""


def show_summary(report: Report, arguments: argparse.Namespace, screen: Screen) -> None:
    """Print what a search has covered, what it has left out, and its totals."""
    _show_coverage(report, screen)
    _show_sweep(report, screen)
    for reason, count in report.refused.items():
        verb = "finish" if reason in report.gaps else "start"
        deployments = plural(count, "deployment")
        screen.say(f"not tested, because {deployments} did not {verb}: {reason}", "yellow")
    if report.shrinking_cpu_s:
        screen.say(
            f"CPU time: {report.exploring_cpu_s:,.0f} s for new cases, "
            f"{report.shrinking_cpu_s:,.0f} s for shrinking"
        )
    totals = f"{_counts(report)} in {report.elapsed_s:,.0f} s ({report.cpu_s:,.0f} s of CPU)"
    screen.say(f"{report.tested}: {totals}" if report.tested else totals, "bold")
    if report.unexamined:
        left = plural(report.unexamined, "more violation")
        screen.say(
            f"there was no time to shrink {left} with these symptoms; they may have other causes",
            "yellow",
        )
    if report.corpus:
        screen.say(f"{arguments.corpus} has {plural(len(report.corpus), 'case')}")
    if arguments.known:
        line = f"{arguments.known} explains {plural(report.known, 'violation')}"
        if arguments.update_known:
            line += f"; {plural(len(report.findings), 'finding')} added"
        screen.say(line)
        for entry, count in Counter(report.matched).most_common():
            screen.say(f"{count:6,}  {entry}")


def progress_line(report: Report, budget_s: float | None) -> str:
    """Describe a search that is still running. ``budget_s`` is None if time does not limit it."""
    limit = "" if budget_s is None else f" of {budget_s:,.0f}"
    line = f"{report.elapsed_s:,.0f}{limit} s: {_counts(report)}"
    return f"{line}; {_sweep_counts(report)}" if report.sweep else line


def list_findings(saved: list[tuple[Finding, Path]], screen: Screen) -> None:
    """Print the title and the report of each finding. They are in reading order."""
    for is_intended, group in itertools.groupby(saved, lambda pair: bool(pair[0].intended)):
        screen.say("intended by the engine:" if is_intended else "findings, the worst first:")
        for finding, path in group:
            invariants = ", ".join(dict.fromkeys(cause.invariant for cause in finding.causes))
            screen.say(f"  {headline(finding)} ({invariants})\n    {path.with_suffix('.md')}")


def _counts(report: Report) -> str:
    return (
        f"{plural(len(report.findings), 'finding')} from {plural(report.cases, 'case')}, "
        f"{plural(report.runs, 'run')}"
    )


def _sweep_counts(report: Report) -> str:
    played = sum(stage.played for stage in report.sweep)
    return (
        f"the sweep has played {played:,} of {sum(stage.cases for stage in report.sweep):,} cases"
    )


def _show_coverage(report: Report, screen: Screen) -> None:
    if report.untraced:
        screen.say(f"no coverage was measured, because {report.untraced}")
    if not report.branches:
        return
    in_connector, in_scheduler = report.branches.values()
    reached = f"branches reached: {in_connector:,} in the connector"
    screen.say(f"{reached}, {in_scheduler:,} in the scheduler" if in_scheduler else reached)

    unlisted = sum(map(len, report.never_ran.values()))
    heading = f"{unlisted:,} of the connector's {plural(report.functions, 'function')} never ran"
    screen.say(f"{heading}:" if unlisted else heading)
    for file, names in list(report.never_ran.items())[:FILES_SHOWN]:
        screen.say(f"  {file}")
        _show_by_class(names[:NAMES_SHOWN], screen)
        unlisted -= len(names[:NAMES_SHOWN])
    if unlisted:
        screen.say(f"  and {unlisted:,} more, which --json lists")


def _show_by_class(qualified_names: list[str], screen: Screen) -> None:
    for owner, group in itertools.groupby(qualified_names, lambda name: name.rpartition(".")[0]):
        functions = ", ".join(name.rpartition(".")[2] for name in group)
        screen.say(f"    {owner}: {functions}" if owner else f"    {functions}")


def _show_sweep(report: Report, screen: Screen) -> None:
    """Print what the sweep has covered, which is what a search without findings has shown."""
    if not report.sweep:
        return
    screen.say(f"{_sweep_counts(report)}:")
    for stage in report.sweep:
        screen.say(f"  {_describe_stage(stage)}")
    if any(stage.played + stage.refused < stage.cases for stage in report.sweep):
        screen.say("--sweep without --cases plays them all")


def _describe_stage(stage: SweptStage) -> str:
    if stage.covered == stage.cases:
        extent = "complete"
    elif stage.played or stage.refused:
        extent = "in part"
    else:
        extent = "not reached"
    counts = f"{stage.covered:,} of {stage.cases:,}"
    if stage.refused:
        counts += f"; {stage.refused:,} refused"
    if stage.unfired:
        counts += f"; in {stage.unfired:,} more, the fault never fired"
    return f"{extent:<12} {stage.title} ({counts})"
